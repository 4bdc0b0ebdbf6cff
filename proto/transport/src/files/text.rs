//! Reads the text files that users write: UTF-8, or UTF-16 with a byte order mark, as Windows saves it.
//!
//! A byte order mark at the start is not part of the text. Malformed input is an error.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, UTF_8};

const BUFFER_BYTES: usize = 64 << 10;
const MALFORMED: &str = "the text is not valid UTF-8, or UTF-16 with a byte order mark; save it as UTF-8";

/// Returns the text of `input` as a stream of UTF-8. The text before a malformed sequence is still returned.
pub fn stream(input: impl Read) -> impl BufRead {
    Text {
        input: BufReader::with_capacity(BUFFER_BYTES, input),
        decoder: UTF_8.new_decoder(),
        decoded: String::with_capacity(BUFFER_BYTES),
        consumed: 0,
        rest: Rest::Input,
    }
}

/// Returns all text of `input`.
pub fn read(input: impl Read) -> io::Result<String> {
    io::read_to_string(stream(input))
}

/// Returns all text of a file.
pub fn read_file(path: impl AsRef<Path>) -> io::Result<String> {
    read(File::options().read(true).open(path)?)
}

/// The text of an input. encoding_rs has no reader of its own. That of encoding_rs_io replaces malformed
/// input, and that of encoding_rs_rw holds back the end of a line until more input follows.
struct Text<R> {
    input: BufReader<R>,
    decoder: Decoder,
    /// The decoder fills it up to its capacity.
    decoded: String,
    /// Length of the part of `decoded` that was read.
    consumed: usize,
    /// What follows `decoded`.
    rest: Rest,
}

enum Rest {
    Input,
    Malformed,
    Nothing,
}

impl<R: Read> Text<R> {
    /// Decodes what one read of the input returns.
    fn decode_more(&mut self) -> io::Result<()> {
        let bytes = self.input.fill_buf()?;
        let is_last = bytes.is_empty();
        self.decoded.clear();
        self.consumed = 0;
        let (result, read) =
            self.decoder
                .decode_to_string_without_replacement(bytes, &mut self.decoded, is_last);
        self.input.consume(read);
        self.rest = match result {
            DecoderResult::Malformed(..) => Rest::Malformed,
            DecoderResult::InputEmpty if is_last => Rest::Nothing,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => Rest::Input,
        };
        Ok(())
    }
}

impl<R: Read> BufRead for Text<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.decoded.len() {
            match self.rest {
                Rest::Input => self.decode_more()?,
                Rest::Malformed => return Err(io::Error::new(io::ErrorKind::InvalidData, MALFORMED)),
                Rest::Nothing => break,
            }
        }
        Ok(&self.decoded.as_bytes()[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

impl<R: Read> Read for Text<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(buffer)?;
        self.consume(bytes);
        Ok(bytes)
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

    /// Regression: `kvctl load -` did not write a row whose newline arrived by itself.
    #[test]
    fn a_line_is_returned_without_waiting_for_more_input() {
        struct Silent;
        impl Read for Silent {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::ErrorKind::WouldBlock.into())
            }
        }
        let input = b"a row".chain(&b"\n"[..]).chain(Silent);
        assert_eq!(stream(input).lines().next().unwrap().unwrap(), "a row");
    }

    #[test]
    fn a_text_may_grow_beyond_the_buffer() {
        let text = "山".repeat(BUFFER_BYTES);
        let marked = format!("\u{feff}{text}");
        let bytes = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        assert!(read(&bytes[..]).unwrap() == text);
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
