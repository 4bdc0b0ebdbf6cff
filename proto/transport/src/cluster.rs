//! Certificates of a cluster that runs only for a while: `kvd local --tls` and tests.

use std::io;
use std::path::{Path, PathBuf};

use crate::{Authority, ConnectorOptions, TlsError};

/// A CA, with a certificate for clients, in a directory.
pub struct ClusterCertificates {
    ca: Authority,
    dir: PathBuf,
}

impl ClusterCertificates {
    /// Creates `dir` with the files `ca.pem`, `client.pem` and `client-key.pem`. Replaces existing files.
    pub fn create(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let ca = Authority::new("CA of a test cluster")?;
        std::fs::write(dir.join("ca.pem"), ca.pem())?;
        ca.issue("client", &[])?.write(dir, "client")?;
        let dir = dir.to_owned();
        Ok(Self { ca, dir })
    }

    /// The CA.
    pub fn ca(&self) -> &Authority {
        &self.ca
    }

    /// Issues a certificate for the node `name` at `host`, and returns the options of kvd. With them, both
    /// ports accept only connections with a certificate of this CA.
    pub fn node_options(&self, name: &str, host: &str) -> Result<Vec<String>, TlsError> {
        let file = format!("{name}-{host}");
        let (cert, key) = self
            .ca
            .issue(name, &[host, "localhost"])?
            .write(&self.dir, &file)?;
        let ca = self.dir.join("ca.pem");
        let files = [("cert-file", &cert), ("key-file", &key), ("trusted-ca-file", &ca)];
        let options = ["", "peer-"]
            .into_iter()
            .flat_map(|port| files.map(|(option, file)| format!("--{port}{option}={}", file.display())));
        Ok(options.collect())
    }

    /// Returns the options of clients.
    pub fn client_options(&self) -> ConnectorOptions {
        ConnectorOptions {
            trusted_ca_file: Some(self.dir.join("ca.pem")),
            client_cert: Some((self.dir.join("client.pem"), self.dir.join("client-key.pem"))),
            ..ConnectorOptions::default()
        }
    }

    /// Returns the environment variables with which kvctl connects.
    pub fn client_environment(&self) -> [(&'static str, PathBuf); 3] {
        [
            ("KVCTL_CACERT", self.dir.join("ca.pem")),
            ("KVCTL_CERT", self.dir.join("client.pem")),
            ("KVCTL_KEY", self.dir.join("client-key.pem")),
        ]
    }
}
