//! The properties for the lengths of fields.

use rand::distr::weighted::WeightedIndex;

use crate::{
    errors::BenchError,
    workload::generators::Lengths,
    workload::properties::{Properties, read_file},
    workload::{RECORD_BYTES_MAX, usage},
};

#[derive(Clone, Copy)]
enum Kind {
    Constant,
    Uniform,
    Zipfian,
    Histogram,
}

/// Reads `fieldlengthdistribution`, and only the parameters that it uses.
pub(super) fn field_lengths(p: &mut Properties) -> Result<Lengths, BenchError> {
    let kinds = [
        ("constant", Kind::Constant),
        ("uniform", Kind::Uniform),
        ("zipfian", Kind::Zipfian),
        ("histogram", Kind::Histogram),
    ];
    match p
        .choice("fieldlengthdistribution", &kinds)?
        .unwrap_or(Kind::Constant)
    {
        Kind::Constant => longest(p).map(Lengths::Constant),
        Kind::Uniform => bounds(p).map(|(min, max)| Lengths::Uniform { min, max }),
        Kind::Zipfian => bounds(p).map(|(min, max)| Lengths::zipfian(min, max)),
        Kind::Histogram => {
            let path = p
                .text("fieldlengthhistogram")
                .unwrap_or_else(|| "hist.txt".to_owned());
            let text = read_file(path.as_ref(), "check the property fieldlengthhistogram")?;
            parse_histogram(&text).ok_or_else(|| {
                BenchError::Usage(format!(
                    "invalid histogram in {path}: expected a line `BlockSize BYTES`, and then lines \
                     `BUCKET COUNT` with at least one count above 0"
                ))
            })
        }
    }
}

fn longest(p: &mut Properties) -> Result<u64, BenchError> {
    Ok(p.whole("fieldlength", 0..=RECORD_BYTES_MAX)?.unwrap_or(100))
}

fn bounds(p: &mut Properties) -> Result<(u64, u64), BenchError> {
    let min = p.whole("minfieldlength", 0..=RECORD_BYTES_MAX)?.unwrap_or(1);
    let max = longest(p)?;
    if min > max {
        return usage(format!(
            "{} is above {}",
            p.place("minfieldlength"),
            p.place("fieldlength")
        ));
    }
    Ok((min, max))
}

/// Parses YCSB's histogram file. Bucket 0 counts the fields of one block.
fn parse_histogram(text: &str) -> Option<Lengths> {
    let mut lines = text.trim().lines();
    let block: u64 = lines.next()?.strip_prefix("BlockSize")?.trim().parse().ok()?;
    let mut lengths = Vec::new();
    let mut counts = Vec::<u64>::new();
    for line in lines {
        let (bucket, count) = line.split_once(char::is_whitespace)?;
        let blocks = u64::from(bucket.parse::<u32>().ok()?) + 1;
        lengths.push(blocks.saturating_mul(block));
        counts.push(count.trim().parse().ok()?);
    }
    let weights = WeightedIndex::new(counts).ok()?;
    Some(Lengths::Histogram { lengths, weights })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_selects_its_buckets() {
        let lengths = parse_histogram("BlockSize\t100\n0\t0\n1\t5\n2\t0\n").unwrap();
        assert_eq!((lengths.choose(&mut rand::rng()), lengths.max()), (200, 300));
        for text in ["", "0\t1", "BlockSize\t1\n0\t0", "BlockSize\t1\n0\tx"] {
            assert!(parse_histogram(text).is_none(), "{text:?}");
        }
    }
}
