//! Goal: everything that names the minimum version of Rust agrees with `rust-version` in Cargo.toml.

use std::path::Path;

use crate::tree::ROOT;

#[test]
fn the_minimum_version_of_rust_is_the_same_everywhere() {
    let version = env!("CARGO_PKG_RUST_VERSION");
    for (file, text) in [
        ("docs/using/quickstart.md", format!("Rust {version} or newer")),
        ("README.md", format!("Rust {version} or newer")),
        ("deploy/setup/deps.sh", format!("Rust {version} or newer")),
        (".github/make.sh", format!("rust:{version}-")),
        (
            ".github/workflows/release.yml",
            format!("rustup default {version}"),
        ),
        ("deploy/Dockerfile", format!("rust:{version}-")),
    ] {
        let path = Path::new(ROOT).join(file);
        let content = std::fs::read_to_string(path).unwrap();
        assert!(content.contains(&text), "{file} does not contain {text:?}");
    }
}
