//! Separates prose from code, and finds the parts of prose that are in backticks.

use std::sync::LazyLock;

use regex::{Match, Regex};

/// Stale references, each with its byte offset in the prose.
pub type Stale = Vec<(usize, String)>;

/// Compiles a pattern with ASCII classes: the workspace builds regex without Unicode tables.
pub fn pattern(text: &str) -> Regex {
    let text = text
        .replace(r"\w", "[0-9A-Za-z_]")
        .replace(r"\d", "[0-9]")
        .replace(r"\s", r"[ \t\n]");
    Regex::new(&text.replace(r"\b", r"(?-u:\b)")).unwrap()
}

// Group 1 is a comment. The other alternatives skip literals, which may contain comment markers.
static SLASHES: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r###"(?s)(//[^\n]*|/\*.*?\*/)|\bb?r(?:##".*?"##|#".*?"#|".*?")|"(?:\\.|[^"\\])*"|'\\?.'"###)
});
static HASHES: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r#"(?m)((?:^|[ \t])#.*|^ *"""(?s:.*?)""")|"""(?s:.*?)"""|"(?:\\.|[^"\\\n])*"|'[^'\n]*'"#)
});
static BACKTICKS: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?s)```(.*?)```|`([^`\n]+\n?[^`\n]*)`"));

/// Returns the prose of a file, with the original line numbers, and its code. Data files have neither.
pub fn split(file: &str, text: &str) -> (String, String) {
    let syntax = match file.rsplit(['.', '/']).next().unwrap() {
        "md" => return (text.into(), String::new()),
        "rs" | "proto" | "go" => &SLASHES,
        "py" | "sh" | "toml" | "yml" | "yaml" | "Makefile" | "Dockerfile" => &HASHES,
        _ if text.starts_with("#!") => &HASHES,
        _ => return Default::default(),
    };
    let (mut prose, mut code, mut end) = (String::new(), String::new(), 0);
    for comment in syntax.captures_iter(text).filter_map(|found| found.get(1)) {
        let before = &text[end..comment.start()];
        code += before;
        prose.extend(before.matches('\n'));
        prose += comment.as_str().trim_start().trim_start_matches(['/', '!', '#']);
        end = comment.end();
    }
    (prose, code + &text[end..])
}

/// Returns the contents of the fenced code blocks.
pub fn blocks(prose: &str) -> impl Iterator<Item = Match<'_>> {
    BACKTICKS.captures_iter(prose).filter_map(|found| found.get(1))
}

/// Returns the texts in single backticks.
pub fn spans(prose: &str) -> impl Iterator<Item = Match<'_>> {
    BACKTICKS.captures_iter(prose).filter_map(|found| found.get(2))
}
