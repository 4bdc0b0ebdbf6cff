use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::diagnosis::{parse, unsupported_chain};
use crate::dial::{Callee, Greeter};
use crate::error::explain;
use crate::trusted_certificates::{Presenter, TrustedCertificates, verify_signatures_with_inner};
use crate::{AllowedNames, Http2Stream, REJECTION_GRACE, TlsAcceptor, TlsError, files, provider};

/// The paths of a certificate and of its private key, both PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificate, followed by those of its intermediate CAs.
    pub cert: PathBuf,
    /// The private key, unencrypted.
    pub key: PathBuf,
}

impl CertificateFiles {
    /// Returns `DIR/NAME.pem` and `DIR/NAME-key.pem`, the names that `kvd certs` uses.
    pub fn in_dir(dir: &Path, name: &str) -> Self {
        Self {
            cert: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}-key.pem")),
        }
    }

    /// Combines two optional settings; `None` unless both are set.
    pub fn from_options(cert: Option<PathBuf>, key: Option<PathBuf>) -> Option<Self> {
        Some(Self {
            cert: cert?,
            key: key?,
        })
    }
}

/// Files and checks of a client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConnectorOptions {
    /// CAs of server certificates, PEM. `None`: those that the operating system trusts.
    pub trusted_ca_file: Option<PathBuf>,
    /// The certificate with which the client identifies itself.
    pub client_cert: Option<CertificateFiles>,
    /// Revocation lists for server certificates, PEM or DER.
    pub crl_file: Option<PathBuf>,
    /// Allowed names of server certificates, in addition to the check of the server's own name.
    pub allowed_names: AllowedNames,
    /// Accept every server certificate. Connections are encrypted, but not protected against an active
    /// attacker.
    pub insecure_skip_verify: bool,
}

/// The parsed files of a client.
#[derive(Debug, Clone)]
struct LoadedConfig {
    files_hash: u64,
    config: Arc<ClientConfig>,
    /// Why a server may reject the client certificate. That is not an error yet: the server may trust the
    /// certificate itself, or not ask for one.
    rejection_cause: Option<String>,
}

impl ConnectorOptions {
    /// Reads the files, and returns a hash of their contents.
    fn files_hash(&self) -> Result<u64, TlsError> {
        let own = self.client_cert.iter().flat_map(|own| [&own.cert, &own.key]);
        let trusted = self.trusted_ca_file.iter().chain(&self.crl_file);
        let mut hasher = DefaultHasher::new();
        for file in trusted.filter(|_| !self.insecure_skip_verify).chain(own) {
            files::read(file)?.hash(&mut hasher);
        }
        Ok(hasher.finish())
    }

    fn load(&self) -> Result<LoadedConfig, TlsError> {
        // The hash comes first, so that the next connection notices a file that changes in between.
        let files_hash = self.files_hash()?;
        let builder =
            ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let builder = if self.insecure_skip_verify {
            builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AcceptAll(provider())))
        } else {
            let (roots, mut trusted) = match &self.trusted_ca_file {
                Some(file) => files::roots(file, &files::read(file)?)?,
                None => (NATIVE_ROOTS.clone(), TrustedCertificates::default()),
            };
            let mut verifier = WebPkiServerVerifier::builder_with_provider(roots, provider());
            if let Some(file) = &self.crl_file {
                trusted.revocation_lists = files::revocation_lists(file, &files::read(file)?)?;
                verifier = verifier
                    .with_crls(trusted.revocation_lists.clone())
                    .allow_unknown_revocation_status();
            }
            let inner = verifier
                .build()
                .map_err(|error| files::verifier_error(&error, self.crl_file.as_deref()))?;
            let verifier = Arc::new(ServerVerifier { inner, trusted });
            builder.dangerous().with_custom_certificate_verifier(verifier)
        };
        let mut rejection_cause = None;
        let mut config = match &self.client_cert {
            Some(CertificateFiles { cert, key }) => {
                let chain = files::own_certificates(cert, &files::read(cert)?)?;
                let parsed: Vec<_> = chain.iter().map_while(parse).collect();
                rejection_cause = unsupported_chain(&parsed, Presenter::Client)
                    .map(|cause| format!("{}: {cause}", cert.display()));
                let private_key = files::private_key(key, &files::read(key)?)?;
                let config = builder.with_client_auth_cert(chain, private_key);
                config.map_err(|error| TlsError::File {
                    file: cert.display().to_string(),
                    reason: format!("{error}; does {} belong to it?", key.display()),
                })?
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        // A resumed session would skip the check of a certificate that may have been revoked.
        config.resumption = Resumption::disabled();
        Ok(LoadedConfig {
            files_hash,
            config: Arc::new(config),
            rejection_cause,
        })
    }
}

