//! Simulates GC during writes.

use nezha_vlog::SegmentId;
use rand::RngExt;

use super::segment::{Record, RunningJob};
use super::{RECORD_BYTES, SEGMENT_BYTES, Sim, check_job};
use crate::plan::{GcJob, GcReason};
use crate::policy::JobRequest;

/// Length of the log's records that the memory of a job holds, and so makes one run.
const RUN_BYTES: u64 = SEGMENT_BYTES * 5 / 2;

impl Sim {
    /// Returns the next job. Those of a requested run alternate with automatic ones.
    fn next_job(&mut self) -> Option<GcJob> {
        let prefers_run = self.metrics.jobs.values().sum::<u64>().is_multiple_of(2);
        if prefers_run {
            self.requested_job().or_else(|| self.automatic_job())
        } else {
            self.automatic_job().or_else(|| self.requested_job())
        }
    }

    fn requested_job(&mut self) -> Option<GcJob> {
        let run = self.member.run.take()?;
        let job = self.decide(Some(JobRequest::ManualRun(run.clone())))?;
        self.member.run = Some(run);
        Some(job)
    }

    fn automatic_job(&mut self) -> Option<GcJob> {
        let job = self.decide(Some(JobRequest::Automatic))?;
        check_job(&job, &self.stats(), self.usage(), &self.member.decisions.limits);
        Some(job)
    }

    /// Spends the copy budget on the running job and the next ones.
    pub(super) fn collect(&mut self) {
        loop {
            if self.running.is_none() {
                if !self.changed {
                    self.copy_budget = self.copy_budget.min(RECORD_BYTES as f64);
                    return;
                }
                self.changed = false;
                let Some(job) = self.next_job() else {
                    continue;
                };
                self.start(job);
            }
            while let Some(running) = &mut self.running {
                let Some(record) = running.rest.last().copied() else {
                    self.finish();
                    break;
                };
                if self.copy_budget < record.bytes as f64 {
                    return;
                }
                running.rest.pop();
                let live = self.index.get(&record.key);
                if live.is_some_and(|entry| entry.revision == record.revision) {
                    self.copy_budget -= record.bytes as f64;
                    self.metrics.copied_bytes += record.bytes;
                    if running.job.reason == GcReason::SmallFiles {
                        self.metrics.small_file_bytes += record.bytes;
                    }
                    running.append(record);
                }
            }
        }
    }

    pub(super) fn start(&mut self, job: GcJob) {
        let log_inputs = job.inputs.iter().filter(|id| id.is_log());
        self.member.purged = log_inputs.map(|id| id.get()).fold(self.member.purged, u64::max);
        *self.metrics.jobs.entry(job.reason).or_default() += 1;
        let mut runs = vec![Vec::new()];
        let mut buffered_bytes = 0;
        for id in &job.inputs {
            for record in &self.segments[id].records {
                if id.is_log() && buffered_bytes >= RUN_BYTES {
                    runs.push(Vec::new());
                    buffered_bytes = 0;
                }
                buffered_bytes += record.bytes;
                runs.last_mut()
                    .unwrap()
                    .extend(self.is_live(*id, record).then_some(*record));
            }
        }
        runs.iter_mut()
            .for_each(|run| run.sort_by_key(|record| record.key));
        let rest = Vec::from_iter(runs.into_iter().flatten().rev());
        let total: u64 = rest.iter().map(|record| record.bytes).sum();
        assert_eq!(total, job.copy_bytes, "{job:?}");
        let reserved = job.copy_bytes;
        self.file_bytes += reserved;
        self.running = Some(RunningJob {
            job,
            rest,
            outputs: Vec::new(),
            reserved,
        });
    }

    pub(super) fn is_live(&self, id: SegmentId, record: &Record) -> bool {
        let entry = self.index.get(&record.key);
        entry.is_some_and(|entry| entry.segment == id && entry.revision == record.revision)
    }

    fn finish(&mut self) {
        self.member.finished.extend(self.job_report());
        let running = self.running.take().unwrap();
        let job = running.job.clone();
        let first_output = self.value_segments + 1;
        self.install(running, 1000);
        if let Some(run) = &mut self.member.run {
            run.record_job(
                &job,
                (first_output..=self.value_segments).map(SegmentId::value_segment),
            );
        }
        for id in job.inputs {
            assert_eq!(self.segments[&id].live, 0, "{id} is an input");
            self.segments.get_mut(&id).unwrap().obsolete_after = Some(self.member.last_reader);
        }
    }

    /// Simulates a crash during the running job: some outputs exist, and some of their records are relocated.
    pub(in crate::plan) fn crash(&mut self) {
        if let Some(running) = self.running.take() {
            let relocated = self.rng.random_range(0..=1000);
            self.install(running, relocated);
        }
    }

    /// Adds the outputs of a job, and relocates `per_mille` of their records, in key order.
    fn install(&mut self, running: RunningJob, per_mille: u64) {
        self.file_bytes -= running.reserved;
        let records: usize = running.outputs.iter().map(|output| output.records.len()).sum();
        let mut rest = records as u64 * per_mille / 1000;
        for mut output in running.outputs {
            self.value_segments += 1;
            let id = SegmentId::value_segment(self.value_segments);
            self.file_bytes += output.bytes;
            let mut offset = 0;
            for record in &output.records {
                let entry = self.index.get_mut(&record.key);
                let entry = entry.filter(|entry| entry.revision == record.revision && rest > 0);
                rest = rest.saturating_sub(1);
                if let Some(entry) = entry {
                    self.segments.get_mut(&entry.segment).unwrap().live -= record.bytes;
                    entry.segment = id;
                    entry.offset = offset;
                    output.live += record.bytes;
                }
                offset += record.bytes;
            }
            self.segments.insert(id, output);
        }
        self.changed = true;
    }

    /// Runs GC without writes until there is no job left, and returns the number of jobs.
    pub(in crate::plan) fn run_gc(&mut self) -> u64 {
        let jobs = |sim: &Sim| sim.metrics.jobs.values().sum::<u64>();
        let before = jobs(self);
        self.changed = true;
        while self.running.is_some() || self.changed {
            self.copy_budget = SEGMENT_BYTES as f64;
            self.collect();
            let most = 20 * self.segments.len() as u64 + 100;
            assert!(
                jobs(self) - before < most,
                "gc does not end: {:?}",
                self.metrics.jobs
            );
        }
        jobs(self) - before
    }
}
