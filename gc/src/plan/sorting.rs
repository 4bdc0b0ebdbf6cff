//! Jobs that move values down: they sort log segments into runs of L1, and merge runs into L2.
//!
//! A merge combines segments with similar key ranges, and narrows them by its *fan-in*, the mean number of
//! inputs that cover a key. Credit pays for only one merge of a value, so the search looks for the highest
//! fan-in. A manual run merges everything at once if the disk has space for that, and otherwise repeats the
//! search until no overlap is left.

use super::Planner;
use super::job_builder::JobBuilder;
use super::limits::Limits;
use super::segment_stat::SegmentStat;
use crate::credit::FREE_READS;

/// The inputs of a merge differ in width by at most this factor, unless there are only two. Otherwise every
/// merge of a few small runs would also rewrite the large one below them.
const WIDTH_RATIO_MAX: usize = 4;

/// Returns how many segments may cover one key without being merged.
pub(super) fn overlap_max(limits: &Limits) -> u64 {
    if limits.is_requested { 1 } else { FREE_READS }
}

impl<'a> Planner<'a> {
    /// Sorts the oldest log segments that are paid for.
    pub(super) fn log_batch(&self) -> Option<JobBuilder<'a>> {
        let stats = self.levels.l0.iter().copied();
        let paid = stats.filter(|stat| self.rule.pays_by_credit(stat));
        Some(JobBuilder::filled(paid, self.copy_bytes_max())).filter(|job| job.len() > 0)
    }

    /// Merges the [best inputs](best_inputs) at one key, and continues to the right while the job has room.
    ///
    /// The inputs end at different keys, so the outputs at both ends of a merge are sparse. Continuing with
    /// the segments of a similar width leaves fewer such ends.
    pub(super) fn merge(&self) -> Option<JobBuilder<'a>> {
        let spans = self.paid_spans();
        let mut copy_bytes_max = self.copy_bytes_max();
        if self.limits.is_requested {
            // Larger jobs save passes, which is worth exceeding the space limit for a while.
            copy_bytes_max = self
                .limits
                .requested_merge_bytes_max
                .min(self.limits.available_bytes / 2);
            let all = overlapping(&spans);
            if all.len() > 0 && all.copy_bytes <= copy_bytes_max {
                return Some(all);
            }
        }
        let inputs = best_inputs(&spans, self.limits, copy_bytes_max);
        let similar_widths = inputs.first()?.width() / 2..=inputs.last()?.width() * 2;
        let start = inputs.iter().map(|input| input.start).min()?;
        let mut end = inputs.iter().map(|input| input.end).max()?;
        let mut job = JobBuilder::default();
        inputs.iter().for_each(|input| job.push(input.stat));
        for span in spans {
            let is_input = inputs.iter().any(|input| input.stat.id == span.stat.id);
            if is_input || span.end <= start || !similar_widths.contains(&span.width()) {
                continue;
            }
            if span.start >= end || !job.fits(span.stat, copy_bytes_max) {
                break;
            }
            job.push(span.stat);
            end = end.max(span.end);
        }
        Some(job)
    }

    /// Returns the spans of the sorted segments whose merge is paid for, ordered by their start.
    fn paid_spans(&self) -> Vec<Span<'a>> {
        let mut segments = self.levels.sorted.clone();
        segments.retain(|segment| segment.stat.eligible && self.rule.pays_by_credit(segment.stat));
        let mut keys = Vec::from_iter(
            segments
                .iter()
                .flat_map(|segment| [&segment.keys.first, &segment.keys.last]),
        );
        keys.sort_unstable();
        Vec::from_iter(segments.iter().map(|segment| Span {
            stat: segment.stat,
            start: keys.partition_point(|key| **key < segment.keys.first),
            end: keys.partition_point(|key| **key <= segment.keys.last),
        }))
    }
}

/// The key range of a segment, as positions among the first and last keys of all segments to merge.
#[derive(Clone, Copy)]
struct Span<'a> {
    stat: &'a SegmentStat,
    start: usize,
    end: usize,
}

impl Span<'_> {
    fn width(&self) -> usize {
        self.end - self.start
    }
}

/// Returns a job with all `spans` that overlap another.
fn overlapping<'a>(spans: &[Span<'a>]) -> JobBuilder<'a> {
    let mut job = JobBuilder::default();
    let mut end = 0;
    for (span, later) in spans.iter().zip(1..) {
        if span.start < end || spans.get(later).is_some_and(|next| next.start < span.end) {
            job.push(span.stat);
        }
        end = end.max(span.end);
    }
    job
}

/// Returns the inputs with the highest fan-in at a key that too many segments cover, from narrow to wide.
///
/// At each such key, the search adds the covering segments to a job from narrow to wide, because one wide
/// input can spread the outputs over far more keys. For example, with a limit of three:
///
/// ```text
/// position  0 1 2 3 4 5 6 7 8 9
/// key       a b c k k k m m m z    width
/// A         -------------------    10
/// B           ---                   2
/// C, D, E         -----------       6 each
/// ```
///
/// Four segments cover `k`. The fan-in is the sum of the inputs' widths, divided by the width of their union:
/// 12 / 6 = 2 for C and D, 18 / 6 = 3 with E, and only 28 / 10 = 2.8 with A as well. So the job merges C, D
/// and E, which leaves two segments at `k`.
fn best_inputs<'a>(spans: &[Span<'a>], limits: &Limits, copy_bytes_max: u64) -> Vec<Span<'a>> {
    let mut best = Vec::new();
    let mut best_fan_in = 1.0;
    let mut covering = Vec::<Span<'a>>::new();
    let mut added = 0;
    for span in spans {
        covering.push(*span);
        added += 1;
        // Neighbouring keys have nearly the same segments. The search checks only a sample of the keys and
        // of the inputs, to limit its time.
        if added < covering.len() / 8 {
            continue;
        }
        added = 0;
        covering.retain(|other| other.end > span.start);
        if covering.len() as u64 <= overlap_max(limits) {
            continue;
        }
        covering.sort_by_key(Span::width);
        for narrowest in (0..covering.len()).step_by(1 + covering.len() / 16) {
            let mut inputs = Vec::<Span<'a>>::new();
            let mut copy_bytes = 0;
            let mut start = usize::MAX;
            let mut end = 0;
            let mut widths = 0;
            for input in covering.iter().skip(narrowest) {
                copy_bytes += input.stat.live_bytes;
                let fits = match inputs.as_slice() {
                    [first, _, ..] => {
                        copy_bytes <= copy_bytes_max && input.width() <= first.width() * WIDTH_RATIO_MAX
                    }
                    // The smallest possible merge only has to fit on the disk.
                    _ => copy_bytes <= limits.available_bytes,
                };
                if !fits {
                    break;
                }
                inputs.push(*input);
                (start, end) = (start.min(input.start), end.max(input.end));
                widths += input.width();
                let fan_in = widths as f64 / (end - start) as f64;
                if fan_in > best_fan_in {
                    best.clone_from(&inputs);
                    best_fan_in = fan_in;
                }
            }
        }
    }
    best
}
