//! Text encodings for keys and values.

use std::sync::LazyLock;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::ValueEnum;
pub use nezha_support::shell::quote;
use serde::Deserialize;

/// Encoding of keys in arguments and output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Encoding {
    /// Arguments as UTF-8; output as with `escape`, but in JSON as UTF-8 or else base64
    #[default]
    Auto,
    /// The same as `auto`
    Utf8,
    /// Hexadecimal digits
    Hex,
    /// Standard base64
    Base64,
    /// Text with \xNN, \n, \r, \t and \\
    Escape,
}

impl Encoding {
    /// Returns the name used on the command line and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Encoding::Auto => "auto",
            Encoding::Utf8 => "utf8",
            Encoding::Hex => "hex",
            Encoding::Base64 => "base64",
            Encoding::Escape => "escape",
        }
    }

    /// Decodes a key from the command line.
    pub fn decode(self, text: &str) -> Result<Vec<u8>, String> {
        let invalid = |what: &str| format!("{text:?} is not valid {}: {what}", self.name());
        match self {
            Encoding::Auto | Encoding::Utf8 => Ok(text.as_bytes().to_vec()),
            Encoding::Hex => {
                decode_hex(text).ok_or_else(|| invalid("expected an even number of digits 0-9 a-f"))
            }
            Encoding::Base64 => BASE64_STANDARD
                .decode(text)
                .map_err(|error| invalid(&error.to_string())),
            Encoding::Escape => unescape(text, |_| None).map_err(invalid),
        }
    }

    /// Encodes a key as one line of text. Different keys give different lines.
    pub fn encode(self, bytes: &[u8]) -> String {
        match self {
            Encoding::Hex => encode_hex(bytes),
            Encoding::Base64 => BASE64_STANDARD.encode(bytes),
            Encoding::Auto | Encoding::Utf8 | Encoding::Escape => {
                let text = escape_if(bytes, is_invisible);
                // Trailing spaces would vanish in the padding of a table.
                let visible = text.trim_end();
                visible.to_owned() + &escape_bytes(&text.as_bytes()[visible.len()..])
            }
        }
    }

    /// Returns the encoding that decodes the result of [`Encoding::encode`].
    pub fn of_output(self) -> Encoding {
        match self {
            Encoding::Auto | Encoding::Utf8 => Encoding::Escape,
            Encoding::Hex | Encoding::Base64 | Encoding::Escape => self,
        }
    }

    /// Encodes a key as one quoted word of a shell. Also returns its encoding: this one, if it can express
    /// the key.
    pub fn for_shell(self, key: &[u8]) -> (Encoding, String) {
        match (self, printable(key)) {
            (Encoding::Auto | Encoding::Utf8, Some(text)) => (self, quote(text)),
            _ => (self.of_output(), quote(&self.encode(key))),
        }
    }

    /// Encodes bytes for JSON. `Auto` and `Utf8` use base64 if the bytes are not UTF-8.
    pub fn json(self, bytes: &[u8]) -> JsonText {
        let (text, encoding) = match self {
            Encoding::Auto | Encoding::Utf8 => match std::str::from_utf8(bytes) {
                Ok(text) => (text.to_owned(), Encoding::Utf8.name()),
                Err(_) => (Encoding::Base64.encode(bytes), Encoding::Base64.name()),
            },
            Encoding::Hex | Encoding::Base64 | Encoding::Escape => (self.encode(bytes), self.name()),
        };
        JsonText { text, encoding }
    }
}

/// A key or value that is encoded for JSON output.
pub struct JsonText {
    /// The encoded bytes, without the quotes and escapes of JSON.
    pub text: String,
    /// Name of the encoding of `text`; never `auto`.
    pub encoding: &'static str,
}

/// Encodes a value for a terminal: unchanged if it is printable text with lines and tabs, otherwise escaped.
pub fn for_terminal(bytes: &[u8]) -> String {
    as_text(bytes).map_or_else(|| escape(bytes), str::to_owned)
}

/// Returns the text if it is UTF-8, and its only control characters are tabs and the ends of lines.
pub fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_printable = |line: &str| line.split('\t').all(|part| printable(part.as_bytes()).is_some());
    let text = str::from_utf8(bytes).ok()?;
    text.lines().all(is_printable).then_some(text)
}

/// Returns the text if it is UTF-8 without control characters.
fn printable(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    (!text.chars().any(char::is_control)).then_some(text)
}

