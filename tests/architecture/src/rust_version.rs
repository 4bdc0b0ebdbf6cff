//! Goal: everything that names the minimum version of Rust agrees with `rust-version` in Cargo.toml.

use crate::graph::metadata;

#[test]
fn the_minimum_version_of_rust_is_the_same_everywhere() {
    let metadata = metadata();
    let package = metadata.packages.iter().find(|package| package.name == "nezha");
    let version = package.unwrap().rust_version.as_ref().unwrap();
    let version = format!("{}.{}", version.major, version.minor);
    for (file, text) in [
        ("docs/using/quickstart.md", format!("Rust {version} or newer")),
        ("README.md", format!("Rust {version} or newer")),
        ("deploy/setup/deps.sh", format!("Rust {version} or newer")),
        (".github/make.sh", format!("rust:{version}-")),
        ("deploy/Dockerfile", format!("rust:{version}-")),
    ] {
        let path = metadata.workspace_root.join(file);
        let content = std::fs::read_to_string(path).unwrap();
        assert!(content.contains(&text), "{file} does not contain {text:?}");
    }
}
