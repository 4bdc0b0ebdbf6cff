//! TLS of all clusters and clients of this process.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::sync::OnceLock;

use anyhow::{Context, Result};
use nezha_client::Dialer;
use nezha_transport::ClusterCertificates;
use parking_lot::Mutex;

static CERTIFICATES: OnceLock<ClusterCertificates> = OnceLock::new();
/// The results of [`node_options`] by name and host. Clusters in different network namespaces have the same
/// addresses, and must not replace each other's files.
static NODE_OPTIONS: Mutex<BTreeMap<(String, String), Vec<String>>> = Mutex::new(BTreeMap::new());

/// Enables TLS, with new certificates in `dir`. Call it before the first cluster is created.
pub fn enable(dir: &Path) -> Result<()> {
    let certificates = ClusterCertificates::create(dir)
        .with_context(|| format!("cannot create certificates in {}", dir.display()))?;
    CERTIFICATES
        .set(certificates)
        .ok()
        .context("TLS is already enabled")
}

/// Returns the certificates; `None` without TLS.
pub fn certificates() -> Option<&'static ClusterCertificates> {
    CERTIFICATES.get()
}

/// Returns the options of kvd for the member `name` at `host`; none without TLS.
pub fn node_options(name: &str, host: &str) -> Result<Vec<String>> {
    let Some(certificates) = certificates() else {
        return Ok(Vec::new());
    };
    let options = match NODE_OPTIONS.lock().entry((name.to_owned(), host.to_owned())) {
        Entry::Occupied(issued) => issued.get().clone(),
        Entry::Vacant(missing) => missing.insert(certificates.node_options(name, host)?).clone(),
    };
    Ok(options)
}

/// Returns the environment variables with which kvctl connects.
pub fn kvctl_env() -> Vec<(String, String)> {
    let files = certificates()
        .into_iter()
        .flat_map(ClusterCertificates::client_environment);
    files
        .map(|(name, file)| (name.to_owned(), file.display().to_string()))
        .collect()
}

/// Returns the dialer of clients. For clusters that this process has not started, the environment variables
/// of kvctl enable TLS.
pub fn dialer() -> Dialer {
    let dialer = match certificates() {
        Some(certificates) => Dialer::with_tls_options(certificates.client_options()),
        None => Dialer::from_env(),
    };
    // Without its certificates, each connection fails with an error that names them.
    dialer.unwrap_or_default()
}
