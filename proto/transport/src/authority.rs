//! Issues certificates for local clusters, for `--auto-tls`, for Kubernetes and for tests.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};

use crate::TlsError;

/// Default validity of CAs and certificates.
const VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);

/// A certificate authority that exists only in memory.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    cert: String,
}

/// A certificate and its private key, both PEM.
pub struct IssuedCertificate {
    /// The certificate.
    pub cert: String,
    /// Its private key.
    pub key: String,
    serial: SerialNumber,
}

impl IssuedCertificate {
    /// Writes `DIR/NAME.pem` and `DIR/NAME-key.pem`, and returns their paths. Replaces each file atomically.
    pub fn write(&self, dir: &Path, name: &str) -> Result<(PathBuf, PathBuf), TlsError> {
        let (cert, key) = (
            dir.join(format!("{name}.pem")),
            dir.join(format!("{name}-key.pem")),
        );
        replace(&cert, &self.cert)?;
        replace(&key, &self.key)?;
        Ok((cert, key))
    }
}

/// Replaces `file` atomically. Only its owner can read it.
fn replace(file: &Path, text: &str) -> Result<(), TlsError> {
    let new = file.with_extension("new");
    // An existing file would keep its permissions.
    let _ = std::fs::remove_file(&new);
    let mut options = std::fs::OpenOptions::new();
    let opened = options.write(true).create_new(true).mode(0o600).open(&new);
    let written = opened.and_then(|mut opened| opened.write_all(text.as_bytes()));
    let replaced = written.and_then(|()| std::fs::rename(&new, file));
    replaced.map_err(|error| TlsError::File {
        file: file.display().to_string(),
        reason: error.to_string(),
    })
}

fn params(name: &str, hosts: &[&str], valid_until: SystemTime) -> Result<CertificateParams, rcgen::Error> {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    // Otherwise a clock that is ahead would create a certificate that is not valid yet.
    params.not_before = SystemTime::UNIX_EPOCH.into();
    params.not_after = valid_until.into();
    Ok(params)
}

fn end_entity(
    name: &str,
    hosts: &[&str],
    valid_until: SystemTime,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = params(name, hosts, valid_until)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    Ok(params)
}

/// Returns a certificate for `hosts` that is signed by its own key.
pub fn self_signed(hosts: &[&str]) -> Result<IssuedCertificate, TlsError> {
    let key = KeyPair::generate()?;
    let params = end_entity("nezha", hosts, SystemTime::now() + VALIDITY)?;
    Ok(IssuedCertificate {
        cert: params.self_signed(&key)?.pem(),
        key: key.serialize_pem(),
        serial: SerialNumber::from(0),
    })
}

impl Authority {
    /// Creates a CA with this common name.
    pub fn new(name: &str) -> Result<Self, TlsError> {
        Self::new_until(name, SystemTime::now() + VALIDITY)
    }

    /// As [`Authority::new`], with the end of the validity.
    pub fn new_until(name: &str, valid_until: SystemTime) -> Result<Self, TlsError> {
        let mut params = params(name, &[], valid_until)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        let cert = params.self_signed(&key)?.pem();
        let issuer = Issuer::new(params, key);
        Ok(Self { issuer, cert })
    }

    /// Loads a CA from its certificate and its private key, both PEM.
    pub fn from_pem(cert: &str, key: &str) -> Result<Self, TlsError> {
        Ok(Self {
            issuer: Issuer::from_ca_cert_pem(cert, KeyPair::from_pem(key)?)?,
            cert: cert.to_owned(),
        })
    }

    /// Returns the private key of the CA, PEM.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Returns the certificate of the CA, PEM.
    pub fn pem(&self) -> String {
        self.cert.clone()
    }

    /// Issues a certificate with this common name, for servers at `hosts` and for clients.
    pub fn issue(&self, name: &str, hosts: &[&str]) -> Result<IssuedCertificate, TlsError> {
        self.issue_until(name, hosts, SystemTime::now() + VALIDITY)
    }

    /// As [`Authority::issue`], with the end of the validity, which may have passed.
    pub fn issue_until(
        &self,
        name: &str,
        hosts: &[&str],
        valid_until: SystemTime,
    ) -> Result<IssuedCertificate, TlsError> {
        let key = KeyPair::generate()?;
        let mut params = end_entity(name, hosts, valid_until)?;
        // Less than 2^63, because serial numbers are signed.
        let unique = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let serial = SerialNumber::from(unique.map_or(1, |since| since.as_nanos() as u64));
        params.serial_number = Some(serial.clone());
        Ok(IssuedCertificate {
            cert: params.signed_by(&key, &self.issuer)?.pem(),
            key: key.serialize_pem(),
            serial,
        })
    }

    /// Writes a list that revokes `certificates` to `file`, PEM.
    pub fn revoke(&self, certificates: &[&IssuedCertificate], file: &Path) -> Result<(), TlsError> {
        let now = SystemTime::now();
        let revoked = |certificate: &&IssuedCertificate| RevokedCertParams {
            serial_number: certificate.serial.clone(),
            revocation_time: now.into(),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: now.into(),
            next_update: (now + VALIDITY).into(),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: certificates.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        replace(file, &params.signed_by(&self.issuer)?.pem()?)
    }
}
