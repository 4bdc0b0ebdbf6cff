//! Goal: valid certificates connect, and each invalid one gives both sides a specific error. Method: an echo
//! server on loopback, and one request.

mod compatibility;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;

/// A CA and a server that requires client certificates from it.
pub(crate) struct Setup {
    dir: TempDir,
    ca: Authority,
}

impl Setup {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::new("test CA").unwrap();
        std::fs::write(dir.path().join("ca.pem"), ca.pem()).unwrap();
        let setup = Self { dir, ca };
        setup.write("server", &setup.ca.issue("n1", &["localhost"]).unwrap());
        setup.write("client", &setup.ca.issue("app", &["app.example"]).unwrap());
        setup
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, certificate: &IssuedCertificate) {
        certificate.write(self.dir.path(), name).unwrap();
    }

    pub(crate) fn server(&self) -> AcceptorOptions {
        AcceptorOptions {
            cert_file: self.path("server.pem"),
            key_file: self.path("server-key.pem"),
            trusted_ca_file: Some(self.path("ca.pem")),
            crl_file: None,
            allowed_names: AllowedNames::default(),
        }
    }

    pub(crate) fn client(&self) -> ConnectorOptions {
        ConnectorOptions {
            trusted_ca_file: Some(self.path("ca.pem")),
            client_cert: Some(CertificateFiles::in_dir(self.dir.path(), "client")),
            ..ConnectorOptions::default()
        }
    }
}

/// Sends one request. `None`: without TLS. Returns the error of the client.
pub(crate) async fn request(
    acceptor: Option<&TlsAcceptor>,
    client: Option<ConnectorOptions>,
) -> Result<(), String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let acceptor = acceptor.cloned();
    let serving = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await?;
        let mut byte = [0];
        if let Some(acceptor) = acceptor {
            let mut stream = acceptor.accept(stream).await?;
            stream.read_exact(&mut byte).await?;
            stream.write_all(b"H").await?;
            return stream.shutdown().await;
        }
        stream.read_exact(&mut byte).await?;
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await
    });
    let stream = TcpStream::connect(addr).await.unwrap();
    let exchange = async {
        let mut stream = match client {
            Some(options) => TlsConnector::new(options)?.connect(stream, "localhost").await?,
            None => Http2Stream::open(stream).await?,
        };
        stream.read_u8().await
    };
    let result = tokio::time::timeout(Duration::from_secs(5), exchange).await;
    let result = result.expect("an error, not a timeout");
    serving.abort();
    result.map(drop).map_err(|error| error.to_string())
}

async fn expect(acceptor: Option<&TlsAcceptor>, client: Option<ConnectorOptions>, text: &str) {
    let error = request(acceptor, client).await.expect_err(text);
    assert!(error.contains(text), "{error}");
}

#[tokio::test]
async fn only_clients_with_a_valid_certificate_connect() {
    let setup = Setup::new();
    let acceptor = TlsAcceptor::new(setup.server()).unwrap();
    request(Some(&acceptor), Some(setup.client())).await.unwrap();
    let anonymous = ConnectorOptions {
        client_cert: None,
        ..setup.client()
    };
    expect(Some(&acceptor), Some(anonymous), "requires a client certificate").await;
    let expired = SystemTime::now() - Duration::from_secs(60);
    setup.write("client", &setup.ca.issue_until("app", &[], expired).unwrap());
    expect(
        Some(&acceptor),
        Some(setup.client()),
        "rejects the client certificate: expired",
    )
    .await;
    let foreign = Authority::new("another CA").unwrap();
    setup.write("client", &foreign.issue("app", &[]).unwrap());
    expect(
        Some(&acceptor),
        Some(setup.client()),
        "not from a CA that the server trusts",
    )
    .await;
}

