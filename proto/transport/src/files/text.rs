//! Reads the text files that users write: UTF-8, or UTF-16 with a byte order mark, as Windows saves it.
//!
//! A byte order mark at the start is not part of the text. Malformed input is an error.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use encoding_rs::UTF_8;
use encoding_rs_rw::{DecodingReader, MalformedError};

const BUFFER_BYTES: usize = 64 << 10;

/// Returns the text of `input` as a stream of UTF-8. The text before a malformed sequence is still returned.
///
/// Not for prompts: an input of a few bytes is held back until more follows, or until the end.
pub fn stream(input: impl Read) -> impl BufRead {
    let input = BufReader::with_capacity(BUFFER_BYTES, input);
    let text = DecodingReader::new(input, UTF_8.new_decoder());
    BufReader::with_capacity(BUFFER_BYTES, WithAdvice(text))
}

/// Returns all text of `input`.
pub fn read(input: impl Read) -> io::Result<String> {
    io::read_to_string(stream(input))
}

/// Returns all text of a file.
pub fn read_file(path: impl AsRef<Path>) -> io::Result<String> {
    read(File::options().read(true).open(path)?)
}

/// Replaces the decoder's error with one that says what to do.
struct WithAdvice<R>(R);

impl<R: Read> Read for WithAdvice<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| {
            if MalformedError::wrapped_in(&error).is_none() {
                return error;
            }
            let advice = "the text is not valid UTF-8, or UTF-16 with a byte order mark; save it as UTF-8";
            io::Error::new(io::ErrorKind::InvalidData, advice)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_encoding_gives_the_same_text_wherever_the_input_is_split() {
        let text = "a\u{e9}\r\n山田\u{feff}\u{1f600}\n";
        let marked = format!("\u{feff}{text}");
        let little = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        let big = Vec::from_iter(little.chunks(2).flat_map(|unit| [unit[1], unit[0]]));
        for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
            for at in 0..bytes.len() {
                assert_eq!(read(bytes[..at].chain(&bytes[at..])).unwrap(), text);
            }
        }
    }

    #[test]
    fn malformed_input_fails_after_the_lines_before_it() {
        let inputs: [&[u8]; 5] = [
            b"a\ncaf\xe9\n",
            b"\xef\xbb\xbfa\n\xe5\xb1",
            b"\xff\xfea\0\n\0b",
            b"\xff\xfea\0\n\0\x3d\xd8b\0",
            b"\xfe\xff\0a\0\n\xd8\x3d",
        ];
        for input in inputs {
            let mut lines = stream(input).lines();
            assert_eq!(lines.next().unwrap().unwrap(), "a");
            let error = lines.next().unwrap().unwrap_err().to_string();
            assert!(error.ends_with("save it as UTF-8"), "{input:?}: {error}");
        }
    }
}
