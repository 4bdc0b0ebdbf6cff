//! Facts about the machine and the tested version.

use std::time::Duration;

use nezha_client::{Client, ClientOptions};
use tokio::runtime::Handle;

use crate::cluster::tls;

/// Kernel, architecture, processors and memory of this machine.
pub fn facts() -> Vec<(String, String)> {
    let name = rustix::system::uname();
    let kernel = format!(
        "{} {}",
        name.sysname().to_string_lossy(),
        name.release().to_string_lossy()
    );
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    vec![
        ("kernel".to_owned(), kernel),
        (
            "machine".to_owned(),
            name.machine().to_string_lossy().into_owned(),
        ),
        ("processors".to_owned(), cores.to_string()),
        ("memory".to_owned(), memory()),
    ]
}

fn memory() -> String {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    total.map_or_else(|| "unknown".to_owned(), |total| total.trim().to_owned())
}

/// Version and feature level that the member at `endpoint` reports.
pub fn version_of(runtime: &Handle, endpoint: &str) -> String {
    let asked = async {
        let options = ClientOptions {
            timeout: Duration::from_secs(2),
            sync_interval: None,
            dialer: tls::dialer(),
            ..ClientOptions::default()
        };
        let client = Client::connect([endpoint], options)?;
        client.status(endpoint).await
    };
    match runtime.block_on(asked) {
        Ok((_, status)) => format!(
            "kvd {}, feature level {} of {}",
            status.version, status.feature_level, status.feature_level_max
        ),
        Err(_) => "kvd, unknown version".to_owned(),
    }
}