/// CAs that the operating system trusts.
static NATIVE_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

/// Opens TLS connections. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TlsConnector {
    options: Arc<ConnectorOptions>,
    loaded: Arc<Mutex<LoadedConfig>>,
    peer_port: Option<Arc<TlsAcceptor>>,
}

impl TlsConnector {
    /// Checks the files. Errors: a file is missing or invalid.
    pub fn new(options: ConnectorOptions) -> Result<Self, TlsError> {
        Ok(Self {
            loaded: Arc::new(Mutex::new(options.load()?)),
            options: Arc::new(options),
            peer_port: None,
        })
    }

    /// Reads the files, and parses them only if they have changed: members connect every few seconds, and
    /// the check of a private key is expensive. Blocks.
    fn current_config(&self) -> Result<LoadedConfig, TlsError> {
        let files_hash = self.options.files_hash()?;
        let mut loaded = self.loaded.lock();
        if loaded.files_hash != files_hash {
            *loaded = self.options.load()?;
        }
        Ok(loaded.clone())
    }

    /// Closes each connection when `peer_port` no longer accepts the certificate of its server. A member has
    /// the same certificate as server and as client.
    pub fn watched_by(mut self, peer_port: TlsAcceptor) -> Self {
        self.peer_port = Some(Arc::new(peer_port));
        self
    }

    /// Runs the handshake with the server `host` on `stream`, without a timeout. Reads the files again.
    pub async fn connect<S>(&self, stream: S, host: &str) -> io::Result<Http2Stream>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        self.connect_and_greet(stream, host, None).await
    }

    /// As [`TlsConnector::connect`], with a greeting between the handshake and HTTP/2.
    pub(crate) async fn connect_and_greet<S>(
        &self,
        stream: S,
        host: &str,
        greeting: Option<(&dyn Greeter, Callee<'_>)>,
    ) -> io::Result<Http2Stream>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let watch = self.peer_port.as_deref().map(TlsAcceptor::watch_certificate);
        let this = self.clone();
        let loading = tokio::task::spawn_blocking(move || this.current_config());
        let loaded = loading.await.map_err(io::Error::other)??;
        let explain = |error| explain(error, loaded.rejection_cause.as_deref());
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = tokio_rustls::TlsConnector::from(loaded.config.clone());
        let mut stream = connector.connect(name, stream).await.map_err(explain)?;
        let certificates = stream.get_ref().1.peer_certificates();
        if let Some(certificate) = certificates.and_then(<[_]>::first) {
            self.options.allowed_names.check(certificate).map_err(|_| {
                TlsError::Handshake(format!("the name in the certificate of {host} is not allowed"))
            })?;
        }
        let watched = watch.zip(certificates);
        let rejected = watched.map(|(watch, chain)| watch.rejected(chain.into(), host.to_owned()));
        if let Some((greeter, callee)) = greeting {
            greeter.greet(&mut stream, callee).await.map_err(explain)?;
        }
        let mut stream = Http2Stream::open_with(stream, explain).await?;
        if let Some(rejected) = rejected {
            stream.certificate_watch.spawn(async move {
                rejected.await;
                tokio::time::sleep(REJECTION_GRACE).await;
            });
        }
        Ok(stream)
    }
}

/// Accepts the certificates that `inner` accepts or that are trusted themselves.
#[derive(Debug)]
struct ServerVerifier {
    inner: Arc<WebPkiServerVerifier>,
    trusted: TrustedCertificates,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified =
            self.inner
                .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        if let Err(error) = verified {
            self.trusted
                .verify_rejected(end_entity, intermediates, Presenter::Server, error)?;
            verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures_with_inner!();
}

/// Accepts every certificate whose key the server has.
#[derive(Debug)]
struct AcceptAll(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAll {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.0.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.0.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
