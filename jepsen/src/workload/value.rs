//! Self-verifying values: the name of a value determines all of its bytes.
//!
//! A name is `<writer>.<number>~<length>`, unique in a run. The value contains the name, a line break, and
//! pseudo-random bytes derived from the name. Every byte of a response is thus verified without a copy of the
//! written values. The name also decides whether those bytes are compressible, so every run has both kinds.

use std::fmt::Write;

/// Separator after the name.
const END: u8 = b'\n';
/// Maximum length of the name of a value, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// Creates the name of a value of `len` bytes; `label` must be unique in the run, without `~` and line
/// breaks.
pub fn name(label: &str, len: usize) -> String {
    debug_assert!(!label.contains(['~', '\n']) && label.len() + 24 < NAME_BYTES_MAX);
    format!("{label}~{len}")
}

/// Creates the value `name`. If its length is too short for the name, the value is the name alone.
pub fn bytes(name: &str) -> Vec<u8> {
    let len = length(name);
    let mut bytes = Vec::with_capacity(len + 8);
    bytes.extend_from_slice(name.as_bytes());
    bytes.push(END);
    let mut state = seed(name);
    // Most values stay incompressible, so that a run still fills segments and needs snapshots.
    let word_repeats = match next(next(state)) % 8 {
        0 => len,
        1 | 2 => 4,
        _ => 1,
    };
    while bytes.len() < len {
        state = next(state);
        let end = len.min(bytes.len() + 8 * word_repeats);
        while bytes.len() < end {
            bytes.extend_from_slice(&state.to_le_bytes());
        }
    }
    bytes.truncate(len);
    bytes
}

/// Length of the value `name`, in bytes.
fn length(name: &str) -> usize {
    let stated = name.rsplit_once('~').and_then(|(_, len)| len.parse().ok());
    stated.unwrap_or(0).max(name.len() + 1)
}

/// Returns the name of the value `found`, or `corrupt:...` if the bytes are wrong. No write has such a name,
/// so that every checker reports it.
pub fn identify(found: &[u8]) -> String {
    let head = &found[..found.len().min(NAME_BYTES_MAX)];
    let end = head.iter().position(|byte| *byte == END);
    let name = end.and_then(|end| std::str::from_utf8(&head[..end]).ok());
    let Some(name) = name else {
        return corrupt(found, "no name");
    };
    if length(name) != found.len() {
        return corrupt(found, &format!("like {name}, but with another length"));
    }
    let right = bytes(name);
    if right == found {
        return name.to_owned();
    }
    let differs = right.iter().zip(found).position(|(right, found)| right != found);
    let differs = differs.unwrap_or(0);
    corrupt(found, &format!("like {name}, but different from byte {differs}"))
}

fn corrupt(found: &[u8], what: &str) -> String {
    let mut text = format!("corrupt:{} bytes, {what}: ", found.len());
    for byte in found.iter().take(16) {
        // Writing to a string does not fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// FNV-1a, never 0.
fn seed(name: &str) -> u64 {
    let hash = name.bytes().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    hash.max(1)
}

/// Xorshift: several GB/s, and random enough that values differ.
fn next(mut state: u64) -> u64 {
    state ^= state << 13;
    state ^= state >> 7;
    state ^ state << 17
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_known_by_its_bytes() {
        for len in [0, 5, 40, 4096, 1 << 20] {
            let name = name("register.3.17", len);
            let bytes = bytes(&name);
            assert_eq!(bytes.len(), len.max(name.len() + 1));
            assert_eq!(identify(&bytes), name);
        }
    }

    #[test]
    fn some_values_are_compressible_and_most_are_not() {
        let values = (0..800).map(|number| bytes(&name(&format!("a.{number}"), 1000)));
        let repetitive = values.filter(|value| value[500..].windows(16).any(|pair| pair[..8] == pair[8..]));
        let count = repetitive.count();
        assert!((200..400).contains(&count), "{count} of 800");
    }

    #[test]
    fn any_wrong_byte_makes_it_corrupt() {
        let bytes = bytes(&name("a.1", 200));
        for at in 0..bytes.len() {
            let mut wrong = bytes.clone();
            wrong[at] ^= 0x10;
            let found = identify(&wrong);
            assert!(found.starts_with("corrupt:"), "byte {at}: {found}");
        }
        for end in 0..bytes.len() {
            assert!(identify(&bytes[..end]).starts_with("corrupt:"), "{end} bytes");
        }
        let longer = [&bytes[..], b"x"].concat();
        assert!(identify(&longer).starts_with("corrupt:"));
        assert!(identify(b"").starts_with("corrupt:"));
        assert!(identify(&[0xff, END]).starts_with("corrupt:"));
    }

    #[test]
    fn a_name_that_claims_a_huge_length_costs_no_memory() {
        // Corrupt bytes may contain any length.
        assert!(identify(b"a.1~99999999999999\n").starts_with("corrupt:"));
    }
}
