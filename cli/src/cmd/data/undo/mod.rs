//! `kvctl diff`, `revert` and `undelete`: list and undo past changes.
//!
//! Both `revert` and `undelete` first build a plan, and then write it in transactions that leave a key alone
//! if it has changed. A revert plans every change to a prefix, and an undelete only the keys of one delete.

mod changes;
mod deletes;
pub mod diff;
mod files;
mod pages;
mod plan;
pub mod revert;
pub mod undelete;
mod writer;