#[tokio::test]
async fn a_loaded_ca_issues_certificates_that_are_valid_now_and_for_years() {
    let setup = Setup::new();
    let loaded = Authority::from_pem(&setup.ca.pem(), &setup.ca.key_pem()).unwrap();
    let valid_until = SystemTime::now() + Duration::from_hours(10 * 365 * 24);
    setup.write("client", &loaded.issue_until("app", &[], valid_until).unwrap());
    let acceptor = TlsAcceptor::new(setup.server()).unwrap();
    request(Some(&acceptor), Some(setup.client())).await.unwrap();
}

#[tokio::test]
async fn clients_verify_the_server() {
    let setup = Setup::new();
    let acceptor = || TlsAcceptor::new(setup.server()).unwrap();
    setup.write("server", &setup.ca.issue("n1", &["elsewhere"]).unwrap());
    expect(Some(&acceptor()), Some(setup.client()), "only for").await;
    setup.write("server", &setup.ca.issue("n1", &[]).unwrap());
    expect(Some(&acceptor()), Some(setup.client()), "has no names").await;
    let expired = SystemTime::now() - Duration::from_secs(60);
    setup.write(
        "server",
        &setup.ca.issue_until("n1", &["localhost"], expired).unwrap(),
    );
    expect(Some(&acceptor()), Some(setup.client()), "has expired").await;
    setup.write("server", &self_signed(&["localhost"]).unwrap());
    expect(Some(&acceptor()), Some(setup.client()), "not from a trusted CA").await;
    let unverified = ConnectorOptions {
        insecure_skip_verify: true,
        ..setup.client()
    };
    request(Some(&acceptor()), Some(unverified)).await.unwrap();
}

#[tokio::test]
async fn revoked_certificates_are_rejected_by_both_sides() {
    let setup = Setup::new();
    let revoked = setup.ca.issue("app", &["localhost"]).unwrap();
    setup.write("client", &revoked);
    let crl = setup.path("revoked.pem");
    setup.ca.revoke(&[], &crl).unwrap();
    let server = AcceptorOptions {
        crl_file: Some(crl.clone()),
        ..setup.server()
    };
    let acceptor = TlsAcceptor::new(server).unwrap();
    request(Some(&acceptor), Some(setup.client())).await.unwrap();
    setup.ca.revoke(&[&revoked], &crl).unwrap();
    // Regression: another file that was unreadable kept the port from loading the list.
    std::fs::remove_file(setup.path("server-key.pem")).unwrap();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    expect(
        Some(&acceptor),
        Some(setup.client()),
        "rejects the client certificate: revoked",
    )
    .await;

    setup.write("server", &revoked);
    setup.write("client", &setup.ca.issue("app", &[]).unwrap());
    let acceptor = TlsAcceptor::new(setup.server()).unwrap();
    let client = ConnectorOptions {
        crl_file: Some(crl),
        ..setup.client()
    };
    expect(
        Some(&acceptor),
        Some(client),
        "certificate of the server is revoked",
    )
    .await;
}

#[tokio::test]
async fn certificates_need_an_allowed_name() {
    let setup = Setup::new();
    let name = |name: &str| vec![name.to_owned()];
    for (common_names, hostnames, is_allowed) in [
        (name("app"), vec![], true),
        (name("ap"), vec![], false),
        (vec![], name("app.example"), true),
        (vec![], name("app"), false),
        (name("other"), name("app.example"), true),
    ] {
        let allowed_names = AllowedNames {
            common_names,
            hostnames,
        };
        let server = AcceptorOptions {
            allowed_names: allowed_names.clone(),
            ..setup.server()
        };
        let acceptor = TlsAcceptor::new(server).unwrap();
        let result = request(Some(&acceptor), Some(setup.client())).await;
        assert_eq!(result.is_ok(), is_allowed, "{allowed_names:?}: {result:?}");
        if let Err(error) = result {
            assert!(error.contains("its name is not allowed"), "{error}");
        }
    }
    let client = ConnectorOptions {
        allowed_names: AllowedNames {
            common_names: name("n2"),
            hostnames: vec![],
        },
        ..setup.client()
    };
    let acceptor = TlsAcceptor::new(setup.server()).unwrap();
    expect(Some(&acceptor), Some(client), "is not allowed").await;
}

