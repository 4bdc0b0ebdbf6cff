//! A small certificate authority for `kvd certs`, local clusters, `--auto-tls`, Kubernetes and tests.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use rustls::pki_types::ServerName;

use crate::diagnosis::parse;
use crate::files::{self, unusable};
use crate::{CertificateFiles, TlsError};

/// Default validity of CAs and certificates.
const VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);
/// Validity of a CA in a directory, which renews certificates many times.
const STORED_CA_VALIDITY: Duration = VALIDITY.saturating_mul(20);

/// A certificate authority with its private key. It signs certificates and revocation lists.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    cert: String,
}

/// A certificate and its private key, both PEM.
pub struct IssuedCertificate {
    /// One X.509 certificate without its issuers, PEM.
    pub cert: String,
    /// The private key, unencrypted PKCS #8 in PEM.
    pub key: String,
    serial: SerialNumber,
}

impl IssuedCertificate {
    /// Writes `DIR/NAME.pem` and `DIR/NAME-key.pem`, and returns their paths. Replaces each file atomically.
    pub fn write(&self, dir: &Path, name: &str) -> Result<CertificateFiles, TlsError> {
        let files = CertificateFiles::in_dir(dir, name);
        replace(&files.cert, &self.cert)?;
        replace(&files.key, &self.key)?;
        Ok(files)
    }
}

/// Replaces `file` atomically and durably. Only its owner can read it.
fn replace(file: &Path, text: &str) -> Result<(), TlsError> {
    let new = file.with_extension("new");
    // An existing file would keep its permissions.
    let _ = std::fs::remove_file(&new);
    let write = || -> io::Result<()> {
        let mut options = OpenOptions::new();
        let mut opened = options.write(true).create_new(true).mode(0o600).open(&new)?;
        opened.write_all(text.as_bytes())?;
        opened.sync_all()?;
        std::fs::rename(&new, file)?;
        let dir = file.with_file_name(".");
        OpenOptions::new().read(true).open(dir)?.sync_all()
    };
    write().map_err(|error| unusable(file, error))
}

/// Whether `host` is an IP address or a host name, which may start with `*.`.
pub fn is_host(host: &str) -> bool {
    ServerName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_ok()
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

    /// Loads the CA from `ca.pem` and `ca-key.pem` in `dir`, or creates both files.
    ///
    /// Errors: one file is missing or invalid; the CA expires before `needed_until`.
    pub fn open(dir: &Path, needed_until: SystemTime) -> Result<Self, TlsError> {
        const NEW_CA: &str = "create a new CA in another --dir (docs/operating/security.md)";
        let CertificateFiles { cert, key } = CertificateFiles::in_dir(dir, "ca");
        if !cert.exists() && !key.exists() {
            // Revocation lists refer to a CA by name, so its successor needs another one.
            let seconds = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            let ca = Self::new_until(
                &format!("nezha-ca {seconds}"),
                SystemTime::now() + STORED_CA_VALIDITY,
            )?;
            replace(&key, &ca.key_pem())?;
            replace(&cert, &ca.cert)?;
        }
        let refuse = |file: &Path, problem: &str| unusable(file, format!("{problem}, or {NEW_CA}"));
        let read = |file: &Path| {
            files::text::read_file(file).map_err(|error| refuse(file, &format!("{error}; restore it")))
        };
        let pem = read(&cert)?;
        let chain = files::certificates(&cert, pem.as_bytes())?;
        if files::expiry(&chain[..1]) < Some(needed_until) {
            return Err(refuse(&cert, "expires before the certificates; reduce --days"));
        }
        let public_key = parse(&chain[0]).map(|ca| ca.public_key().subject_public_key.data.to_vec());
        let ca = Self::from_pem(&pem, &read(&key)?).ok();
        ca.filter(|ca| public_key.as_deref() == Some(ca.issuer.key().public_key_raw()))
            .ok_or_else(|| refuse(&key, "does not belong to ca.pem; restore both"))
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
        // Python 3.13 rejects a certificate without it.
        params.use_authority_key_identifier_extension = true;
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
