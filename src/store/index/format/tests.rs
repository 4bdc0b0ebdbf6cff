//! Goal: the format does not change by accident, and invalid bytes cause errors, not panics.
//! Method: golden hex, round trips, every truncation.

use super::*;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn at() -> IndexEntry {
    let segment = SegmentId::new(3);
    let location = ValueLocation::At(ValueRef {
        segment,
        offset: 0x0102,
        stored_len: 0x0a0b,
        original_len: 0x0a0b,
    });
    IndexEntry {
        location,
        create_revision: 5,
        mod_revision: 7,
        version: 2,
        lease: 17,
        deadline_ms: 0,
        log_index: 9,
    }
}

fn compressed() -> IndexEntry {
    let location = ValueLocation::At(ValueRef {
        segment: SegmentId::new(3),
        offset: 0x0102,
        stored_len: 0x0a0b,
        original_len: 0x4000,
    });
    IndexEntry { location, ..at() }
}

fn inline() -> IndexEntry {
    IndexEntry {
        location: ValueLocation::Inline(Bytes::from_static(b"abc")),
        create_revision: 1,
        mod_revision: 1,
        version: 1,
        lease: 0,
        deadline_ms: 0,
        log_index: 2,
    }
}

fn state() -> AppliedState {
    AppliedState {
        applied: Some(LogId {
            term: 2,
            node: 1,
            index: 9,
        }),
        membership_log_id: Some(LogId {
            term: 1,
            node: 1,
            index: 0,
        }),
        membership: Bytes::from_static(b"mm"),
        installed_at: None,
        revision: 8,
        max_node_id: 3,
        keys: 4,
        live_bytes: 500,
        saved_bytes: 0,
        is_discarded: false,
        next_value_segment: crate::index::FIRST_VALUE_SEGMENT,
        feature_level: 6,
        history: HistoryState {
            bytes_max: 1,
            compacted: 2,
            time_ms: 3,
            start_ms: 4,
            buckets: vec![crate::index::Bucket { first: 5, bytes: 6 }],
            ..HistoryState::default()
        },
    }
}

#[test]
fn golden_bytes() {
    assert_eq!(hex(&encode_entry(&at())), "2405070209110382028b14");
    assert_eq!(hex(&encode_entry(&compressed())), "2c05070209110382028b14808001");
    assert_eq!(hex(&encode_entry(&inline())), "2101010102616263");
    let expiring = IndexEntry {
        deadline_ms: 0x0102,
        ..inline()
    };
    assert_eq!(hex(&encode_entry(&expiring)), "31010101028202616263");
    assert_eq!(decode_entry(&encode_entry(&expiring)), Ok(expiring));
    assert_eq!(hex(&system_key(b"\x02k")), "03026b");
    assert_eq!(
        hex(&encode_state(&state())),
        concat!(
            "04",
            "01020000000000000001000000000000000900000000000000",
            "00000000000000000000000000000000000000000000000000",
            "0800000000000000",
            "0300000000000000",
            "0400000000000000",
            "f401000000000000",
            "0100000000000080",
            "06000000",
            "0e000000",
            "08011002180320042a0408051006"
        )
    );
    assert_eq!(
        hex(&encode_membership(&state())),
        concat!("04", "01010000000000000001000000000000000000000000000000", "6d6d")
    );
    assert_eq!(hex(&live_key(SegmentId::new(3))), "004c0300000000000000");
    assert_eq!(hex(&encode_format()), "4e5a48414944580006000000");
}

#[test]
fn saved_bytes_extend_the_protobuf_message_of_the_state() {
    let state = AppliedState {
        saved_bytes: 9,
        ..state()
    };
    let encoded = encode_state(&state);
    assert!(hex(&encoded).ends_with(concat!("11000000", "08011002180320042a0408051006", "a00609")));
    assert_eq!(
        decode_state(Some(&encoded), Some(&encode_membership(&state))),
        Ok(state)
    );
}

#[test]
fn a_discard_extends_the_protobuf_message_of_the_state() {
    let state = AppliedState {
        is_discarded: true,
        ..state()
    };
    let encoded = encode_state(&state);
    assert!(hex(&encoded).ends_with(concat!("11000000", "08011002180320042a0408051006", "a80601")));
    assert_eq!(
        decode_state(Some(&encoded), Some(&encode_membership(&state))),
        Ok(state)
    );
}

#[test]
fn an_inline_value_cannot_be_compressed() {
    let mut encoded = encode_entry(&inline());
    encoded[0] |= COMPRESSED;
    assert!(decode_entry(&encoded).is_err());
}

#[test]
fn round_trips() {
    for entry in [at(), compressed(), inline()] {
        assert_eq!(decode_entry(&encode_entry(&entry)), Ok(entry));
    }
    assert_eq!(
        decode_state(Some(&encode_state(&state())), Some(&encode_membership(&state()))),
        Ok(state())
    );
    assert_eq!(decode_state(None, None), Ok(AppliedState::default()));
    let segment = SegmentId::new(77);
    assert_eq!(
        decode_live(&live_key(segment), &5u64.to_le_bytes()),
        Ok((segment, 5))
    );
    assert_eq!(decode_format(&encode_format()), Ok(VERSION));
}

#[test]
fn every_truncation_is_rejected() {
    for entry in [at(), compressed()].map(|entry| encode_entry(&entry)) {
        for len in 0..entry.len() {
            assert!(decode_entry(&entry[..len]).is_err(), "entry of {len} bytes");
        }
    }
    let encoded = encode_state(&state());
    for len in 0..encoded.len() {
        assert!(
            decode_state(Some(&encoded[..len]), None).is_err(),
            "state of {len} bytes"
        );
    }
    for len in 0..1 + LOG_ID_BYTES {
        assert!(
            decode_state(None, Some(&encode_membership(&state())[..len])).is_err(),
            "membership of {len} bytes"
        );
    }
    assert!(decode_live(b"\x00L123", &[0; 8]).is_err());
    assert!(decode_live(&live_key(SegmentId::new(1)), &[0; 7]).is_err());
    for len in 0..12 {
        assert!(decode_format(&encode_format()[..len]).is_err());
    }
}
