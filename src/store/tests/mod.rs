//! Tests of the whole store.

mod corruption;
mod hash;
pub mod metamorphic;
#[cfg(feature = "testing")]
mod planted_bugs;
mod repair;
pub mod steps;
pub mod store;
