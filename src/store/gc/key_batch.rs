//! Sorts the keys of a gc job's inputs in limited memory.

use bytes::Bytes;

/// A part of the keys of a gc job, limited in memory.
///
/// If the inputs have more keys, the job reads them again for the next batch, which starts at
/// [`KeyBatch::end`].
#[derive(Debug)]
pub(crate) struct KeyBatch {
    start: Bytes,
    end: Option<Bytes>,
    bytes: Vec<u8>,
    /// Start and end of each key in `bytes`.
    ranges: Vec<(u32, u32)>,
    /// Limit on the memory of the keys, in bytes; less than 2 GiB.
    memory_max: usize,
}

impl KeyBatch {
    /// An empty batch for keys from `start` on.
    pub(crate) fn new(start: Bytes, memory_max: usize) -> KeyBatch {
        KeyBatch {
            start,
            end: None,
            bytes: Vec::new(),
            ranges: Vec::new(),
            memory_max,
        }
    }

    /// Adds a key if it belongs to this batch. If the memory is full, the largest keys move to the next
    /// batch.
    pub(crate) fn push(&mut self, key: &[u8]) {
        if *key < *self.start || self.end.as_ref().is_some_and(|end| *key >= **end) {
            return;
        }
        self.append(key);
        if self.memory() <= self.memory_max {
            return;
        }
        self.sort();
        let kept = self.ranges.len().div_ceil(2);
        let bytes: usize = self.keys().map(<[u8]>::len).sum();
        // Removing the duplicates may free enough.
        if bytes + size_of_val(self.ranges.as_slice()) > self.memory_max / 2
            && let Some(&next) = self.ranges.get(kept)
        {
            self.end = Some(Bytes::copy_from_slice(key_at(&self.bytes, next)));
            self.ranges.truncate(kept);
        }
        // Frees the bytes of the other keys, and of duplicates.
        let (bytes, ranges) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.ranges));
        for range in ranges {
            self.append(key_at(&bytes, range));
        }
    }

    /// Sorts the keys and removes duplicates.
    pub(crate) fn sort(&mut self) {
        let bytes = &self.bytes;
        self.ranges
            .sort_unstable_by(|a, b| key_at(bytes, *a).cmp(key_at(bytes, *b)));
        self.ranges
            .dedup_by(|a, b| key_at(bytes, *a) == key_at(bytes, *b));
    }

    /// The keys of this batch.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.ranges.iter().map(|range| key_at(&self.bytes, *range))
    }

    /// First key of the next batch; `None` if this batch is the last one.
    pub(crate) fn end(&self) -> Option<Bytes> {
        self.end.clone()
    }

    fn append(&mut self, key: &[u8]) {
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(key);
        self.ranges.push((start, self.bytes.len() as u32));
    }

    fn memory(&self) -> usize {
        self.bytes.len() + size_of_val(self.ranges.as_slice())
    }
}

fn key_at(bytes: &[u8], (start, end): (u32, u32)) -> &[u8] {
    &bytes[start as usize..end as usize]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn batches_have_all_keys_in_order() {
        for seed in 0..50 {
            let mut rng = StdRng::seed_from_u64(seed);
            let key = |rng: &mut StdRng| vec![rng.random_range(0..40); rng.random_range(0..9)];
            let input: Vec<Vec<u8>> = (0..500).map(|_| key(&mut rng)).collect();
            let (mut read, mut batches, mut start) = (Vec::new(), 0, Some(Bytes::new()));
            while let Some(from) = start {
                let mut batch = KeyBatch::new(from, 400);
                for key in &input {
                    batch.push(key);
                    assert!(batch.memory() <= 400, "seed {seed}");
                }
                batch.sort();
                read.extend(batch.keys().map(<[u8]>::to_vec));
                start = batch.end();
                batches += 1;
            }
            let expected: BTreeSet<Vec<u8>> = input.into_iter().collect();
            assert_eq!(read, Vec::from_iter(expected), "seed {seed}");
            assert!(batches > 5, "seed {seed}: {batches} batches");
        }
    }
}
