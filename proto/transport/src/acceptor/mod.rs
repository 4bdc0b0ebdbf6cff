//! The server side of TLS.

mod certificate_reload;
mod certificate_watch;
mod client_certificate;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio_rustls::server::TlsStream;

use crate::allowed_names::ClientVerifier;
use crate::error::explain_to_server;
use crate::{AllowedNames, IssuedCertificate, TlsError, files, provider};
pub use certificate_watch::{CertificateWatch, REJECTION_GRACE};
pub use client_certificate::ClientCertificate;

/// Maximum time and bytes to read from a client after a failed handshake. If the server closed the connection
/// with unread data, the client would get a reset instead of the reason.
const LINGER_TIME: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: u64 = 64 << 10;

/// Files and checks of a server port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcceptorOptions {
    /// Certificate chain of the server, PEM.
    pub cert_file: PathBuf,
    /// Its private key, PEM.
    pub key_file: PathBuf,
    /// CAs of client certificates, PEM. If set, each client needs a certificate.
    pub trusted_ca_file: Option<PathBuf>,
    /// Revocation lists for client certificates, PEM or DER. Lists remain valid after their next update is
    /// due.
    pub crl_file: Option<PathBuf>,
    /// Allowed names of client certificates.
    pub allowed_names: AllowedNames,
}

/// Contents of the files.
#[derive(Clone, PartialEq)]
struct Contents {
    cert: Vec<u8>,
    key: Vec<u8>,
    trusted_ca: Option<Vec<u8>>,
    crl: Option<Vec<u8>>,
}

impl AcceptorOptions {
    /// Whether both ports trust a common CA. Blocking.
    fn shares_ca_with(&self, other: &Self) -> bool {
        let read = |file: &PathBuf| files::certificates(file, &files::read(file).ok()?).ok();
        let [own, others] =
            [self, other].map(|port| port.trusted_ca_file.as_ref().and_then(read).unwrap_or_default());
        own.iter().any(|ca| others.contains(ca))
    }

    fn read(&self) -> Result<Contents, TlsError> {
        let read = |file: &Option<PathBuf>| file.as_deref().map(files::read).transpose();
        Ok(Contents {
            cert: files::read(&self.cert_file)?,
            key: files::read(&self.key_file)?,
            trusted_ca: read(&self.trusted_ca_file)?,
            crl: read(&self.crl_file)?,
        })
    }

    fn load(&self, contents: Contents) -> Result<Loaded, TlsError> {
        let chain = files::own_certificates(&self.cert_file, &contents.cert)?;
        let expiry = files::expiry(&chain);
        let key = files::private_key(&self.key_file, &contents.key)?;
        let builder =
            ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let (builder, verifier) =
            if let (Some(file), Some(pem)) = (&self.trusted_ca_file, &contents.trusted_ca) {
                let (roots, mut trusted) = files::roots(file, pem)?;
                let mut verifier = WebPkiClientVerifier::builder_with_provider(roots, provider());
                if let (Some(file), Some(lists)) = (&self.crl_file, &contents.crl) {
                    trusted.revocation_lists = files::revocation_lists(file, lists)?;
                    verifier = verifier
                        .with_crls(trusted.revocation_lists.clone())
                        .allow_unknown_revocation_status();
                }
                let inner = verifier
                    .build()
                    .map_err(|error| files::verifier_error(&error, self.crl_file.as_deref()))?;
                let verifier = Arc::new(ClientVerifier {
                    inner,
                    trusted,
                    allowed: self.allowed_names.clone(),
                });
                (
                    builder.with_client_cert_verifier(verifier.clone()),
                    Some(verifier),
                )
            } else {
                (builder.with_no_client_auth(), None)
            };
        let config = builder
            .with_single_cert(chain, key)
            .map_err(|error| TlsError::File {
                file: self.cert_file.display().to_string(),
                reason: format!("{error}; does {} belong to it?", self.key_file.display()),
            })?;
        let loaded = Loaded::new(config, expiry, Some(contents));
        Ok(Loaded { verifier, ..loaded })
    }
}

