//! What the guard must know about the cluster of its node.

use futures::future::BoxFuture;
use nezha_transport::ClientCertificate;

/// Whether the peer ports of a cluster serve strangers, as far as one node knows. Greetings contain the
/// numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entry {
    /// The node has no store yet, and so nothing to protect. Any member must be able to tell it that the
    /// cluster exists.
    Empty = 0,
    /// The node has not caught up, so authentication may be on. It serves strangers only if its greetings
    /// show that the cluster does.
    Unknown = 1,
    /// Authentication is off, or the cluster may have members of a release that proves nothing.
    Open = 2,
    /// Only members are served.
    Closed = 3,
}

/// The cluster, as far as this node knows it.
pub trait Cluster: Send + Sync {
    /// Returns whether the cluster serves strangers.
    fn entry(&self) -> Entry;
    /// Whether the feature level still admits members of a release that knows no greeting.
    fn may_have_old_members(&self) -> bool;
    /// Waits until authentication may have been enabled.
    fn users_changed(&self) -> BoxFuture<'static, ()>;
    /// Whether `certificate` is valid for the host of a member.
    fn has_host_of(&self, certificate: &ClientCertificate) -> bool;
    /// Looks for members that this node has missed, in the background.
    fn refresh_members(&self);
}
