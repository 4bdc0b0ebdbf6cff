//! The parts of the etcd v3 API that differ from `nezha.v1`: error texts, members and maintenance calls.
//!
//! Keys and leases have the same messages in both APIs, so `server/api/txn/` and `server/api/lease/mod.rs`
//! serve both.

mod cluster;
pub mod errors;
mod maintenance;

pub use cluster::EtcdCluster;
pub use errors::{convert, convert_error, stream_status};
pub use maintenance::EtcdMaintenance;

/// Version of etcd that Nezha reports. Clients decide by it which calls they make: from 3.5.13 on, the
/// Kubernetes API server relies on progress requests, and kubeadm 1.34 refuses lower versions than this one.
pub const VERSION: &str = "3.5.24";
