//! Goal: the words that are wrong in every sentence of this project do not come back, neither in code nor in
//! documents.
//! Method: every text file of the repository is searched; a planted sentence is found first.

use crate::tree;

/// Words that are never right here, in lower case, and what to write.
const WORDS: [(&str, &str); 6] = [
    ("whoever", "name the component"),
    ("somebody", "name the component"),
    ("anew", "again"),
    ("damage", "corruption"),
    ("damaged", "corrupt"),
    ("the lead", "leadership"),
];
const EXTENSIONS: [&str; 9] = ["rs", "md", "py", "sh", "proto", "toml", "yaml", "html", "css"];

/// Lines of `text` with one of the words.
fn found(text: &str) -> Vec<String> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut found = Vec::new();
    for (at, line) in text.lines().enumerate() {
        let lower = line.to_lowercase();
        for (word, instead) in WORDS {
            let is_there = lower.match_indices(word).any(|(start, _)| {
                let (before, after) = (&lower[..start], &lower[start + word.len()..]);
                !before.ends_with(is_word) && !after.starts_with(is_word)
            });
            if is_there {
                found.push(format!("{}: \"{word}\": {instead}: {}", at + 1, line.trim()));
            }
        }
    }
    found
}

#[test]
fn no_word_is_used_that_is_never_right() {
    let planted = "// Whoever leads.\nlet damages = 1; // the leader\nAnew: the lead, undamaged.";
    let places: Vec<String> = found(planted).iter().map(|line| line[..4].to_owned()).collect();
    assert_eq!(places, ["1: \"", "3: \"", "3: \""], "{:?}", found(planted));
    let mut files = tree::repository();
    files.retain(|name, _| EXTENSIONS.contains(&name.rsplit('.').next().unwrap()));
    // They name the words themselves.
    files.remove("tests/architecture/src/words.rs");
    files.remove("CHANGELOG.md");
    assert!(files.len() > 300, "only {} files", files.len());
    let mut all = Vec::new();
    for (name, text) in files {
        all.extend(found(&text).iter().map(|line| format!("{name}:{line}")));
    }
    assert!(all.is_empty(), "{} lines:\n{}", all.len(), all.join("\n"));
}