#[tokio::test]
async fn a_side_without_tls_gets_an_error_with_the_cause() {
    let setup = Setup::new();
    let acceptor = TlsAcceptor::new(setup.server()).unwrap();
    expect(Some(&acceptor), None, "the server requires TLS").await;
    expect(None, Some(setup.client()), "the server does not use TLS").await;
    request(None, None).await.unwrap();
}

#[tokio::test]
async fn changed_files_are_used_without_a_restart() {
    let setup = Setup::new();
    let acceptor = TlsAcceptor::new(setup.server()).unwrap();
    let replaced = Authority::new("new CA").unwrap();
    let certificate = replaced.issue("n1", &["localhost"]).unwrap();
    // Until the key is also replaced, the previous files remain in use.
    std::fs::write(setup.path("server.pem"), &certificate.cert).unwrap();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    request(Some(&acceptor), Some(setup.client())).await.unwrap();
    setup.write("server", &certificate);
    tokio::time::sleep(Duration::from_millis(1100)).await;
    expect(Some(&acceptor), Some(setup.client()), "not from a trusted CA").await;
}

/// Regression: a server that read its files between the replacement of certificate and key kept its old CAs.
#[tokio::test]
async fn a_new_ca_is_trusted_while_certificate_and_key_do_not_match() {
    let setup = Setup::new();
    let acceptor = TlsAcceptor::new(setup.server()).unwrap();
    let added = Authority::new("new CA").unwrap();
    let old = std::fs::read_to_string(setup.path("ca.pem")).unwrap();
    std::fs::write(setup.path("ca.pem"), old + &added.pem()).unwrap();
    setup.write("client", &added.issue("app", &[]).unwrap());
    let certificate = added.issue("n1", &["localhost"]).unwrap();
    std::fs::write(setup.path("server.pem"), &certificate.cert).unwrap();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    request(Some(&acceptor), Some(setup.client())).await.unwrap();
}

/// Regression: only the first of several connections used the new files.
#[tokio::test]
async fn connections_that_arrive_together_all_use_the_changed_files() {
    let setup = Setup::new();
    let acceptor = TlsAcceptor::new(setup.server()).unwrap();
    let replaced = Authority::new("test CA").unwrap();
    std::fs::write(setup.path("ca.pem"), replaced.pem()).unwrap();
    setup.write("server", &replaced.issue("n1", &["localhost"]).unwrap());
    setup.write("client", &replaced.issue("app", &[]).unwrap());
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let one = || request(Some(&acceptor), Some(setup.client()));
    let (first, second, third) = tokio::join!(one(), one(), one());
    first.and(second).and(third).unwrap();
}

#[test]
fn invalid_files_are_named() {
    let setup = Setup::new();
    let error = |cert: &str, key: &str| {
        let server = AcceptorOptions {
            cert_file: setup.path(cert),
            key_file: setup.path(key),
            ..setup.server()
        };
        TlsAcceptor::new(server).err().unwrap().to_string()
    };
    let missing = error("missing.pem", "server-key.pem");
    assert!(missing.contains("missing.pem: No such file"), "{missing}");
    let swapped = error("server-key.pem", "server.pem");
    assert!(
        swapped.contains("server-key.pem: contains no certificate"),
        "{swapped}"
    );
    let mixed = error("server.pem", "client-key.pem");
    assert!(mixed.contains("client-key.pem belong to it"), "{mixed}");
    // Without a list, nothing would be revoked.
    std::fs::write(setup.path("revoked.pem"), "").unwrap();
    let empty = AcceptorOptions {
        crl_file: Some(setup.path("revoked.pem")),
        ..setup.server()
    };
    let empty = TlsAcceptor::new(empty).err().unwrap().to_string();
    assert!(empty.contains("revoked.pem: is empty"), "{empty}");
    let client = ConnectorOptions {
        trusted_ca_file: Some(Path::new("/missing").to_owned()),
        ..ConnectorOptions::default()
    };
    assert!(
        TlsConnector::new(client)
            .unwrap_err()
            .to_string()
            .contains("/missing")
    );
}

