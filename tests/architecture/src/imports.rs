//! Goal: `src/`, `cli/` and `jepsen/` have no import cycles. Inside a subfolder, only the halves of one type
//! may import each other.
//!
//! Method: each folder has a graph whose nodes are its files and subfolders. A node that defines a type and
//! the nodes with inherent `impl` blocks of it are the *halves* of that type. They count as one node, except
//! directly in `src/kvd/` and `src/server/`, whose folders are layers.

use std::collections::{BTreeMap, BTreeSet};

use crate::graph::Graph;
use crate::modules::Modules;
use crate::tree::{self, Tree};

#[derive(Default)]
struct Folder {
    /// Imported items, by importing node, imported node, and the two files.
    imports: BTreeMap<(String, String, String), BTreeSet<String>>,
    /// Links the halves of each type in both directions.
    halves: Graph,
}

impl Folder {
    /// Returns the name of the node after all halves are merged.
    fn merged(&self, node: &str) -> String {
        let halves = self.halves.links.keys().map(String::as_str);
        let halves: Vec<_> = halves
            .filter(|half| self.halves.path(node, half).is_some())
            .collect();
        if halves.is_empty() {
            node.into()
        } else {
            halves.join("+")
        }
    }

    /// Returns one message for each strongly connected component, with all its edges.
    fn cycles(&self, name: &str) -> Vec<String> {
        let mut graph = Graph::default();
        let mut edges: BTreeMap<_, String> = BTreeMap::new();
        for ((from, to, files), items) in &self.imports {
            let (from, to) = (self.merged(from), self.merged(to));
            if from != to {
                graph.link(&from, &to);
                let items = Vec::from_iter(items.iter().cloned()).join(", ");
                *edges.entry((from, to)).or_default() += &format!("    {files}: {items}\n");
            }
        }
        let in_cycle = |a: &str, b: &str| graph.path(a, b).is_some() && graph.path(b, a).is_some();
        let mut cycles = BTreeMap::new();
        for ((from, to), imports) in edges.iter().filter(|((from, to), _)| in_cycle(from, to)) {
            let component = graph.links.keys().find(|node| in_cycle(from, node));
            let message = cycles
                .entry(component)
                .or_insert_with(|| format!("import cycle in {name}\n"));
            *message += &format!("  {from} -> {to}\n{imports}");
        }
        cycles.into_values().collect()
    }
}

/// Returns the folders that contain a file, followed by its name. A file with the name of a folder belongs to
/// that folder.
fn location(tree: &Tree, file: &str) -> Vec<String> {
    let mut parts: Vec<String> = file.split_inclusive('/').map(String::from).collect();
    let folder = file.replace(".rs", "/");
    if tree
        .range(folder.clone()..)
        .next()
        .is_some_and(|(path, _)| path.starts_with(&folder))
    {
        let last = parts.len() - 1;
        parts.insert(last, parts[last].replace(".rs", "/"));
    }
    parts
}

/// Returns the deepest folder that contains two different files, and their nodes in it.
fn nodes(tree: &Tree, from: &str, to: &str) -> Option<(String, String, String)> {
    let (from, to) = (location(tree, from), location(tree, to));
    let depth = from.iter().zip(&to).position(|(a, b)| a != b)?;
    Some((from[..depth].concat(), from[depth].clone(), to[depth].clone()))
}

fn cycles(tree: &Tree, root: &str) -> Vec<String> {
    let modules = Modules::parse(tree, root);
    let mut folders: BTreeMap<String, Folder> = BTreeMap::new();
    for (name, module) in &modules.0 {
        for path in &module.used {
            if let Some((file, item)) = modules.definition(name, path)
                && let Some((folder, from, to)) = nodes(tree, &module.file, file)
            {
                let is_half = !["src/", "src/kvd/", "src/server/"].contains(&&*folder)
                    && module.implemented.contains(path);
                let folder = folders.entry(folder).or_default();
                if is_half {
                    folder.halves.link(&from, &to);
                    folder.halves.link(&to, &from);
                }
                let files = format!("{} imports from {file}", module.file);
                folder.imports.entry((from, to, files)).or_default().insert(item);
            }
        }
    }
    folders
        .iter()
        .flat_map(|(name, folder)| folder.cycles(name))
        .collect()
}

