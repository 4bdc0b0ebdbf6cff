//! Measures the write amplification of a run: the bytes that a member writes to disk per byte of keys and
//! values that it stores.
//!
//! Both counters come from the member, so the ratio stays right if other clients write as well. Every member
//! writes the same log, so any one that stays up for the whole run will do.

use std::time::Duration;

use crate::driver::WriteCounters;

/// The write amplification of one member during a run.
#[derive(Debug, PartialEq)]
pub(super) struct Amplification {
    pub(super) member: String,
    pub(super) ratio: f64,
}

impl Amplification {
    /// Compares counters that were read `elapsed` apart, and uses the first member that gives a valid result.
    pub(super) fn between(
        before: &[WriteCounters],
        after: &[WriteCounters],
        elapsed: Duration,
    ) -> Option<Self> {
        // A restart resets the counters.
        let mut survivors = after.iter().filter(|new| new.uptime >= elapsed);
        survivors.find_map(|new| {
            let old = before.iter().find(|old| old.member == new.member)?;
            let written = new.written_bytes.checked_sub(old.written_bytes)?;
            let put = new.put_bytes.checked_sub(old.put_bytes)?;
            (put > 0).then(|| Amplification {
                member: new.member.clone(),
                ratio: written as f64 / put as f64,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_with_continuous_counters_gives_a_number() {
        let counters = |member: &str, uptime, written_bytes, put_bytes| WriteCounters {
            member: member.to_owned(),
            uptime: Duration::from_secs(uptime),
            written_bytes,
            put_bytes,
        };
        let before = [counters("n1", 5, 50, 10), counters("n2", 5, 50, 10)];
        let measure =
            |after: &[WriteCounters]| Amplification::between(&before, after, Duration::from_secs(20));
        let restarted = counters("n1", 15, 900, 300);
        for (case, after) in [
            ("restarted", restarted.clone()),
            ("cut off from the puts", counters("n1", 25, 60, 10)),
            ("not seen before", counters("n3", 25, 1300, 1010)),
        ] {
            assert_eq!(measure(&[after]), None, "{case}");
        }
        let found = measure(&[restarted, counters("n2", 25, 1300, 1010)]).unwrap();
        assert_eq!((found.member.as_str(), found.ratio), ("n2", 1.25));
        let compressed = measure(&[counters("n1", 25, 300, 1010)]).unwrap();
        assert_eq!(compressed.ratio, 0.25);
    }
}
