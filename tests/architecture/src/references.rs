//! Goal: documents and comments contain no paths, names and versions that do not exist any more.
//!
//! Method: each file is split into *prose* (documents and comments) and code. The references in the prose are
//! compared with the list of files and with the code. `allowed_references.txt` lists the exceptions.

mod names;
mod paths;
#[cfg(test)]
mod tests;
mod text;
mod versions;

use std::collections::BTreeSet;

use crate::tree::{self, Tree};

const ALLOW_LIST: &str = "tests/architecture/allowed_references.txt";

/// Returns a message for each stale reference, and for each unused entry of the allow-list.
fn violations(tree: &Tree, allow_list: &str) -> Vec<String> {
    let (mut prose, mut code) = (Tree::new(), Tree::new());
    // The planted names must not count as code.
    for (file, content) in tree
        .iter()
        .filter(|(file, _)| !file.ends_with("/references/tests.rs"))
    {
        let parts = text::split(file, content);
        prose.insert(file.clone(), parts.0);
        code.insert(file.clone(), parts.1);
    }
    let paths = paths::Paths::of(tree);
    let names = names::Names::of(&code);
    let versions = versions::Versions::of(tree);
    let entries = allow_list.lines().filter(|line| !line.starts_with('#'));
    let allowed: BTreeSet<_> = entries.flat_map(str::split_whitespace).collect();
    let mut unused = allowed.clone();
    let mut found = BTreeSet::new();
    for (file, prose) in &prose {
        for (kind, stale) in [
            ("path", paths.stale(file, prose)),
            ("name", names.stale(prose)),
            ("version", versions.stale(prose)),
        ] {
            for (offset, reference) in stale {
                let entry = reference.replace(' ', "_");
                let entries = [format!("{file}:{kind}s"), format!("{file}:{entry}"), entry];
                if let Some(entry) = entries.iter().find(|entry| allowed.contains(entry.as_str())) {
                    unused.remove(entry.as_str());
                } else {
                    found.insert((file, prose[..offset].split('\n').count(), kind, reference));
                }
            }
        }
    }
    let found = found
        .iter()
        .map(|(file, line, kind, reference)| format!("{file}:{line}: stale {kind} {reference}"));
    found
        .chain(
            unused
                .iter()
                .map(|entry| format!("unused entry of the allow-list: {entry}")),
        )
        .collect()
}

#[test]
#[ignore = "slow"]
fn documents_and_comments_have_no_stale_references() {
    let tree = tree::repository();
    let found = violations(&tree, &tree[ALLOW_LIST]);
    assert!(
        found.is_empty(),
        "correct these references, or edit {ALLOW_LIST}:\n{}",
        found.join("\n")
    );
}
