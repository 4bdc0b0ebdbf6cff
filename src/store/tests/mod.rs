//! Tests of the whole store.

mod assertions;
mod compression;
mod corruption;
pub mod fixture;
mod hash;
mod metamorphic;
pub mod model;
#[cfg(feature = "testing")]
mod planted_bugs;
mod repair;
mod steps;
mod store;
