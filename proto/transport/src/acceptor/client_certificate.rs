//! Questions about a client's certificate that a port can answer only after the handshake.

use std::path::Path;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use tokio_rustls::server::TlsStream;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::TlsAcceptor;
use crate::{AllowedNames, TlsError, files};

/// The certificate of a client, followed by those of its intermediate CAs.
#[derive(Debug, Clone)]
pub struct ClientCertificate(Vec<CertificateDer<'static>>);

impl ClientCertificate {
    /// Returns the certificate that the client of a connection has presented.
    pub fn of<S>(stream: &TlsStream<S>) -> Option<Self> {
        Some(Self(stream.get_ref().1.peer_certificates()?.to_vec()))
    }

    /// Reads a PEM file. Errors: it is missing or invalid.
    pub fn read(file: &Path) -> Result<Self, TlsError> {
        files::own_certificates(file, &files::read(file)?).map(Self)
    }

    /// Whether it names any host or IP address, as the certificate of a server does.
    pub fn has_hosts(&self) -> bool {
        let parsed = self.0.first().and_then(|own| X509Certificate::from_der(own).ok());
        let Some((_, certificate)) = parsed else {
            return false;
        };
        let is_host =
            |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_));
        let names = certificate.subject_alternative_name().ok().flatten();
        names.is_some_and(|names| names.value.general_names.iter().any(is_host))
    }

    /// Whether it is valid for this host name or IP address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let names = AllowedNames {
            common_names: Vec::new(),
            hostnames: vec![host.to_owned()],
        };
        self.0.first().is_some_and(|own| names.check(own).is_ok())
    }
}

impl TlsAcceptor {
    /// Whether `certificate`, which the port `other` accepts, may have been issued for this port: both trust
    /// a common CA, or this one accepts the certificate too. Blocking.
    pub fn shares_issuer(&self, other: &Self, certificate: &ClientCertificate) -> bool {
        let ports = self.options.as_ref().zip(other.options.as_ref());
        if ports.is_some_and(|(own, other)| own.shares_ca_with(other)) {
            return true;
        }
        let verifier = self.loaded.lock().verifier.clone();
        let (Some(verifier), [own, issuers @ ..]) = (verifier, &certificate.0[..]) else {
            return false;
        };
        verifier.verify_client_cert(own, issuers, UnixTime::now()).is_ok()
    }
}
