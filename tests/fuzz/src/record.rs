//! Decodes a value record and decompresses its value. The input is the record, as a peer or a backup sends
//! it.

use bytes::Bytes;
use nezha_vlog::format::{COMMAND_HEADER_LEN, ORIGINAL_LEN_MAX};
use nezha_vlog::{Codec, Command, Error, decode_record};

use crate::{Target, checksums};

pub const TARGET: Target = Target {
    name: "record",
    seeds,
    run,
};

fn run(input: &[u8]) -> bool {
    let mut bytes = input.to_vec();
    if let Err(Error::Malformed(reason)) = decode_record(Bytes::copy_from_slice(input)) {
        checksums::correct(&mut bytes, 0, reason);
    }
    let Ok(record) = decode_record(bytes.clone().into()) else {
        return false;
    };
    if !record.is_delete {
        assert_eq!(record.value.to_record(record.log_index, &record.key), bytes);
    }
    let original_len = record.value.original_len();
    assert!(original_len <= input.len().max(ORIGINAL_LEN_MAX as usize));
    let original = record.value.into_original();
    original
        .inspect(|value| assert_eq!(value.len(), original_len))
        .is_ok()
}

/// Returns a record in each stored form.
fn seeds() -> Vec<Vec<u8>> {
    let text = String::from_iter((0..100).map(|number| format!("{{\"value\":{number}}}")));
    let put = Command::put(b"key", text.as_bytes());
    let puts = [
        put.clone().compress(Codec::Lz4),
        put.clone().compress(Codec::Zstd),
        put,
    ];
    puts.map(|put| put.seal(1).as_bytes()[COMMAND_HEADER_LEN as usize..].to_vec())
        .into()
}
