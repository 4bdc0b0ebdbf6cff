//! Shortens text and values to fit a terminal. Output to pipes and files is never shortened.

use std::io::{self, IsTerminal};
use std::sync::LazyLock;

use console::{Term, measure_text_width};
use nezha_status::format_bytes;

use crate::encoding::{as_text, escape};

/// A narrower terminal is treated as if it had this width.
pub const WIDTH_MIN: usize = 20;
/// Indent for the continuation lines of wrapped text.
const INDENT: &str = "  ";

/// How much of a value a terminal shows when it is printed alone or in JSON.
const TEXT_BYTES_MAX: usize = 64 << 10;
const BINARY_BYTES_MAX: usize = 1 << 10;
/// How much of a value a terminal shows in a row.
const ROW_TEXT_BYTES_MAX: usize = 200;
const ROW_BINARY_BYTES_MAX: usize = 32;

static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// Returns the columns of stdout; `None` unless it is a terminal of a known size.
pub fn width() -> Option<usize> {
    let (_, columns) = IS_TERMINAL.then(Term::stdout)?.size_checked()?;
    Some(usize::from(columns).max(WIDTH_MIN))
}

/// Whether `value` is too long to print, because stdout is a terminal.
pub fn is_too_long(value: &[u8]) -> bool {
    *IS_TERMINAL && value.len() > as_text(value).map_or(BINARY_BYTES_MAX, |_| TEXT_BYTES_MAX)
}

/// Formats a value on one line. On a terminal, a large value is cut down to its start and its size.
pub fn format_value(value: &[u8]) -> String {
    if *IS_TERMINAL {
        let shown = match as_text(value) {
            Some(text) => text.floor_char_boundary(ROW_TEXT_BYTES_MAX),
            None => ROW_BINARY_BYTES_MAX,
        };
        if shown < value.len() {
            let start = escape(&value[..shown]);
            return format!("{start}... ({})", format_bytes(value.len() as u64));
        }
    }
    escape(value)
}

/// Breaks a line that is wider than the terminal, if possible at spaces.
pub fn wrap(line: &str) -> String {
    width().map_or_else(|| line.to_owned(), |width| wrap_at(line, width))
}

fn wrap_at(line: &str, width: usize) -> String {
    let mut text = String::new();
    let mut column = 0;
    for word in line.split_inclusive(' ') {
        let is_too_wide = INDENT.len() + measure_text_width(word.trim_end()) > width;
        // Such a word can break after each character.
        for part in word.split_inclusive(|_| is_too_wide) {
            if part != " " && column + measure_text_width(part.trim_end()) > width {
                text.truncate(text.trim_end().len());
                text.extend(["\n", INDENT]);
                column = INDENT.len();
            }
            text += part;
            column += measure_text_width(part);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_at_spaces_and_inside_long_words() {
        assert_eq!(wrap_at("one  two", 8), "one  two");
        assert_eq!(wrap_at("one  two   three", 8), "one  two\n  three");
        assert_eq!(wrap_at("a 0123456789", 8), "a 012345\n  6789");
        assert_eq!(wrap_at("哪吒哪吒哪吒", 8), "哪吒哪吒\n  哪吒");
    }
}
