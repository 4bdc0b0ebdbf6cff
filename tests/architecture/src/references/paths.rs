//! Checks paths, links, anchors, and the tree of folders in ARCHITECTURE.md.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use regex::Regex;

use super::text::{self, Stale, pattern};
use crate::tree::Tree;

const EXTENSIONS: &str = "rs md proto py sh toml yml yaml go json jsonl html css svg hex txt tsv";

/// Includes the characters of URLs and placeholders, so that their parts do not count as paths.
static WORD: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?:://[^\s]*|[\w./*<>{}$~-])+"));
static RELATIVE: LazyLock<Regex> = LazyLock::new(|| pattern(r"^(?:\.+[\w-]*/|[A-Za-z_])[\w./-]*$"));
static LINK: LazyLock<Regex> = LazyLock::new(|| pattern(r"\]\(([^\s:)]+)\)"));
static TREE_ROW: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?m)^( {0,8})([\w./-]+)"));

pub struct Paths<'a> {
    tree: &'a Tree,
    /// Files and folders, from the root and without a final slash.
    full: BTreeSet<String>,
    suffixes: BTreeSet<String>,
}

impl<'a> Paths<'a> {
    pub fn of(tree: &'a Tree) -> Self {
        let (mut full, mut suffixes) = (BTreeSet::new(), BTreeSet::new());
        for file in tree.keys() {
            let parts: Vec<_> = file.split('/').collect();
            for end in 1..=parts.len() {
                full.insert(parts[..end].join("/"));
                suffixes.extend((0..end).map(|start| parts[start..end].join("/")));
            }
        }
        Paths { tree, full, suffixes }
    }

    pub fn stale(&self, file: &str, prose: &str) -> Stale {
        let mut stale = Stale::new();
        for word in WORD.find_iter(prose) {
            let path = word.as_str().trim_end_matches('.').trim_start_matches("./");
            if self.is_path(path, prose[..word.start()].ends_with('`'))
                && !self.suffixes.contains(path.trim_end_matches('/'))
                && !self.full.contains(&relative_to(file, path))
            {
                stale.push((word.start(), path.into()));
            }
        }
        if file.ends_with(".md") {
            let links = LINK.captures_iter(prose).filter_map(|link| link.get(1));
            let broken = links.filter(|link| !self.has_target(file, link.as_str()));
            stale.extend(broken.map(|link| (link.start(), link.as_str().into())));
        }
        if file == "ARCHITECTURE.md" {
            stale.extend(self.stale_tree_rows(prose));
        }
        stale
    }

    /// Returns true if a word looks like a path in the repository. Build output does not count.
    fn is_path(&self, word: &str, is_quoted: bool) -> bool {
        let is_file = word
            .rsplit_once('.')
            .is_some_and(|(_, end)| EXTENSIONS.split(' ').any(|known| known == end));
        let is_folder = word.split_once('/').is_some_and(|(first, _)| {
            word.ends_with('/') || self.full.contains(first) || is_quoted && self.suffixes.contains(first)
        });
        (is_file || is_folder) && RELATIVE.is_match(word) && !word.starts_with("target/")
    }

    fn has_target(&self, file: &str, link: &str) -> bool {
        let Some((path, anchor)) = link.split_once('#') else {
            return self.full.contains(&relative_to(file, link));
        };
        let target = if path.is_empty() {
            file.into()
        } else {
            relative_to(file, path)
        };
        self.tree
            .get(&target)
            .is_some_and(|text| anchors(text).any(|known| known == anchor))
    }

    /// Checks that each row is in the folder under which it is indented. The tree may omit the `src/` of a
    /// crate.
    fn stale_tree_rows(&self, prose: &str) -> Stale {
        let block = text::blocks(prose).find(|block| block.as_str().contains("\nsrc/ "));
        let block = block.expect("ARCHITECTURE.md has a code block with a row for src/");
        let (mut stale, mut parents) = (Stale::new(), Vec::new());
        for row in TREE_ROW.captures_iter(block.as_str()) {
            let name = row.get(2).unwrap();
            parents.truncate(row[1].len() / 2);
            parents.push(name.as_str().trim_end_matches('/'));
            let path = parents.join("/");
            if !self.full.contains(&path) && !self.full.contains(&path.replacen('/', "/src/", 1)) {
                stale.push((block.start() + name.start(), path));
            }
        }
        stale
    }
}

/// Resolves a path that starts in the folder of `file`.
fn relative_to(file: &str, path: &str) -> String {
    let mut parts: Vec<_> = file.split('/').collect();
    parts.pop();
    for part in path.split('/').filter(|part| !["", "."].contains(part)) {
        if part != ".." || parts.pop().is_none() {
            parts.push(part);
        }
    }
    parts.join("/")
}

/// Returns the anchors of the headings, as GitHub derives them.
fn anchors(document: &str) -> impl Iterator<Item = String> {
    let outside_blocks = document.split("```").step_by(2).flat_map(str::lines);
    outside_blocks.filter(|line| line.starts_with('#')).map(|line| {
        let title = line
            .trim_start_matches('#')
            .trim()
            .to_lowercase()
            .replace(' ', "-");
        title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    })
}
