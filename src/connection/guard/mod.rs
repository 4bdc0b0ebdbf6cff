//! Keeps the peer port for members while authentication is on.
//!
//! A connection shows that it is a member's once, when it opens, so members pay nothing per call. Any other
//! connection is a stranger's, and is served only while the cluster is [open](Entry).

mod cluster;
mod greeting;
mod options;
mod peer_guard;
mod secret_file;
mod stranger;

pub use cluster::{Cluster, Entry};
pub use options::{Certificates, Credential, Greets, GuardOptions};
pub use peer_guard::PeerGuard;
pub use secret_file::SecretFile;
pub(crate) use stranger::{Stranger, identify};
