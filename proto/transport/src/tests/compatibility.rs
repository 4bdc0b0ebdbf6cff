//! Goal: certificates of other tools connect, or the error names the cause, the file and the fix. Method:
//! openssl creates `cert.pem`, which first the server and then the client presents. The other side has a
//! valid certificate.

use crate::tests::{Setup, openssl, request};
use crate::{AcceptorOptions, CertificateFiles, ConnectorOptions, TlsAcceptor};

const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const ISSUED: &str = "-CA issuer.pem -CAkey issuer-key.pem";
const IS_CA: &str = "-addext basicConstraints=CA:TRUE";
/// Replaces the configuration of the machine, whose default extensions vary.
const CONFIG: &str =
    "[req]\ndistinguished_name=req\n[ca]\ndefault_ca=ca\ndatabase=index\ndefault_md=sha256\n";

/// Creates `issuer.pem` and `cert.pem`. Both arguments are options of `openssl req` that start with the type
/// of key.
fn create(issuer: &str, certificate: &str) -> Setup {
    let setup = Setup::new();
    std::fs::write(setup.path("config"), format!("{CONFIG}crlnumber=number\n")).unwrap();
    std::fs::write(setup.path("index"), "").unwrap();
    std::fs::write(setup.path("number"), "01").unwrap();
    let req = "req -config config -x509 -nodes";
    let name = "-subj /CN=store -addext subjectAltName=critical,DNS:localhost";
    openssl(
        &setup,
        &format!("{req} -keyout issuer-key.pem -out issuer.pem -subj /CN=CA {IS_CA} -newkey {issuer}"),
    );
    openssl(
        &setup,
        &format!("{req} -keyout cert-key.pem -out cert.pem {name} -newkey {certificate}"),
    );
    setup
}

/// Returns the results of `cert.pem` as server and as client certificate. Uses `crl.pem` if it exists.
async fn connect(setup: &Setup, trusted: &str) -> [Result<(), String>; 2] {
    let (cert, key) = (setup.path("cert.pem"), setup.path("cert-key.pem"));
    let trusted_ca_file = Some(setup.path(trusted));
    let crl_file = Some(setup.path("crl.pem")).filter(|file| file.exists());
    let run = async |server, client| {
        let acceptor = TlsAcceptor::new(server).map_err(|error| error.to_string())?;
        request(Some(&acceptor), Some(client)).await
    };
    let server = AcceptorOptions {
        cert_file: cert.clone(),
        key_file: key.clone(),
        ..setup.server()
    };
    let client = ConnectorOptions {
        trusted_ca_file: trusted_ca_file.clone(),
        crl_file: crl_file.clone(),
        ..setup.client()
    };
    let as_server = run(server, client).await;
    let server = AcceptorOptions {
        trusted_ca_file,
        crl_file,
        ..setup.server()
    };
    let client = ConnectorOptions {
        client_cert: Some(CertificateFiles { cert, key }),
        ..setup.client()
    };
    [as_server, run(server, client).await]
}

#[track_caller]
fn assert_refused(results: &[Result<(), String>], texts: &[&str]) {
    for result in results {
        let error = result.as_ref().expect_err(texts[0]);
        assert!(
            texts.iter().all(|text| error.contains(text)),
            "{texts:?}: {error}"
        );
    }
}

/// The defaults are an empty subject, critical names, no extended key usage and a PKCS#1 key.
#[tokio::test]
#[ignore = "slow"]
async fn defaults_of_cert_manager_connect() {
    let defaults = "rsa:2048 -subj / -addext basicConstraints=critical,CA:FALSE -addext \
                    keyUsage=critical,digitalSignature,keyEncipherment";
    for (options, trusted) in [
        (defaults, "cert.pem"),
        (&format!("{defaults} {ISSUED}"), "issuer.pem"),
    ] {
        let setup = create("rsa:2048", options);
        openssl(&setup, "rsa -in cert-key.pem -traditional -out cert-key.pem");
        assert_eq!(connect(&setup, trusted).await, [Ok(()), Ok(())], "{trusted}");
    }
}

#[tokio::test]
async fn supported_algorithms_connect() {
    let pss = "rsa:2048 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
    for key in ["ed25519", "ec -pkeyopt ec_paramgen_curve:P-521", pss] {
        let setup = create(key, &format!("{key} {ISSUED}"));
        assert_eq!(connect(&setup, "issuer.pem").await, [Ok(()), Ok(())], "{key}");
    }
}