fn encode_hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| hex_digits(*byte));
    digits.map(char::from).collect()
}

const fn hex_digits(byte: u8) -> [u8; 2] {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    [DIGITS[byte as usize / 16], DIGITS[byte as usize % 16]]
}

fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> = text
        .chars()
        .map(|c| c.to_digit(16).map(|digit| digit as u8))
        .collect::<Option<_>>()?;
    let (pairs, rest) = digits.as_chunks::<2>();
    rest.is_empty()
        .then(|| pairs.iter().map(|[high, low]| high << 4 | low).collect())
}

/// Returns one line of text, with backslashes and unprintable bytes escaped.
pub fn escape(bytes: &[u8]) -> String {
    escape_if(bytes, char::is_control)
}

/// Whether a character beyond ASCII shows as nothing, or like an ordinary space.
fn is_invisible(c: char) -> bool {
    // Rust escapes such characters. After a letter, it leaves combining marks alone.
    let text = format!("a{c}");
    !text.escape_debug().eq(text.chars())
}

/// The text of each byte that is not part of a longer character, and its length. With branches instead of a
/// table, the processor would mispredict most bytes of a binary value.
static BYTE_TEXTS: LazyLock<[([u8; 4], usize); 256]> = LazyLock::new(|| {
    std::array::from_fn(|byte| match byte as u8 {
        b'\\' => (*br"\\  ", 2),
        b'\n' => (*br"\n  ", 2),
        b'\r' => (*br"\r  ", 2),
        b'\t' => (*br"\t  ", 2),
        byte @ b' '..=b'~' => ([byte; 4], 1),
        byte => {
            let [high, low] = hex_digits(byte);
            ([b'\\', b'x', high, low], 4)
        }
    })
});

/// Escapes ASCII's control characters, and the other characters that are invalid or `is_unprintable`.
fn escape_if(mut bytes: &[u8], is_unprintable: fn(char) -> bool) -> String {
    let byte_texts = &*BYTE_TEXTS;
    let mut text = Vec::with_capacity(bytes.len() + 4);
    while let [first, rest @ ..] = bytes {
        if let Some(c) = long_character(bytes).filter(|c| !is_unprintable(*c)) {
            text.extend_from_slice(&bytes[..c.len_utf8()]);
            bytes = &bytes[c.len_utf8()..];
        } else {
            let (padded, len) = byte_texts[usize::from(*first)];
            text.extend_from_slice(&padded);
            text.truncate(text.len() - padded.len() + len);
            bytes = rest;
        }
    }
    String::from_utf8(text).expect("all invalid bytes are escaped")
}

/// Returns the character at the start of `bytes`, if it is valid and has several bytes.
fn long_character(bytes: &[u8]) -> Option<char> {
    // UTF-8 starts it with the bits 11xxxxxx 10xxxxxx.
    if u16::from_le_bytes(*bytes.first_chunk()?) & 0xc0c0 != 0x80c0 {
        return None;
    }
    let start = bytes[..bytes.len().min(4)].utf8_chunks().next()?;
    start.valid().chars().next()
}

