//! Maps YCSB's records to keys and values in a way that lets any reader verify them.
//!
//! The key of a record is `TABLE:userNUMBER`; with hashed order, NUMBER is the hash of the record's number.
//!
//! The value is its fields one after the other, without names or separators. The key and the number of a
//! field determine its length and its [`VARIANTS`] possible contents, and each write takes another one of
//! them. So a reader can verify that the bytes were written to that key, by any client and with any seed.

use bytes::{Bytes, BytesMut};
use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};

use crate::{
    values::{ValueFormat, Values, hash_bytes, mix},
    workload::generators::{Lengths, fnv_hash},
};

/// Number of different contents that a field can take. Each is the same window into [`Values`], shifted by
/// one more byte.
const VARIANTS: usize = 4;

/// How records are named and laid out.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    pub(crate) table: String,
    /// The text in front of the number in a key.
    pub(crate) key_prefix: String,
    /// Keys in the order of the records' numbers, instead of hashed.
    pub(crate) ordered: bool,
    /// Digits of a key's number; shorter ones are filled with zeros.
    pub(crate) zero_padding: usize,
    pub(crate) field_count: usize,
    /// Bytes of each field.
    pub(crate) field_lengths: Lengths,
    pub(crate) value_format: ValueFormat,
    /// Otherwise only the length of a value is checked.
    pub(crate) verifies_content: bool,
}

impl Layout {
    /// The inclusive lower bound of the keys.
    pub(crate) fn start(&self) -> Bytes {
        Bytes::from(format!("{}:{}0", self.table, self.key_prefix))
    }

    /// The exclusive upper bound of the keys: a colon sorts directly after the digits.
    pub(crate) fn end(&self) -> Bytes {
        Bytes::from(format!("{}:{}:", self.table, self.key_prefix))
    }

    /// The upper bound of the bytes of a value.
    pub(crate) fn record_bytes_max(&self) -> u64 {
        self.field_count as u64 * self.field_lengths.max()
    }
}

/// Makes keys and values, and checks them.
#[derive(Debug, Clone)]
pub(crate) struct Records {
    layout: Layout,
    values: Values,
}