/// Accepts TLS connections of a port. Cheap to clone.
#[derive(Clone)]
pub struct TlsAcceptor {
    /// `None`: a fixed certificate.
    options: Option<AcceptorOptions>,
    loaded: Arc<Mutex<Loaded>>,
    /// When the files were last read.
    read_at: Arc<tokio::sync::Mutex<Instant>>,
}

// Omits the private key.
impl std::fmt::Debug for TlsAcceptor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TlsAcceptor").field(&self.options).finish()
    }
}

struct Loaded {
    config: Arc<ServerConfig>,
    /// When the certificate or one of its issuers expires.
    expiry: Option<SystemTime>,
    contents: Option<Contents>,
    verifier: Option<Arc<ClientVerifier>>,
    /// Gets a single permit when the CAs or revocations are replaced. Open connections therefore wake one
    /// after another, and do not delay the tasks of Raft.
    trust_changed: Arc<Semaphore>,
}

impl Loaded {
    fn new(mut config: ServerConfig, expiry: Option<SystemTime>, contents: Option<Contents>) -> Self {
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        // A resumed session would skip the check of the client certificate, which may have been revoked.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Self {
            config: Arc::new(config),
            expiry,
            contents,
            verifier: None,
            trust_changed: Arc::new(Semaphore::new(0)),
        }
    }
}

impl TlsAcceptor {
    /// Reads the files. Errors: a file is missing or invalid.
    pub fn new(options: AcceptorOptions) -> Result<Self, TlsError> {
        let loaded = options.load(options.read()?)?;
        Ok(Self {
            options: Some(options),
            loaded: Arc::new(Mutex::new(loaded)),
            read_at: Arc::new(tokio::sync::Mutex::new(Instant::now())),
        })
    }

    /// Uses `certificate`, and accepts clients without a certificate.
    pub fn fixed(certificate: &IssuedCertificate) -> Result<Self, TlsError> {
        let unusable = |error| TlsError::Config(format!("invalid certificate: {error}"));
        let chain = CertificateDer::from_pem_slice(certificate.cert.as_bytes()).map_err(unusable)?;
        let key = PrivateKeyDer::from_pem_slice(certificate.key.as_bytes()).map_err(unusable)?;
        let chain = vec![chain];
        let expiry = files::expiry(&chain);
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;
        Ok(Self {
            options: None,
            loaded: Arc::new(Mutex::new(Loaded::new(config, expiry, None))),
            read_at: Arc::new(tokio::sync::Mutex::new(Instant::now())),
        })
    }

    /// Returns when the certificate or one of its issuers in the file expires. Reads changed files.
    pub async fn expiry(&self) -> Option<SystemTime> {
        self.config().await;
        self.loaded.lock().expiry
    }

    /// Runs the handshake of an accepted connection, without a timeout.
    ///
    /// Errors: the client does not use TLS, has no valid certificate, or disconnected.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        let config = self.config().await;
        let acceptor = tokio_rustls::TlsAcceptor::from(config.clone());
        match acceptor.accept(stream).into_fallible().await {
            Ok(stream) => {
                if Arc::ptr_eq(&config, &self.config().await) {
                    return Ok(stream);
                }
                // A client may delay its handshake until after the revocation of its certificate.
                let verifier = self.loaded.lock().verifier.clone();
                if let (Some(verifier), Some([own, issuers @ ..])) =
                    (verifier, stream.get_ref().1.peer_certificates())
                {
                    verifier
                        .verify_client_cert(own, issuers, UnixTime::now())
                        .map_err(io::Error::other)?;
                }
                Ok(stream)
            }
            Err((error, mut stream)) => {
                let closing = async {
                    stream.shutdown().await?;
                    let mut rest = stream.take(LINGER_BYTES_MAX);
                    tokio::io::copy(&mut rest, &mut tokio::io::sink()).await
                };
                // The connection is closed anyway.
                let _ = tokio::time::timeout(LINGER_TIME, closing).await;
                Err(explain_to_server(error))
            }
        }
    }
}
