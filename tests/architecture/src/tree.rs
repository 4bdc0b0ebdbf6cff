//! The files of a repository, in memory.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// The text of each file, by its path from the root of the repository.
pub type Tree = BTreeMap<String, String>;

/// Reads the repository that contains the current directory, without the files that git ignores.
pub fn repository() -> Tree {
    let root = git(&["rev-parse", "--show-toplevel"]);
    let root = root.trim_end();
    git(&[
        "-C",
        root,
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ])
    .split_terminator('\0')
    .filter_map(|name| {
        // git lists a deleted file until the deletion is staged.
        let bytes = std::fs::read(Path::new(root).join(name)).ok()?;
        Some((name.to_owned(), String::from_utf8(bytes).unwrap_or_default()))
    })
    .collect()
}

/// Builds a tree from paths and texts. A later file replaces an earlier one with the same path.
pub fn of(files: &[(&str, &str)]) -> Tree {
    files
        .iter()
        .map(|&(path, text)| (path.into(), text.into()))
        .collect()
}

fn git(args: &[&str]) -> String {
    let output = Command::new("git").args(args).output().expect("git is installed");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("file names are UTF-8")
}
