//! Tests of the whole store.

mod corruption_test;
mod hash_test;
pub mod metamorphic_test;
#[cfg(feature = "testing")]
mod planted_bugs_test;
mod repair_test;
pub mod steps_test;
pub mod store_test;
