//! Goal: commands keep their records through sealing and compression, and invalid ones are rejected.
//! Method: round trips, every truncation, and every flipped bit.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::{Entry, LogId, Payload, StoredValue, decode_record};

#[test]
fn a_sealed_command_decodes_to_the_same_record() {
    for value in [None, Some(&b""[..]), Some(b"x"), Some(&[3; 5000])] {
        let command = value.map_or(Command::delete(b"key"), |value| Command::put(b"key", value));
        assert_eq!(command.has_puts(), value.is_some());
        let len = command.size();
        let bytes = command.seal(77).as_bytes().clone();
        assert_eq!(bytes.len() as u64, len);
        let expected = Record {
            log_index: 77,
            key: "key".into(),
            value: StoredValue::uncompressed(Bytes::copy_from_slice(value.unwrap_or_default())),
            is_delete: value.is_none(),
        };
        let record = bytes.slice(COMMAND_HEADER_LEN as usize..);
        assert_eq!(decode_record(record).unwrap(), expected);
        assert!(Command::from_bytes(bytes).unwrap().records().eq([expected]));
    }
}

#[test]
fn a_request_has_any_number_of_values_and_a_single_write_has_one_record() {
    let values = [("a", "1"), ("b", "")].map(|(key, value)| (Bytes::from(key), Bytes::from(value)));
    for count in 0..3 {
        let command = Command::with_request(b"request", &values[..count]);
        assert_eq!(command.has_puts(), count > 0);
        let len = command.size();
        let command = command.seal(5);
        assert_eq!(command.as_bytes().len() as u64, len);
        let back = Command::from_bytes(command.as_bytes().clone()).unwrap();
        assert_eq!(
            (back.request(), back.log_index()),
            (&b"request"[..], (count > 0).then_some(5))
        );
        let read: Vec<(Bytes, Bytes)> = back
            .records()
            .map(|record| (record.key, record.value.bytes))
            .collect();
        assert_eq!(read, values[..count]);
    }
    let put = Command::put(b"a", b"1").seal(5);
    let mut two = put.as_bytes().to_vec();
    two[0] = 2;
    two.extend_from_slice(&put.as_bytes()[COMMAND_HEADER_LEN as usize..]);
    assert!(Command::from_bytes(two.into()).is_err(), "two records");
    let mixed = |log_index| {
        let mut body = Command::with_request(b"r", &values).seal(5).as_bytes().to_vec();
        let second = Command::put(b"b", b"").seal(log_index);
        let at = body.len() - (second.as_bytes().len() - COMMAND_HEADER_LEN as usize);
        body.truncate(at);
        body.extend_from_slice(&second.as_bytes()[COMMAND_HEADER_LEN as usize..]);
        Command::from_bytes(body.into()).is_ok()
    };
    assert_eq!((mixed(5), mixed(6)), (true, false), "log indexes differ");
    let mut trailing = put.as_bytes().to_vec();
    trailing.push(0);
    assert!(Command::from_bytes(trailing.into()).is_err(), "trailing byte");
}

#[test]
fn truncated_and_corrupt_commands_are_rejected() {
    let body = Command::put(b"key", b"value").seal(3).as_bytes().clone();
    for len in 0..body.len() {
        assert!(
            Command::from_bytes(body.slice(..len)).is_err(),
            "truncated to {len}"
        );
    }
    let record = COMMAND_HEADER_LEN;
    for bit in record as usize * 8..body.len() * 8 {
        let mut bad = body.to_vec();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(Command::from_bytes(bad.into()).is_err(), "bit {bit}");
    }
}

#[test]
fn compression_changes_only_the_records_whose_values_shrink() {
    let values = [
        ("small", vec![1; 100]),
        ("large", vec![2; 5000]),
        ("empty", vec![]),
    ];
    let values = values.map(|(key, value)| (Bytes::from(key), Bytes::from(value)));
    let original = Command::with_request(b"request", &values);
    let compressed = original.clone().compress(Codec::Lz4);
    assert!(compressed.has_compressed_values() && !original.has_compressed_values());
    assert!(compressed.size() < 300 && compressed.unsealed_keys().eq(original.unsealed_keys()));

    let received = Command::from_bytes(compressed.seal(5).as_bytes().clone()).unwrap();
    assert_eq!(
        (received.request(), received.key_value_bytes()),
        (&b"request"[..], 5115)
    );
    assert!(
        received
            .records()
            .map(|record| record.value.codec())
            .eq([None, Some(Codec::Lz4), None])
    );
    let read = received
        .records()
        .map(|record| (record.key, record.value.into_original().unwrap()));
    assert!(read.eq(values));

    let redacted = received.with_other_request(b"other");
    let redacted = Command::from_bytes(redacted.as_bytes().clone()).unwrap();
    assert!(redacted.request() == b"other" && redacted.records().eq(received.records()));
}

#[test]
fn a_compressed_value_is_never_inlined() {
    let entry = Entry {
        log_id: LogId::new(1, 1, 1),
        payload: Payload::Command(Command::put(b"key", &[2; 5000]).compress(Codec::Lz4).seal(1)),
    };
    let payload = entry.without_values(SegmentId::new(1), 0, u32::MAX).payload;
    let Payload::Command(Command::WithoutValues { records, .. }) = payload else {
        panic!("{payload:?}")
    };
    let RecordRef {
        value_ref, inline, ..
    } = &records[0];
    assert!(inline.is_none() && value_ref.stored_len < 128 && value_ref.original_len == 5000);
}

#[test]
fn only_many_compressible_bytes_are_slow_to_compress() {
    let mut random = vec![0; 1 << 20];
    StdRng::seed_from_u64(1).fill_bytes(&mut random);
    let is_slow = |value: &[u8], count| {
        let values = vec![(Bytes::from("key"), Bytes::copy_from_slice(value)); count];
        Command::with_request(b"request", &values).is_slow_to_compress()
    };
    assert!(is_slow(&[0; 100 << 10], 1) && is_slow(&[0; 1 << 10], 100) && is_slow(&random[..1024], 1000));
    assert!(!is_slow(&[0; 16 << 10], 1) && !is_slow(&random, 1));
}