impl Records {
    /// Records of `layout`. Takes a fraction of a second, and 32 MiB and a field of memory.
    pub(crate) fn new(layout: Layout) -> Records {
        let values = Values::new(
            layout.value_format,
            layout.field_lengths.max() as usize + VARIANTS,
        );
        Records { layout, values }
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The number in the key of record `number`.
    pub(crate) fn name(&self, number: u64) -> u64 {
        if self.layout.ordered {
            number
        } else {
            fnv_hash(number)
        }
    }

    /// The key of record `number`.
    pub(crate) fn key(&self, number: u64) -> Bytes {
        self.key_of_name(self.name(number))
    }

    /// The key with the number `name` in it.
    pub(crate) fn key_of_name(&self, name: u64) -> Bytes {
        let width = self.layout.zero_padding;
        Bytes::from(format!(
            "{}:{}{name:0>width$}",
            self.layout.table, self.layout.key_prefix
        ))
    }

    /// The number in `key`, which must be the key of a record.
    pub(crate) fn name_of_key(&self, key: &[u8]) -> u64 {
        let digits = key
            .iter()
            .skip(self.layout.table.len() + ":".len() + self.layout.key_prefix.len());
        digits.fold(0, |name: u64, digit| {
            name.wrapping_mul(10)
                .wrapping_add(u64::from(digit.wrapping_sub(b'0')))
        })
    }

    /// A record with all fields new; `write` counts the writes of a client.
    pub(crate) fn new_record(&self, key: &[u8], write: u64) -> Bytes {
        let hash = hash_bytes(key);
        let content = |field| self.field(hash, field, self.length(key, field), write);
        if self.layout.field_count == 1 {
            return self.values.share(content(0));
        }
        let mut record = BytesMut::with_capacity(self.offset(key, self.layout.field_count));
        for field in 0..self.layout.field_count {
            record.extend_from_slice(content(field));
        }
        record.freeze()
    }

    /// The record `old`, which must have been checked, with field number `field` new.
    pub(crate) fn with_new_field(&self, key: &[u8], old: &[u8], field: usize, write: u64) -> Bytes {
        let mut record = BytesMut::from(old);
        let content = self.field(hash_bytes(key), field, self.length(key, field), write);
        record[self.offset(key, field)..][..content.len()].copy_from_slice(content);
        record.freeze()
    }

    /// Checks that `value` is a record that was written to `key`; the error completes "the value of KEY ...".
    pub(crate) fn check(&self, key: &[u8], mut value: &[u8]) -> Result<(), String> {
        let expected = self.offset(key, self.layout.field_count);
        if value.len() != expected {
            return Err(format!(
                "has {} bytes instead of {expected}; use the fieldcount and the field lengths of the load, \
                 and another table for each size",
                value.len()
            ));
        }
        if !self.layout.verifies_content {
            return Ok(());
        }
        let hash = hash_bytes(key);
        for field in 0..self.layout.field_count {
            let (bytes, rest) = value.split_at(self.length(key, field));
            if !(0..VARIANTS as u64).any(|write| self.field(hash, field, bytes.len(), write) == bytes) {
                return Err(format!("has a field {field} that was not written to it"));
            }
            value = rest;
        }
        Ok(())
    }

    /// The bytes of a field. They do not depend on the table, so that runs of `all` have the same sizes.
    fn length(&self, key: &[u8], field: usize) -> usize {
        match &self.layout.field_lengths {
            Lengths::Constant(length) => *length as usize,
            lengths => {
                let seed = mix(self.name_of_key(key)).wrapping_add(field as u64);
                lengths.choose(&mut Xoshiro256PlusPlus::seed_from_u64(seed)) as usize
            }
        }
    }

    /// The bytes of all fields in front of `field`.
    fn offset(&self, key: &[u8], field: usize) -> usize {
        (0..field).map(|earlier| self.length(key, earlier)).sum()
    }

    /// The content of a field in write number `write`, for the hash of a key.
    fn field(&self, hash: u64, field: usize, length: usize, write: u64) -> &[u8] {
        let variant = (write % VARIANTS as u64) as usize;
        let seed = mix(hash).wrapping_add(field as u64);
        &self.values.window(seed, variant + length)[variant..]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn layout(field_count: usize, field_length: usize) -> Layout {
        Layout {
            table: "usertable".to_owned(),
            key_prefix: "user".to_owned(),
            ordered: false,
            zero_padding: 1,
            field_count,
            field_lengths: Lengths::Constant(field_length as u64),
            value_format: ValueFormat::Random,
            verifies_content: true,
        }
    }

    #[test]
    fn keys_are_named_as_in_ycsb() {
        let hashed = Records::new(layout(1, 1));
        assert_eq!(hashed.key(0), "usertable:user6284781860667377211");
        assert!(hashed.key(0) < hashed.layout().end() && hashed.key(0).starts_with(b"usertable:user"));
        let ordered = Records::new(Layout {
            ordered: true,
            zero_padding: 8,
            ..layout(1, 1)
        });
        assert_eq!(ordered.key(5), "usertable:user00000005");
        assert_eq!(ordered.key(123_456_789), "usertable:user123456789");
        let padded = Records::new(Layout {
            zero_padding: 22,
            ..layout(1, 1)
        });
        assert_eq!(padded.key(0), "usertable:user0006284781860667377211");
        assert_eq!(padded.name_of_key(&padded.key(0)), 6_284_781_860_667_377_211);
    }

    #[test]
    #[ignore = "slow"]
    fn records_are_accepted_whichever_client_wrote_which_field() {
        for (count, length) in [(10, 100), (1, 16_384), (3, 9), (4, 1), (2, 2), (1, 0), (5, 16)] {
            let records = Records::new(layout(count, length));
            let key = records.key(7);
            let record = records.new_record(&key, 1);
            assert_eq!(record.len(), count * length);
            records.check(&key, &record).unwrap();
            let again = Records::new(layout(count, length));
            let mut changed = record.clone();
            for field in 0..count {
                changed = again.with_new_field(&key, &changed, field, 2);
                records.check(&key, &changed).unwrap();
            }
            assert_eq!(changed, records.new_record(&key, 2));
            assert_eq!(changed != record, length > 0, "{count} x {length}");
        }
    }

    #[test]
    fn only_one_field_is_changed() {
        let records = Records::new(layout(10, 100));
        let key = records.key(1);
        let old = records.new_record(&key, 5);
        let new = records.with_new_field(&key, &old, 3, 6);
        let changed: BTreeSet<usize> = (0..1_000)
            .filter(|at| old[*at] != new[*at])
            .map(|at| at / 100)
            .collect();
        assert_eq!(changed, BTreeSet::from([3]));
    }

    #[test]
    fn without_verifying_content_only_another_length_is_refused() {
        let records = Records::new(Layout {
            verifies_content: false,
            ..layout(4, 64)
        });
        let key = records.key(1);
        assert_eq!(records.check(&key, &[0; 256]), Ok(()));
        assert!(records.check(&key, &[0; 255]).is_err());
    }

    #[test]
    fn other_bytes_than_those_written_are_refused() {
        let records = Records::new(layout(4, 64));
        let (key, other) = (records.key(1), records.key(2));
        let record = records.new_record(&key, 9);
        assert!(records.check(&other, &record).unwrap_err().contains("field 0"));
        let short = records.check(&key, &record[..255]).unwrap_err();
        assert!(short.contains("255 bytes instead of 256"), "{short}");
        assert!(records.check(&key, b"").is_err());
        for at in 0..256 {
            let mut flipped = record.to_vec();
            flipped[at] ^= 1;
            let error = records.check(&key, &flipped).unwrap_err();
            assert!(error.contains(&format!("field {}", at / 64)), "{at}: {error}");
        }
        // Two fields of one write, exchanged.
        let exchanged = [&record[64..128], &record[..64], &record[128..]].concat();
        assert!(records.check(&key, &exchanged).is_err());
        // A field of another record.
        let mixed = [&record[..64], &records.new_record(&other, 9)[64..]].concat();
        assert!(records.check(&key, &mixed).unwrap_err().contains("field 1"));
    }
}
