//! Splits one line of a transaction into words and quoted strings. Only ASCII spaces separate words: a
//! no-break space belongs to its key, which would otherwise become the two ends of a range.

use crate::encoding::unescape;

/// A line, and the position up to which it is parsed.
#[derive(Clone, Copy)]
pub struct Line<'a> {
    /// From 1.
    number: usize,
    text: &'a str,
    /// Offset in bytes.
    at: usize,
}

impl<'a> Line<'a> {
    pub fn new(number: usize, text: &'a str) -> Line<'a> {
        Line { number, text, at: 0 }
    }

    /// Skips spaces, and returns the rest of the line.
    pub fn rest(&mut self) -> &'a str {
        let rest = self.text[self.at..].trim_ascii_start();
        self.at = self.text.len() - rest.len();
        rest
    }

    /// Returns `text` after the number of the line and the current column.
    pub fn error(&self, text: &str) -> String {
        let column = self.text[..self.at].chars().count() + 1;
        format!("line {}, column {column}: {text}", self.number)
    }

    /// Reads a string as text.
    pub fn text(&mut self, expected: &str) -> Result<String, String> {
        Ok(String::from_utf8_lossy(&self.string(expected)?).into_owned())
    }

    /// Reads a string, which ends at a space if it has no quotes.
    pub fn string(&mut self, expected: &str) -> Result<Vec<u8>, String> {
        let rest = self.rest();
        if rest.starts_with(['"', '\'']) {
            let string = self.quoted(expected)?;
            if self.text[self.at..].starts_with(|c: char| !c.is_ascii_whitespace()) {
                return Err(self.error("expected a space after the quotes"));
            }
            return Ok(string);
        }
        let word = rest.split_ascii_whitespace().next().unwrap_or_default();
        if word.is_empty() {
            return Err(self.error(expected));
        }
        self.at += word.len();
        Ok(word.into())
    }

    /// Reads a string in quotes. Only double quotes allow escapes.
    pub fn quoted(&mut self, expected: &str) -> Result<Vec<u8>, String> {
        let rest = self.rest();
        let Some(quote) = rest.chars().next().filter(|c| ['"', '\'', '`'].contains(c)) else {
            return Err(self.error(expected));
        };
        let mut escaped = false;
        let is_end = |c: char| {
            let is_end = c == quote && !escaped;
            escaped = c == '\\' && quote == '"' && !escaped;
            is_end
        };
        let Some(length) = rest[1..].find(is_end) else {
            self.at = self.text.len();
            return Err(self.error(&format!("expected a closing {quote}")));
        };
        let string = &rest[1..][..length];
        let string = if quote == '"' {
            unescape(string, go_escape).map_err(|error| self.error(error))?
        } else {
            string.into()
        };
        self.at += length + 2;
        Ok(string)
    }

    /// Skips `token`, which must be next.
    pub fn expect(&mut self, token: &str) -> Result<(), String> {
        if !self.rest().starts_with(token) {
            return Err(self.error(&format!("expected {token}")));
        }
        self.at += token.len();
        Ok(())
    }

    /// Skips `word` if it is next.
    pub fn skip_word(&mut self, word: &str) -> bool {
        let found = self.rest().split_ascii_whitespace().next() == Some(word);
        if found {
            self.at += word.len();
        }
        found
    }
}

/// Decodes an escape that the strings of Go, and therefore of etcdctl, add to those of [`unescape`].
fn go_escape(text: &str) -> Option<(Vec<u8>, &str)> {
    let (letter, rest) = text.split_at_checked(1)?;
    match letter {
        "a" => Some((vec![0x07], rest)),
        "b" => Some((vec![0x08], rest)),
        "v" => Some((vec![0x0b], rest)),
        "f" => Some((vec![0x0c], rest)),
        "u" | "U" => {
            let (digits, rest) = rest.split_at_checked(if letter == "u" { 4 } else { 8 })?;
            let character = char::from_u32(u32::from_str_radix(digits, 16).ok()?)?;
            Some((character.to_string().into(), rest))
        }
        "0" | "1" | "2" | "3" => {
            let (digits, rest) = text.split_at_checked(3)?;
            Some((vec![u8::from_str_radix(digits, 8).ok()?], rest))
        }
        _ => None,
    }
}
