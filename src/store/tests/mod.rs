//! Tests of the whole store.

pub mod metamorphic_test;
#[cfg(debug_assertions)]
mod planted_bugs_test;
pub mod seeds;
pub mod steps_test;
pub mod store_test;
