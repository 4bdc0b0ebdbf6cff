//! The client's public methods, with one file per topic.

pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod batch;
pub(crate) mod cluster;
pub(crate) mod expiry;
pub(crate) mod history;
mod import;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod maintenance;
pub(crate) mod scan;
pub(crate) mod session;
pub(crate) mod txn;
pub(crate) mod watch;