/// Runs openssl in the directory of `setup`.
pub(crate) fn openssl(setup: &Setup, arguments: &str) {
    let command = std::process::Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(setup.dir.path())
        .output();
    let output = command.unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// One certificate is certificate and CA of both sides, as `openssl req -x509` makes it.
#[tokio::test]
async fn a_certificate_can_be_its_own_ca() {
    let setup = Setup::new();
    let make = "req -x509 -newkey rsa:2048 -nodes -keyout server-key.pem -out server.pem -subj /CN=store \
                -addext subjectAltName=DNS:localhost -days";
    openssl(&setup, &format!("{make} 30"));
    for (from, to) in [
        ("server.pem", "ca.pem"),
        ("server.pem", "client.pem"),
        ("server-key.pem", "client-key.pem"),
    ] {
        std::fs::copy(setup.path(from), setup.path(to)).unwrap();
    }
    let acceptor = TlsAcceptor::new(setup.server()).unwrap();
    request(Some(&acceptor), Some(setup.client())).await.unwrap();
    let month = Duration::from_secs(30 * 24 * 3600);
    let left = acceptor.expiry().await.unwrap().duration_since(SystemTime::now());
    assert!(month - left.unwrap() < Duration::from_secs(60));
    // It is trusted only for its own name.
    openssl(&setup, &format!("{make} 30").replace("localhost", "elsewhere"));
    std::fs::copy(setup.path("server.pem"), setup.path("ca.pem")).unwrap();
    let client = ConnectorOptions {
        client_cert: None,
        ..setup.client()
    };
    let server = AcceptorOptions {
        trusted_ca_file: None,
        ..setup.server()
    };
    let other = TlsAcceptor::new(server).unwrap();
    expect(Some(&other), Some(client), "only for").await;
    // A client that does not trust this certificate rejects it.
    std::fs::write(setup.path("ca.pem"), setup.ca.pem()).unwrap();
    expect(Some(&acceptor), Some(setup.client()), "not from a trusted CA").await;
}

#[test]
fn errors_for_unsupported_certificates_name_the_fix() {
    let setup = Setup::new();
    openssl(
        &setup,
        "req -newkey rsa:2048 -nodes -keyout server-key.pem -out request.pem -subj /CN=store",
    );
    openssl(
        &setup,
        "x509 -req -in request.pem -signkey server-key.pem -out server.pem",
    );
    let error = TlsAcceptor::new(setup.server()).err().unwrap().to_string();
    assert!(
        error.contains("server.pem: the certificate has version 1") && error.contains("-extfile"),
        "{error}"
    );
    setup.write("server", &setup.ca.issue("n1", &["localhost"]).unwrap());
    openssl(
        &setup,
        "pkey -in server-key.pem -aes256 -passout pass:secret -out encrypted.pem",
    );
    let encrypted = AcceptorOptions {
        key_file: setup.path("encrypted.pem"),
        ..setup.server()
    };
    let error = TlsAcceptor::new(encrypted).err().unwrap().to_string();
    assert!(error.contains("openssl pkey -in"), "{error}");
}

/// Regression: a connection used the CAs and revocations of the time at which it was opened.
#[tokio::test]
async fn a_late_handshake_is_verified_with_the_current_files() {
    let setup = Setup::new();
    let acceptor = TlsAcceptor::new(setup.server()).unwrap();
    let connector = TlsConnector::new(ConnectorOptions {
        insecure_skip_verify: true,
        ..setup.client()
    })
    .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (served, _) = listener.accept().await.unwrap();
    let (accepted, _) = tokio::join!(async { acceptor.accept(served).await.map(drop) }, async {
        std::fs::write(setup.path("ca.pem"), Authority::new("new CA").unwrap().pem()).unwrap();
        tokio::time::sleep(Duration::from_millis(1100)).await;
        connector.connect(stream, "localhost").await
    });
    accepted.unwrap_err();
}
