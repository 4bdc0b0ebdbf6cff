//! Version of a build.

/// Returns the version of a build: `override_version` if set, else `package`. The override may only add build
/// metadata to the version of the package, such as `0.1.0+debian.3`; otherwise the build fails.
///
/// Use: `of_build(env!("CARGO_PKG_VERSION"), option_env!("NEZHA_VERSION"))`, only in binaries: a new version
/// then recompiles one file and not the node.
pub const fn of_build(package: &'static str, override_version: Option<&'static str>) -> &'static str {
    let Some(version) = override_version else {
        return package;
    };
    if version.is_empty() {
        return package;
    }
    let (wanted, found) = (package.as_bytes(), version.as_bytes());
    assert!(
        found.len() >= wanted.len(),
        "NEZHA_VERSION must start with the version of the package"
    );
    let mut at = 0;
    while at < wanted.len() {
        assert!(
            wanted[at] == found[at],
            "NEZHA_VERSION must start with the version of the package"
        );
        at += 1;
    }
    assert!(
        found.len() == wanted.len() || (found[at] == b'+' && found.len() > wanted.len() + 1),
        "NEZHA_VERSION must append build metadata after a plus sign"
    );
    version
}

#[cfg(test)]
mod tests {
    use super::of_build;

    #[test]
    fn a_build_adds_to_the_version() {
        assert_eq!(of_build("0.1.0", None), "0.1.0");
        assert_eq!(of_build("0.1.0", Some("")), "0.1.0");
        assert_eq!(of_build("0.1.0", Some("0.1.0")), "0.1.0");
        assert_eq!(of_build("0.1.0", Some("0.1.0+debian.3")), "0.1.0+debian.3");
    }

    #[test]
    fn a_build_never_changes_the_version() {
        for wrong in [
            "0.1",
            "0.1.1",
            "1.0.1.0",
            "0.1.01",
            "0.1.0-rc1",
            "0.1.0+",
            "debian.3",
        ] {
            let named = std::panic::catch_unwind(|| of_build("0.1.0", Some(wrong)));
            assert!(named.is_err(), "{wrong}");
        }
    }
}
