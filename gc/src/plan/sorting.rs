//! Jobs that sort: they turn log segments into L1 runs, and merge runs where too many overlap.
//!
//! The same two rules serve scans, a store that has outgrown its memory, and a manual run that has no space
//! for the full job. Only the [`Limits`] differ, which say which segments count and how much disorder may
//! stay.
//!
//! Merges are tiered: they combine segments with similar key ranges. Each merge narrows a segment's key range
//! by its *fan-in*, the mean number of inputs that cover a key, so the number of times a value is copied
//! grows only with the logarithm of the store size. Merging into a single bottom run has no such bound: in a
//! large store, one segment of a new run overlaps more of that run than a job may copy.

use super::debt::Debt;
use super::job::GcReason;
use super::job_builder::JobBuilder;
use super::levels::Levels;
use super::limits::{FINISHED_OVERLAP_MAX, Limits};
use super::pressure::Pressure;
use super::segment_stat::SegmentStat;

/// A merge with a lower fan-in narrows key ranges too little to be worth the copying, unless it finishes a
/// sort.
const FAN_IN_MIN: f64 = 2.5;
/// The inputs of a merge differ in width by at most this factor, unless there are only two. Otherwise every
/// merge of a few small runs would also rewrite the large one below them.
const WIDTH_RATIO_MAX: usize = 4;

/// Returns the job for the part of `debt` that is further over its limit, or else for the other part.
pub(super) fn next_job<'a>(
    levels: &Levels<'a>,
    debt: &Debt,
    pressure: &Pressure,
    limits: &Limits,
) -> Option<(GcReason, JobBuilder<'a>)> {
    let mut wanted_bytes = pressure.usual_job_bytes(limits);
    if limits.sorts_in_large_jobs {
        wanted_bytes = pressure.spare_bytes().clamp(wanted_bytes, limits.job_bytes_max);
    }
    let copy_bytes_max = pressure.copy_bytes_max(wanted_bytes, limits);
    let batch = || Some((GcReason::L0Debt, log_batch(levels, debt, limits, copy_bytes_max)?));
    let merge = || Some((GcReason::Overlap, merge(levels, debt, limits, copy_bytes_max)?));
    if debt.overlap_per_mille() > debt.l0_per_mille() {
        merge().or_else(batch)
    } else {
        batch().or_else(merge)
    }
}

/// Sorts the oldest log segments until the debt falls to half its limit. Leaving the newer ones gives their
/// values time to be overwritten, which saves copying them.
fn log_batch<'a>(
    levels: &Levels<'a>,
    debt: &Debt,
    limits: &Limits,
    copy_bytes_max: u64,
) -> Option<JobBuilder<'a>> {
    if debt.l0_bytes <= debt.l0_bytes_max {
        return None;
    }
    let mut job = JobBuilder::default();
    for stat in levels.l0.iter().filter(|stat| limits.should_sort(stat)) {
        if debt.l0_bytes - job.input_bytes <= debt.l0_bytes_max / 2 || !job.fits(stat, copy_bytes_max) {
            break;
        }
        job.push(stat);
    }
    Some(job)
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

/// Returns the spans of the sorted segments that a job may merge, ordered by their start.
fn spans<'a>(levels: &Levels<'a>, limits: &Limits) -> Vec<Span<'a>> {
    let mut segments = levels.sorted.clone();
    segments.retain(|segment| segment.stat.eligible && limits.should_sort(segment.stat));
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

/// Merges the [best inputs](best_inputs) at one key, and continues to the right while the job has room.
///
/// The inputs end at different keys, so the outputs at both ends of a merge are sparse, and may have to be
/// merged again. Continuing with the segments of a similar width leaves fewer such ends.
fn merge<'a>(
    levels: &Levels<'a>,
    debt: &Debt,
    limits: &Limits,
    copy_bytes_max: u64,
) -> Option<JobBuilder<'a>> {
    if debt.overlap <= debt.overlap_max {
        return None;
    }
    let spans = spans(levels, limits);
    let inputs = best_inputs(&spans, limits, copy_bytes_max);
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

/// Returns the inputs with the highest fan-in at a key that too many segments cover, from narrow to wide.
///
/// At each such key, the search adds the covering segments to a job from narrow to wide, because one wide
/// input can spread the outputs over far more keys. For example, with `overlap_max` 3:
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
    let mut best_fan_in = if limits.overlap_max > FINISHED_OVERLAP_MAX {
        FAN_IN_MIN
    } else {
        1.0
    };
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
        if covering.len() <= limits.overlap_max as usize {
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
