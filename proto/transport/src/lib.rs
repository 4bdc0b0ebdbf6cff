//! The connection layer that servers and clients share. It provides TLS, closes connections that make no
//! progress, and checks that a connection leads to the right member. Start with [`Dialer`], which opens
//! connections.
//!
//! Certificates, trusted CAs and revocation lists can be replaced without a restart. A server rereads their
//! files when a connection arrives, at most once per second, and a client rereads them for each connection. A
//! [`CertificateWatch`] applies the changes to a connection that is already open.
#![forbid(unsafe_code)]

mod acceptor;
mod allowed_names;
mod authority;
mod cipher_suites;
mod cluster;
mod connector;
mod diagnosis;
mod dial;
mod error;
mod files;
mod http2_stream;
mod member_channel;
mod progress;
#[cfg(test)]
mod tests;
mod trusted_certificates;

pub use acceptor::{AcceptorOptions, CertificateWatch, ClientCertificate, REJECTION_GRACE, TlsAcceptor};
pub use allowed_names::{AllowedNames, client_name};
pub use authority::{Authority, IssuedCertificate, is_host, self_signed};
pub use cipher_suites::CipherPolicy;
pub use cluster::{ADMIN_NAME, ClusterCertificates, MEMBER_NAME, member_options};
pub use connector::{CertificateFiles, ConnectorOptions, TlsConnector};
#[doc(hidden)]
pub use dial::{Callee, Greeter};
pub use dial::{Dial, Dialer, PeerWaits};
pub use error::TlsError;
#[doc(hidden)]
pub use files::text;
pub use http2_stream::{ByteStream, Http2Stream};
pub use member_channel::{CLUSTER_ID_HEADER, FROM_HEADER, MemberChannel, TO_HEADER, header_number};
pub use progress::{Interceptor, PONG_TIMEOUT, PROGRESS_TIMEOUT, ProgressTimeout, set_socket_options};

use cipher_suites::provider;

/// Becomes true when a server's port closes. The port adds it to the extensions of each request of a member.
#[doc(hidden)]
#[derive(Clone)]
pub struct PortStop(pub tokio::sync::watch::Receiver<bool>);
