//! The files of a repository, in memory.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The text of each file, by its path from the root of the repository. A binary file has an empty text.
pub type Tree = BTreeMap<String, String>;

/// The root of the repository.
pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The hidden folders of the project. All others belong to git, editors or linters.
const HIDDEN_FOLDERS: [&str; 4] = [".cargo", ".ci", ".config", ".github"];
const BUILD_OUTPUT: [&str; 2] = ["target", "__pycache__"];

/// Reads the repository without asking git, so that the tests also run in an unpacked archive.
pub fn repository() -> Tree {
    let mut tree = Tree::new();
    add_folder(&mut tree, "");
    tree
}

/// Builds a tree from paths and texts. A later file replaces an earlier one with the same path.
pub fn of(files: &[(&str, &str)]) -> Tree {
    files
        .iter()
        .map(|&(path, text)| (path.into(), text.into()))
        .collect()
}

/// Adds the files below `folder`, which is empty or ends with a slash.
fn add_folder(tree: &mut Tree, folder: &str) {
    for entry in fs::read_dir(Path::new(ROOT).join(folder)).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().expect("file names are UTF-8");
        if !entry.file_type().unwrap().is_dir() {
            let text = fs::read_to_string(entry.path()).unwrap_or_default();
            tree.insert(format!("{folder}{name}"), text);
        } else if is_source_folder(&name) {
            add_folder(tree, &format!("{folder}{name}/"));
        }
    }
}

fn is_source_folder(name: &str) -> bool {
    if name.starts_with('.') {
        HIDDEN_FOLDERS.contains(&name)
    } else {
        !BUILD_OUTPUT.contains(&name)
    }
}
