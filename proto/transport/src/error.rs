use std::io;

use crate::diagnosis::Diagnosis;
use rustls::{AlertDescription, CertificateError, Error as RustlsError};

/// Error of a certificate file or of a TLS handshake. The text contains the cause and the next step.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read, or has an invalid format.
    #[error("TLS: {file}: {reason}")]
    File {
        /// Path of the certificate, key or revocation list, for display.
        file: String,
        /// The I/O error or the defect of the contents, with the fix if one is known.
        reason: String,
    },
    /// The options or the certificate are invalid.
    #[error("TLS: {0}")]
    Config(String),
    /// The handshake failed, so that the server has received no request.
    #[error("TLS: {0}")]
    Handshake(String),
}

impl From<RustlsError> for TlsError {
    fn from(error: RustlsError) -> Self {
        TlsError::Handshake(describe(&error))
    }
}

impl From<rcgen::Error> for TlsError {
    fn from(error: rcgen::Error) -> Self {
        TlsError::Config(format!("creating a certificate failed: {error}"))
    }
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> Self {
        io::Error::new(io::ErrorKind::ConnectionRefused, error)
    }
}

fn rustls_error(error: &io::Error) -> Option<&RustlsError> {
    error.get_ref()?.downcast_ref()
}

/// Converts an error that a server gets during the handshake.
pub(crate) fn explain_to_server(error: io::Error) -> io::Error {
    match rustls_error(&error).and_then(Diagnosis::of) {
        Some(cause) => io::Error::new(
            error.kind(),
            format!("invalid certificate of the client (its --cert or --peer-cert-file): {cause}"),
        ),
        None => error,
    }
}

/// Converts an error that a client gets during the handshake, or before the first response. `rejection_cause`
/// is a known defect of the client certificate, because an alert contains no text.
pub(crate) fn explain(error: io::Error, rejection_cause: Option<&str>) -> io::Error {
    match rustls_error(&error) {
        Some(RustlsError::AlertReceived(
            AlertDescription::CertificateUnknown | AlertDescription::UnsupportedCertificate,
        )) => {
            let cause = rejection_cause.unwrap_or("see the log of the server for the cause");
            TlsError::Handshake(format!("the server rejects the client certificate: {cause}")).into()
        }
        Some(cause) => TlsError::Handshake(describe(cause)).into(),
        None if error.kind() == io::ErrorKind::UnexpectedEof => io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "the server closed the connection before it responded",
        ),
        None => error,
    }
}

/// Returns the cause and the next step, for a client.
fn describe(error: &RustlsError) -> String {
    const NO_TLS: &str =
        "the server does not use TLS on this port; connect without TLS, or enable it with --cert-file";
    const UNTRUSTED: &str = "the certificate of the server is not from a trusted CA; set the CA with \
                             --cacert (kvctl) or --peer-trusted-ca-file (kvd), and append intermediate CAs \
                             to the certificate file of the server";
    const RENEW: &str = "renew it, or check the clocks of both machines";
    if let Some(cause) = Diagnosis::of(error) {
        return format!("invalid certificate of the server (its --cert-file or --peer-cert-file): {cause}");
    }
    match error {
        RustlsError::InvalidCertificate(error) => match error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => UNTRUSTED.to_owned(),
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. } => {
                format!("the certificate of the server has expired or is not valid yet; {RENEW}")
            }
            CertificateError::NotValidForNameContext { expected, presented } if presented.is_empty() => {
                format!(
                    "the certificate of the server has no names (subjectAltName); issue one for {}",
                    expected.to_str()
                )
            }
            CertificateError::NotValidForNameContext { expected, presented } => format!(
                "the certificate of the server is not valid for {}, only for {}; connect to one of these \
                 names, or issue a certificate for this one",
                expected.to_str(),
                presented.join(", ")
            ),
            CertificateError::Revoked => "the certificate of the server is revoked; replace it".to_owned(),
            error => format!("invalid certificate of the server: {error}"),
        },
        RustlsError::AlertReceived(alert) => match alert {
            AlertDescription::CertificateRequired => "the server requires a client certificate; set it with \
                --cert and --key (kvctl) or --peer-cert-file and --peer-key-file (kvd)"
                .to_owned(),
            AlertDescription::CertificateExpired => {
                format!("the server rejects the client certificate: expired or not valid yet; {RENEW}")
            }
            AlertDescription::CertificateRevoked => {
                "the server rejects the client certificate: revoked; use another one".to_owned()
            }
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                "the server rejects the client certificate: not from a CA that the server trusts".to_owned()
            }
            AlertDescription::AccessDenied => {
                "the server rejects the client certificate: its name is not allowed".to_owned()
            }
            alert => format!("the server aborted the handshake: {alert:?}"),
        },
        RustlsError::InvalidMessage(_) => NO_TLS.to_owned(),
        error => error.to_string(),
    }
}
