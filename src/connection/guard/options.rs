//! The settings of the guard.

use std::sync::Arc;

use nezha_transport::TlsAcceptor;

use super::secret_file::SecretFile;

/// How a member shows that it is one.
pub enum Credential {
    /// By connecting: TLS accepts only members, or the operator trusts the network.
    Connection,
    /// By proving the secret.
    Secret,
    /// By a certificate for the host of a member, if users have certificates of the same CA.
    HostCertificate(Arc<Certificates>),
}

/// What [`Credential::HostCertificate`] must know about TLS.
pub struct Certificates {
    /// TLS of the client port.
    pub client_port: TlsAcceptor,
    /// TLS of the peer port.
    pub peer_port: TlsAcceptor,
    /// Whether the certificate with which this node calls others would pass.
    pub is_own_accepted: bool,
}

/// The ports to which a node proves the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Greets {
    /// All ports require certificates instead.
    Nobody,
    /// The secret is that of this machine.
    Loopback,
    /// The operator has shared the secret.
    All,
}

/// The settings of the guard.
pub struct GuardOptions {
    /// What callers of the peer port must show.
    pub credential: Credential,
    /// The ports that may want the secret from this node, even if its own does not.
    pub greets: Greets,
    /// The secret.
    pub secret_file: SecretFile,
    /// Each address, `host:port`, under which others may call the peer port.
    pub own_addrs: Vec<String>,
}
