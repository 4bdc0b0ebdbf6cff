//! `kvctl diff` and `kvctl revert`: list and undo the changes since a past revision.

mod changes;
pub mod diff;
mod plan;
pub mod revert;