fn escape_bytes(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

/// Decodes `\xNN`, `\0`, `\n`, `\r`, `\t`, `\\` and `\"`.
///
/// `other` adds escapes. It receives the text after a backslash, and returns the bytes and the further text.
pub fn unescape(
    text: &str,
    other: impl Fn(&str) -> Option<(Vec<u8>, &str)>,
) -> Result<Vec<u8>, &'static str> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            let mut buffer = [0; 4];
            bytes.extend_from_slice(c.encode_utf8(&mut buffer).as_bytes());
            continue;
        }
        if let Some((decoded, rest)) = other(chars.as_str()) {
            bytes.extend(decoded);
            chars = rest.chars();
            continue;
        }
        match chars.next() {
            Some('\\') => bytes.push(b'\\'),
            Some('"') => bytes.push(b'"'),
            Some('n') => bytes.push(b'\n'),
            Some('r') => bytes.push(b'\r'),
            Some('t') => bytes.push(b'\t'),
            Some('0') => bytes.push(0),
            Some('x') => {
                let digits: String = chars.by_ref().take(2).collect();
                let byte = decode_hex(&digits).filter(|byte| byte.len() == 1);
                bytes.extend(byte.ok_or("expected two hexadecimal digits after \\x")?);
            }
            _ => return Err("expected one of \\ \" n r t 0 xNN after \\"),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_round_trips_what_it_prints() {
        let samples: [&[u8]; 9] = [
            b"plain",
            b"a\\x00",
            b"a  ",
            b"\\ ",
            b"a\\b\n",
            b"\x00\xff\x7f",
            "caf\u{e9}\u{85}".as_bytes(),
            b"",
            b"\xe2\x82",
        ];
        for encoding in Encoding::value_variants() {
            for sample in samples {
                assert_eq!(
                    encoding.of_output().decode(&encoding.encode(sample)).unwrap(),
                    sample,
                    "{encoding:?}"
                );
            }
        }
    }

    #[test]
    fn only_valid_and_printable_characters_stay_unescaped() {
        let text = "\u{e9}\u{85}\u{20ac}\u{1f600} ~\x7f\t\r\n\\".as_bytes();
        assert_eq!(
            escape(text),
            "\u{e9}\\xc2\\x85\u{20ac}\u{1f600} ~\\x7f\\t\\r\\n\\\\"
        );
        // An overlong form, a surrogate, and two truncated characters.
        let invalid = b"\xc0\x80\xed\xa0\x80\xe2\x82a\xf0\x9f\x98";
        assert_eq!(escape(invalid), r"\xc0\x80\xed\xa0\x80\xe2\x82a\xf0\x9f\x98");
    }

    #[test]
    fn auto_prints_text_as_it_is_and_escapes_the_rest() {
        assert_eq!(
            Encoding::Auto.encode("caf\u{e9} \\x".as_bytes()),
            "caf\u{e9} \\\\x"
        );
        assert_eq!(Encoding::Auto.encode(b" a b "), " a b\\x20");
        assert_eq!(
            Encoding::Auto.encode("\u{feff}a\u{a0}b\u{202e}".as_bytes()),
            r"\xef\xbb\xbfa\xc2\xa0b\xe2\x80\xae"
        );
        assert_eq!(Encoding::Auto.encode("山田 हिन्दी".as_bytes()), "山田 हिन्दी");
        assert_eq!(Encoding::Auto.encode(b"a\x00\xffb"), "a\\x00\\xffb");
        let json = Encoding::Auto.json(b"a\nb");
        assert_eq!((json.text.as_str(), json.encoding), ("a\nb", "utf8"));
        let json = Encoding::Auto.json(b"\xff");
        assert_eq!((json.text.as_str(), json.encoding), ("/w==", "base64"));
        let json = Encoding::Hex.json(b"\xff");
        assert_eq!((json.text.as_str(), json.encoding), ("ff", "hex"));
    }

    #[test]
    fn a_shell_word_changes_the_encoding_only_for_an_unprintable_key() {
        let word = |encoding, text: &str| (encoding, text.to_owned());
        assert_eq!(
            Encoding::Auto.for_shell(br"a\b "),
            word(Encoding::Auto, r"'a\b '")
        );
        assert_eq!(
            Encoding::Auto.for_shell(b"a\xff"),
            word(Encoding::Escape, r"'a\xff'")
        );
        assert_eq!(Encoding::Utf8.for_shell(b"a\n"), word(Encoding::Escape, r"'a\n'"));
        assert_eq!(Encoding::Hex.for_shell(b"a\0"), word(Encoding::Hex, "'6100'"));
    }

    #[test]
    fn invalid_input_is_rejected() {
        for (encoding, text) in [
            (Encoding::Hex, "abc"),
            (Encoding::Hex, "zz"),
            (Encoding::Base64, "a"),
            (Encoding::Escape, "\\x1"),
            (Encoding::Escape, "\\q"),
            (Encoding::Escape, "\\"),
        ] {
            let error = encoding.decode(text).unwrap_err();
            assert!(error.contains(encoding.name()), "{error}");
        }
    }

    /// Regression test: each client could send control sequences to the terminal of an operator.
    #[test]
    fn a_terminal_receives_lines_and_no_control_sequences() {
        assert_eq!(for_terminal(b"a\tb\r\nc\n"), "a\tb\r\nc\n");
        assert_eq!(for_terminal(b"a\n\x1b[2J"), r"a\n\x1b[2J");
        assert_eq!(for_terminal(b"true\rfalse"), r"true\rfalse");
        assert_eq!(for_terminal("\u{9b}".as_bytes()), r"\xc2\x9b");
    }
}