#[tokio::test]
async fn unsupported_certificates_are_refused_with_the_fix() {
    for (options, cause, fix) in [
        ("rsa:1024", "1024 bits", "-newkey rsa:2048"),
        ("ed448", "type of key", "-newkey rsa:2048"),
        ("ed25519 -sha1", "SHA-1", "-sha256"),
        ("ed25519 -outform der", "DER", "x509 -inform der"),
        (&format!("ed25519 {IS_CA}"), "CA:TRUE", "CA:FALSE"),
        (
            "ed25519 -addext extendedKeyUsage=codeSigning",
            "lacks",
            "=serverAuth,clientAuth",
        ),
    ] {
        let results = connect(&create(P256, &format!("{options} {ISSUED}")), "issuer.pem").await;
        assert_refused(&results, &[cause, fix]);
        assert_refused(&results[1..], &["cert.pem: "]);
    }
    let setup = create("rsa:1024", &format!("{P256} {ISSUED}"));
    let [server, client] = connect(&setup, "issuer.pem").await;
    assert_refused(&[server], &["issuer.pem", "1024 bits", "-newkey rsa:2048"]);
    assert_refused(&[client], &["log of the server"]);
}

#[tokio::test]
async fn a_revocation_list_of_version_1_is_refused_with_the_fix() {
    let setup = create(P256, &format!("{P256} {ISSUED}"));
    std::fs::write(setup.path("config"), CONFIG).unwrap();
    openssl(
        &setup,
        "ca -config config -cert issuer.pem -keyfile issuer-key.pem -gencrl -crldays 1 -out crl.pem",
    );
    assert_refused(&connect(&setup, "issuer.pem").await, &["crl.pem: ", "crlnumber"]);
}

/// Regression: revocation lists did not apply to a certificate in the file of trusted CAs.
#[tokio::test]
async fn a_trusted_certificate_can_be_revoked() {
    for (options, issuer) in [(IS_CA, "cert"), (ISSUED, "issuer")] {
        let setup = create(P256, &format!("{P256} {options}"));
        let ca = format!("ca -config config -cert {issuer}.pem -keyfile {issuer}-key.pem");
        let write_list = format!("{ca} -gencrl -crldays 1 -out crl.pem");
        openssl(&setup, &format!("{ca} -revoke issuer.pem"));
        openssl(&setup, &write_list);
        assert_eq!(connect(&setup, "cert.pem").await, [Ok(()), Ok(())]);
        openssl(&setup, &format!("{ca} -revoke cert.pem"));
        openssl(&setup, &write_list);
        assert_refused(&connect(&setup, "cert.pem").await, &["revoked"]);
    }
}

/// Regression: a trusted certificate with CA:TRUE was accepted for every purpose.
#[tokio::test]
async fn a_trusted_certificate_needs_the_purpose() {
    let setup = create(
        P256,
        &format!("{P256} {IS_CA} -addext extendedKeyUsage=serverAuth"),
    );
    let [server, client] = connect(&setup, "cert.pem").await;
    server.unwrap();
    assert_refused(&[client], &["lacks clientAuth"]);
    let setup = create(
        P256,
        &format!("{P256} {IS_CA} -addext extendedKeyUsage=anyExtendedKeyUsage"),
    );
    assert_eq!(connect(&setup, "cert.pem").await, [Ok(()), Ok(())]);
}

/// Fails if rustls-webpki no longer checks the period of validity first.
#[tokio::test]
async fn a_trusted_certificate_expires() {
    for is_ca in [
        rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained),
        rcgen::IsCa::NoCa,
    ] {
        let setup = Setup::new();
        let key = rcgen::KeyPair::generate().unwrap();
        let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), &key);
        let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "store");
        params.is_ca = is_ca;
        params.not_after = rcgen::date_time_ymd(2000, 1, 1);
        let certificate = params.signed_by(&key, &issuer).unwrap();
        std::fs::write(setup.path("cert.pem"), certificate.pem()).unwrap();
        std::fs::write(setup.path("cert-key.pem"), key.serialize_pem()).unwrap();
        assert_refused(&connect(&setup, "cert.pem").await, &["expired"]);
    }
}

#[tokio::test]
async fn a_self_signed_certificate_must_be_in_the_trusted_file() {
    let setup = create(P256, &format!("{P256} {IS_CA}"));
    assert_refused(&connect(&setup, "issuer.pem").await, &["not from a"]);
}
