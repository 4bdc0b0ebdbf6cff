//! Files of bbolt, the storage engine of etcd: a B+ tree for each bucket, and one that lists the buckets.

mod builder;
mod format;
mod walker;

pub(crate) use builder::{Element, PageWriter, Tree};
pub use format::Layout;
pub use walker::ReadAt;
pub(crate) use walker::{Database, StoredElement};