#[test]
fn the_crates_have_no_import_cycles() {
    let tree = tree::repository();
    let roots = tree.keys().filter_map(|file| {
        let root = file.strip_suffix("lib.rs").or(file.strip_suffix("main.rs"))?;
        ["src/", "cli/src/", "jepsen/"]
            .iter()
            .any(|top| root.starts_with(top) && !root.contains("/tests/"))
            .then_some(root)
    });
    let found = Vec::from_iter(
        BTreeSet::from_iter(roots)
            .into_iter()
            .flat_map(|root| cycles(&tree, root)),
    );
    assert!(found.is_empty(), "{} cycles:\n{}", found.len(), found.join("\n"));
}

/// Appends code to the files of a tree without cycles, and returns the cycles.
fn planted(additions: &[(&str, &str)]) -> Vec<String> {
    let mut tree = tree::of(&[
        ("src/lib.rs", "mod a; mod b; pub use a::X as Alias;"),
        (
            "src/a/mod.rs",
            "mod x; mod y; mod z; pub use x::{X, x}; pub use y::*; struct A;",
        ),
        ("src/a/x.rs", "use super::Y; use crate::b::B; struct X; fn x() {}"),
        ("src/a/y.rs", "struct Y(super::z::Z);"),
        ("src/a/z.rs", "struct Z(super::A);"),
        ("src/b.rs", "mod c; struct B(c::C);"),
        ("src/b/c.rs", "struct C;"),
    ]);
    for &(file, code) in additions {
        *tree.entry(file.into()).or_default() += code;
    }
    cycles(&tree, "src/")
}

#[test]
fn each_kind_of_import_closes_a_cycle_between_folders() {
    let expected = "import cycle in src/
  a/ -> b/
    src/a/x.rs imports from src/b.rs: B
  b/ -> a/
    src/b/c.rs imports from src/a/x.rs: X
";
    for code in [
        "use crate::a::X;",
        "use crate::Alias;",
        "use crate::a::{self}; fn f(_: a::X) {}",
        "use crate::a::*; fn f(_: X) {}",
        "fn f() { super::super::a::X::new(); }",
        "fn f() { vec![(crate::a::X, 1)]; }",
        "#[cfg(any(test, debug_assertions))] use crate::a::X;",
        "impl crate::a::X {}",
    ] {
        assert_eq!(planted(&[("src/b/c.rs", code)]), [expected], "{code}");
    }
}

#[test]
fn tests_comments_and_re_exports_are_no_imports() {
    for code in [
        "pub(crate) use crate::a::X;",
        "/// [`crate::a::X`]\nfn f() {}",
        "#[cfg(test)] use crate::a::X;",
        "#[cfg(all(test, unix))] mod c_test;",
        "impl C { #[cfg(test)] fn f(_: crate::a::X) {} }",
    ] {
        assert!(planted(&[("src/b/c.rs", code)]).is_empty(), "{code}");
    }
}

#[test]
fn a_re_export_counts_if_the_file_uses_it() {
    assert_eq!(planted(&[("src/a/mod.rs", "fn f() { x() }")]).len(), 1);
    assert_eq!(planted(&[("src/a/mod.rs", "fn f(x: u8) -> u8 { x }")]).len(), 0);
}

#[test]
fn only_halves_of_a_type_may_import_each_other() {
    assert_eq!(planted(&[("src/a/y.rs", "impl super::X {}")]).len(), 0);
    assert_eq!(planted(&[("src/a/y.rs", "impl Drop for super::X {}")]).len(), 1);
    assert!(planted(&[("src/a/z.rs", "impl super::X {}")])[0].contains("x.rs+z.rs -> y.rs"));
}

#[test]
fn all_cycles_are_reported() {
    let found = planted(&[("src/a/z.rs", "use super::X;"), ("src/b/c.rs", "use super::B;")]);
    assert_eq!(found[0].matches(" -> ").count(), 3);
    assert!(found[1].starts_with("import cycle in src/b/\n  b.rs -> c.rs"));
}
