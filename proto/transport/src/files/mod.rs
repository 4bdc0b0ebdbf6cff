//! Loads certificates, keys and revocation lists from PEM files.

pub mod text;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::server::VerifierBuilderError;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use crate::TlsError;
use crate::diagnosis::{VERSION_1, unsupported_key};
use crate::trusted_certificates::TrustedCertificates;

pub(crate) fn unusable(file: &Path, reason: impl ToString) -> TlsError {
    TlsError::File {
        file: file.display().to_string(),
        reason: reason.to_string(),
    }
}

pub(crate) fn read(file: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(file).map_err(|error| unusable(file, error))
}

/// Whether the file starts like DER, with a sequence, and is not text.
fn is_der(bytes: &[u8]) -> bool {
    bytes.first() == Some(&0x30) && text::read(bytes).is_err()
}

/// Decodes a PEM file, which may have been joined from several files. `command` is the command of openssl for
/// its content.
fn pem_text(file: &Path, bytes: &[u8], command: &str) -> Result<String, TlsError> {
    const BEGIN: &str = "-----BEGIN ";
    if is_der(bytes) {
        let fix = format!("convert it from DER with `openssl {command} -inform der -in FILE -out NEW_FILE`");
        return Err(unusable(file, format!("is not in PEM format; {fix}")));
    }
    let text = text::read(bytes).map_err(|error| unusable(file, error))?;
    // A part in another encoding can decode without an error, as other characters.
    let blocks = String::from_utf8_lossy(bytes)
        .replace('\0', "")
        .matches(BEGIN)
        .count();
    if text.matches(BEGIN).count() != blocks {
        let reason = "mixes encodings, or is UTF-16 without a byte order mark; save each part as UTF-8";
        return Err(unusable(file, reason));
    }
    // The parser silently skips a block that does not start its line. In a joined file, a block can follow
    // its own byte order mark, or a block without a final newline.
    let text = text.replace('\u{feff}', "\n");
    Ok(text.replace(&format!("-----{BEGIN}"), &format!("-----\n{BEGIN}")))
}

pub(crate) fn certificates(file: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = pem_text(file, bytes, "x509")?;
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let certificates = certificates.map_err(|error| unusable(file, error))?;
    if certificates.is_empty() {
        return Err(unusable(file, "contains no certificate in PEM format"));
    }
    Ok(certificates)
}

/// Reads the certificate chain of this process. Errors: the first one does not have version 3 of X.509, or
/// has an unsupported key.
pub(crate) fn own_certificates(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let chain = certificates(file, pem)?;
    if let Some(certificate) = chain.first() {
        let (_, parsed) = X509Certificate::from_der(certificate).map_err(|error| unusable(file, error))?;
        if parsed.version() != X509Version::V3 {
            return Err(unusable(file, VERSION_1));
        }
        if let Some(cause) = unsupported_key(&parsed) {
            return Err(unusable(file, cause));
        }
    }
    Ok(chain)
}

/// Returns when the first of these certificates expires.
pub(crate) fn expiry(chain: &[CertificateDer<'_>]) -> Option<SystemTime> {
    let expiry = |certificate: &CertificateDer<'_>| {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let seconds = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
    };
    chain.iter().filter_map(expiry).min()
}

pub(crate) fn private_key(file: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let pem = pem_text(file, bytes, "pkey")?;
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| {
        let reason = if pem.contains("ENCRYPTED") {
            "the private key is encrypted: decrypt it with `openssl pkey -in FILE -out NEW_FILE`".to_owned()
        } else {
            format!("no private key: {error}")
        };
        unusable(file, reason)
    })
}

/// Reads a file of trusted CAs.
pub(crate) fn roots(file: &Path, pem: &[u8]) -> Result<(Arc<RootCertStore>, TrustedCertificates), TlsError> {
    let mut roots = RootCertStore::empty();
    let certificates = certificates(file, pem)?;
    for certificate in &certificates {
        roots
            .add(certificate.clone())
            .map_err(|error| unusable(file, error))?;
    }
    let trusted = TrustedCertificates {
        file: file.to_owned(),
        certificates,
        revocation_lists: Vec::new(),
    };
    Ok((Arc::new(roots), trusted))
}

/// Converts the error of building a verifier.
pub(crate) fn verifier_error(error: &VerifierBuilderError, crl_file: Option<&Path>) -> TlsError {
    const FIX: &str = "the TLS library needs revocation lists of version 2 with extensions: set `crlnumber` \
                       in the configuration of the CA, then run `openssl ca -gencrl`";
    match (error, crl_file) {
        (VerifierBuilderError::InvalidCrl(_), Some(file)) => unusable(file, format!("{error}; {FIX}")),
        _ => TlsError::Config(format!("{error}; set the CA of the servers, kvctl: --cacert")),
    }
}

/// Parses revocation lists in PEM format, or one in DER format.
pub(crate) fn revocation_lists(
    file: &Path,
    bytes: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    if is_der(bytes) {
        return Ok(vec![CertificateRevocationListDer::from(bytes.to_vec())]);
    }
    let pem = pem_text(file, bytes, "crl")?;
    let lists = CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let lists = lists.map_err(|error| unusable(file, error))?;
    if lists.is_empty() {
        // Without a list, nothing would be revoked.
        return Err(unusable(file, "is empty, or contains no revocation list"));
    }
    Ok(lists)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str) -> Vec<u8> {
        Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))
    }

    fn list(base64: &str) -> String {
        format!("-----BEGIN X509 CRL-----\r\n{base64}\r\n-----END X509 CRL-----")
    }

    fn lists(bytes: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        let lists = revocation_lists(Path::new("crl"), bytes).map_err(|error| error.to_string())?;
        Ok(Vec::from_iter(lists.iter().map(|list| list.to_vec())))
    }

    /// Regression test: the block after a byte order mark was skipped, so a revoked certificate stayed valid.
    #[test]
    fn a_joined_file_loses_no_block() {
        for between in ["", "\r\n", "\u{feff}", "\r\n\u{feff}"] {
            let text = format!("\u{feff}{}{between}{}", list("AQ=="), list("Ag=="));
            assert_eq!(lists(text.as_bytes()).unwrap(), [[1], [2]], "{between:?}");
            assert_eq!(lists(&utf16(&text)).unwrap(), [[1], [2]], "{between:?}");
        }
    }

    #[test]
    fn a_file_of_several_encodings_is_refused() {
        let wide = utf16(&format!("\u{feff}{}\r\n", list("AQ==")));
        for end in ["\n", "\r\n"] {
            let narrow = (list("Ag==") + end).into_bytes();
            for parts in [[&wide[..], &narrow], [&narrow, &wide]] {
                assert!(lists(&parts.concat()).unwrap_err().ends_with("as UTF-8"));
            }
        }
    }

    #[test]
    fn a_list_in_der_format_is_not_decoded() {
        assert_eq!(lists(b"\x30\x82\xff").unwrap(), [b"\x30\x82\xff"]);
    }
}
