//! Goal: a crash at any step of a GC job, a repair, a snapshot transfer, an install or the following open
//! loses no write, leaves no obsolete file, and never mixes two stores (I4, I5, I6).
//! Method: file system and index report each step that changes durable state. Before and after each step, the
//! test simulates a killed process and power cuts on copies: any part of the unsynced bytes survives, and any
//! prefix of the unflushed commits. It opens each copy, compares it with a model and with the needed files,
//! runs GC, and writes to it. The tables below list the expected kinds of steps. A test fails if it does not
//! reach one of them, or if it reaches another one.

mod ports;
mod recorder;
mod subject;

use std::ops::ControlFlow;

use nezha_gc::plan::GcJob;
use nezha_seeds::{PrintSeedOnPanic, seeds};
use nezha_vlog::encode_record;
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::recorder::{Action, Counts, Phase, Step, Target};
use self::subject::{Installed, Subject, add, write};
use super::corruption::flip_at;
use crate::gc::tests::{inputs, job};
use crate::gc::{GcStep, rewrite};
use crate::index::{AppliedState, ScanItem, ScanRange};
use crate::snapshot::stager::SnapshotStager;
use crate::snapshot::tests::{meta, snapshot, stage};
use crate::*;

/// Expected kinds of steps of one phase.
type Expected = (Phase, &'static [(Action, Target)]);

const APPEND: &[(Action, Target)] = &[
    (Action::Write, Target::LogSegment),
    (Action::Sync, Target::LogSegment),
];
const APPLY: &[(Action, Target)] = &[(Action::Commit, Target::ApplyBatch)];
/// A write that starts the next log segment.
const ROTATE: &[(Action, Target)] = &[
    (Action::Create, Target::LogSegment),
    (Action::SyncDir, Target::LogDir),
];
const CREATE: &[(Action, Target)] = &[(Action::Create, Target::ValueTemporary)];
const COMPLETE: &[(Action, Target)] = &[
    (Action::Write, Target::ValueTemporary),
    (Action::Sync, Target::ValueTemporary),
    (Action::Rename, Target::ValueSegment),
    (Action::SyncDir, Target::ValuesDir),
];
const RELOCATE: &[(Action, Target)] = &[(Action::Commit, Target::RelocationBatch)];
const FLUSH: &[(Action, Target)] = &[(Action::Flush, Target::Index)];
const UNLINK_LOG: &[(Action, Target)] = &[
    (Action::Unlink, Target::LogSegment),
    (Action::SyncDir, Target::LogDir),
];
const UNLINK_VALUES: &[(Action, Target)] = &[
    (Action::Unlink, Target::ValueSegment),
    (Action::SyncDir, Target::ValuesDir),
];
const SWITCH: &[(Action, Target)] = &[
    (Action::Create, Target::CurrentTemporary),
    (Action::Write, Target::CurrentTemporary),
    (Action::Sync, Target::CurrentTemporary),
    (Action::Rename, Target::Current),
    (Action::SyncDir, Target::DataDir),
];
const REMOVE_STORE: &[(Action, Target)] = &[
    (Action::RemoveTree, Target::StoreDir),
    (Action::Forget, Target::Index),
];
/// Steps of each open.
const RECOVER: &[(Action, Target)] = &[
    (Action::SyncDir, Target::DataDir),
    (Action::Write, Target::LogSegment),
    (Action::Sync, Target::LogSegment),
    (Action::SyncDir, Target::LogDir),
    (Action::MakeDir, Target::ValuesDir),
];
const UNLINK_TEMPORARY: &[(Action, Target)] = &[(Action::Unlink, Target::ValueTemporary)];
const UNLINK_CURRENT_TEMPORARY: &[(Action, Target)] = &[(Action::Unlink, Target::CurrentTemporary)];

const JOB_STEPS: &[Expected] = &[
    (Phase::Purge, FLUSH),
    (Phase::Purge, APPEND),
    (Phase::RewriteLog, CREATE),
    (Phase::RewriteLog, COMPLETE),
    (Phase::RewriteLog, RELOCATE),
    (Phase::RewriteLog, APPEND),
    (Phase::RewriteLog, APPLY),
    (Phase::RewriteLog, ROTATE),
    (Phase::RewriteLog, FLUSH),
    (Phase::DeleteLog, UNLINK_LOG),
    (Phase::RewriteSorted, CREATE),
    (Phase::RewriteSorted, COMPLETE),
    (Phase::RewriteSorted, RELOCATE),
    (Phase::RewriteSorted, APPEND),
    (Phase::RewriteSorted, APPLY),
    (Phase::RewriteSorted, ROTATE),
    (Phase::RewriteSorted, FLUSH),
    (Phase::DeleteSorted, UNLINK_VALUES),
    (Phase::DeleteSorted, UNLINK_LOG),
    (Phase::Reopen, RECOVER),
    (Phase::Reopen, UNLINK_TEMPORARY),
    (Phase::Reopen, UNLINK_VALUES),
    (Phase::Reopen, UNLINK_LOG),
];

const TRANSFER_STEPS: &[Expected] = &[
    (Phase::Send, FLUSH),
    (Phase::Send, &[(Action::Send, Target::Chunk)]),
    (Phase::RewriteWhileSending, CREATE),
    (Phase::RewriteWhileSending, COMPLETE),
    (Phase::RewriteWhileSending, RELOCATE),
    (Phase::RewriteWhileSending, FLUSH),
    (Phase::DeleteAfterSending, UNLINK_LOG),
    (
        Phase::Stage,
        &[
            (Action::MakeDir, Target::ValuesDir),
            (Action::MakeDir, Target::Index),
        ],
    ),
    (Phase::Stage, CREATE),
    (Phase::Stage, COMPLETE),
    (Phase::Stage, &[(Action::Commit, Target::StagingBatch)]),
    (Phase::Finish, COMPLETE),
    (Phase::Finish, &[(Action::Commit, Target::StagingBatch)]),
    (Phase::Finish, FLUSH),
    (
        Phase::Finish,
        &[
            (Action::SyncDir, Target::StoreDir),
            (Action::SyncDir, Target::DataDir),
            (Action::MakeDir, Target::ValuesDir),
        ],
    ),
    (Phase::Install, SWITCH),
    (Phase::PurgeInstalled, APPEND),
    (Phase::DeleteReplaced, REMOVE_STORE),
    (Phase::Continue, APPEND),
    (Phase::Continue, APPLY),
    (Phase::Reopen, RECOVER),
    (Phase::Reopen, UNLINK_TEMPORARY),
    (Phase::Reopen, UNLINK_VALUES),
    (Phase::Reopen, UNLINK_LOG),
    (Phase::Reopen, UNLINK_CURRENT_TEMPORARY),
    (Phase::Reopen, REMOVE_STORE),
];

const REPLACED_STEPS: &[Expected] = &[
    (Phase::RewriteReplaced, CREATE),
    (Phase::RewriteReplaced, COMPLETE),
    (Phase::RewriteReplaced, RELOCATE),
    (Phase::RewriteReplaced, SWITCH),
    (Phase::PurgeInstalled, APPEND),
    (Phase::DeleteReplaced, REMOVE_STORE),
    (Phase::Continue, APPEND),
    (Phase::Continue, APPLY),
    (Phase::Reopen, RECOVER),
    (Phase::Reopen, UNLINK_TEMPORARY),
    (Phase::Reopen, UNLINK_VALUES),
    (Phase::Reopen, UNLINK_LOG),
    (Phase::Reopen, UNLINK_CURRENT_TEMPORARY),
    (Phase::Reopen, REMOVE_STORE),
];

const REPAIR_STEPS: &[Expected] = &[
    (
        Phase::Repair,
        &[(Action::Write, Target::Marks), (Action::Sync, Target::Marks)],
    ),
    (Phase::Repair, ROTATE),
    (Phase::Repair, APPEND),
    (Phase::Repair, CREATE),
    (Phase::Repair, COMPLETE),
    (Phase::Repair, RELOCATE),
    (Phase::Repair, FLUSH),
    (Phase::Repair, UNLINK_LOG),
    (Phase::Repair, UNLINK_VALUES),
    (Phase::Reopen, RECOVER),
    (Phase::Reopen, UNLINK_TEMPORARY),
    (Phase::Reopen, UNLINK_VALUES),
];

/// Runs `job` while clients write. Returns the number of copied records that they overwrote.
fn run_gc_while_writing(subject: &mut Subject, job: &GcJob, rng: &mut StdRng) -> u64 {
    let Subject { node, model, .. } = subject;
    let store = &*node.store.clone();
    let mut records = 0;
    let segments = store.log().segments().len();
    let mut on_step = |step| {
        if matches!(step, GcStep::Search(_)) {
            return ControlFlow::Continue(());
        }
        records += 1;
        if records % 3 == 0 {
            write(node, model, rng);
        }
        // Once, write until the log starts a new segment.
        while records == 3 && store.log().segments().len() == segments {
            write(node, model, rng);
        }
        ControlFlow::Continue(())
    };
    let done = rewrite(store, job, store.reader().super_version().number, &mut on_step).unwrap();
    assert!(done.finished);
    done.overtaken
}

/// Runs a job over log segments, and one over log and value segments. Returns the steps, and the number of
/// copied records that clients overwrote.
fn run_jobs(seed: u64) -> (Counts, u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut subject = Subject::new(seed);
    subject.fill(4, &mut rng);
    subject.recorder.enter(Phase::Purge);
    subject.node.purge();
    let mut overtaken = 0;
    for (rewrite, delete, level) in [
        (Phase::RewriteLog, Phase::DeleteLog, 1),
        (Phase::RewriteSorted, Phase::DeleteSorted, 2),
    ] {
        subject.recorder.enter(rewrite);
        let job = job(inputs(&subject.node), level);
        overtaken += run_gc_while_writing(&mut subject, &job, &mut rng);
        subject.recorder.enter(delete);
        let deleted = subject.node.store.delete_obsolete_files().unwrap();
        assert_eq!((deleted.pinned, deleted.files), (0, job.inputs.len() as u64));
        subject.recorder.enter(None);
        assert_eq!(subject.node.rows(), subject.model().rows());
        subject.fill(4, &mut rng);
        subject.node.purge();
    }
    (subject.counts(), overtaken)
}

#[test]
fn crash_at_any_step_of_a_gc_job() {
    let mut total = Counts::new();
    let mut overtaken = 0;
    for seed in seeds(6) {
        let _guard = PrintSeedOnPanic(seed);
        let (counts, count) = run_jobs(seed);
        add(&mut total, counts);
        overtaken += count;
    }
    assert_steps(&total, JOB_STEPS);
    assert!(overtaken > 0, "no write raced with a job");
}

/// Sends a snapshot from one node to another, while a GC job runs at the sender.
fn send(sender: &Subject, receiver: &Subject) -> SnapshotStager {
    sender.recorder.enter(Phase::Send);
    sender.node.store.flush().unwrap();
    let super_version = sender.node.store.reader().super_version();
    receiver.recorder.enter(Phase::Stage);
    let mut staging = receiver.node.store.stage().unwrap();
    let mut rows = 0;
    let mut deleted = crate::gc::obsolete_files::DeletedFiles::default();
    let mut visit = |item| {
        let ScanItem::Row { key, entry } = item else {
            return ControlFlow::Continue(());
        };
        if rows % 5 == 0 {
            sender.recorder.step(Action::Send, Target::Chunk, || ());
        }
        if rows == 5 {
            sender.recorder.enter(Phase::RewriteWhileSending);
            let node = &sender.node;
            let number = super_version.number;
            let job = job(inputs(node), 1);
            let done = rewrite(&node.store, &job, number, &mut |_| ControlFlow::Continue(())).unwrap();
            assert!(done.finished);
            deleted = node.store.delete_obsolete_files().unwrap();
            sender.recorder.enter(Phase::Send);
        }
        rows += 1;
        let record = match super_version.read_record(&entry, &key).unwrap() {
            Some(record) => record,
            None => encode_record(entry.log_index, &key, &super_version.read(&entry, &key).unwrap()),
        };
        staging.push((&entry).into(), record).unwrap();
        ControlFlow::Continue(())
    };
    super_version.index().scan(&ScanRange::all(), &mut visit).unwrap();
    assert_eq!(
        (deleted.pinned, deleted.files),
        (1, 0),
        "the transfer pins the SuperVersion"
    );
    drop(super_version);
    sender.recorder.enter(Phase::DeleteAfterSending);
    let deleted = sender.node.store.delete_obsolete_files().unwrap();
    assert!(deleted.pinned == 0 && deleted.files > 0, "{deleted:?}");
    staging
}

/// Creates a receiver that already has log and value segments.
fn receiver(seed: u64, rng: &mut StdRng) -> Subject {
    let mut receiver = Subject::new(seed);
    receiver.fill(3, rng);
    receiver.node.purge();
    let job = job(inputs(&receiver.node), 1);
    run_gc_while_writing(&mut receiver, &job, rng);
    receiver.node.store.delete_obsolete_files().unwrap();
    receiver
}

fn install(store: &Store, staged: StagedSnapshot, model: &parking_lot::Mutex<subject::Promised>) {
    let set = |installed| model.lock().installed = installed;
    set(Installed::Maybe);
    store.install(&staged).unwrap();
    set(Installed::Yes);
}

/// Purges the log, deletes the replaced store, and writes.
fn continue_after_install(receiver: &mut Subject, at: LogId, rng: &mut StdRng) {
    receiver.recorder.enter(Phase::PurgeInstalled);
    receiver
        .node
        .store
        .log()
        .purge(at, Box::new(|done| done.unwrap()))
        .unwrap();
    receiver.node.step();
    receiver.recorder.enter(Phase::DeleteReplaced);
    assert_eq!(receiver.node.store.delete_obsolete_files().unwrap().pinned, 0);
    receiver.recorder.enter(Phase::Continue);
    for _ in 0..3 {
        receiver.write(rng);
    }
    receiver.recorder.enter(None);
    assert_eq!(receiver.node.rows(), receiver.model().rows());
}

#[test]
fn crash_at_any_step_of_a_snapshot_transfer() {
    let mut total = Counts::new();
    for seed in seeds(6) {
        let _guard = PrintSeedOnPanic(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut receiver = receiver(seed, &mut rng);
        let mut sender = Subject::new(seed);
        while sender.node.last() <= receiver.node.last() {
            sender.fill(4, &mut rng);
            sender.write(&mut rng);
        }
        // Its record leaves the receiver's last value segment unfinished.
        sender.put(b"last", &[7; 20]);
        sender.node.purge();
        let at = sender.node.store.log().last_log_id().unwrap();
        receiver.model().new.insert(at.index, sender.model().rows());
        let staging = send(&sender, &receiver);
        receiver.recorder.enter(Phase::Finish);
        let staged = staging
            .finish(AppliedState {
                applied: Some(at),
                ..meta()
            })
            .unwrap();
        receiver.recorder.enter(Phase::Install);
        install(&receiver.node.store, staged, &receiver.model);
        continue_after_install(&mut receiver, at, &mut rng);
        add(&mut total, sender.counts());
        add(&mut total, receiver.counts());
    }
    assert_steps(&total, TRANSFER_STEPS);
}

/// An install stops the GC job in the replaced store.
#[test]
fn crash_at_any_step_of_a_job_that_an_install_stops() {
    let mut total = Counts::new();
    for seed in seeds(6) {
        let _guard = PrintSeedOnPanic(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut receiver = receiver(seed, &mut rng);
        receiver.node.purge();
        let rows = snapshot(seed, 20);
        let mut staged = Some(stage(&receiver.node.store, &rows).unwrap());
        let at = meta().applied.unwrap();
        receiver.model().new.insert(at.index, rows);
        receiver.recorder.enter(Phase::RewriteReplaced);
        let store = &receiver.node.store;
        let model = &receiver.model;
        let mut records = 0;
        let mut on_step = |step| {
            records += u64::from(matches!(step, GcStep::Copy(_)));
            if records == 9
                && let Some(staged) = staged.take()
            {
                install(store, staged, model);
            }
            ControlFlow::Continue(())
        };
        let job = job(inputs(&receiver.node), 2);
        let done = rewrite(store, &job, store.reader().super_version().number, &mut on_step).unwrap();
        assert!(!done.finished && done.records >= 9, "{done:?}");
        continue_after_install(&mut receiver, at, &mut rng);
        add(&mut total, receiver.counts());
    }
    assert_steps(&total, REPLACED_STEPS);
}

#[test]
fn crash_at_any_step_of_a_repair() {
    let mut total = Counts::new();
    for seed in seeds(3) {
        let _guard = PrintSeedOnPanic(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut subject = receiver(seed, &mut rng);
        // Recovery refuses a corrupt last write.
        let long_values = |subject: &Subject| {
            let mut rows = subject.model().rows();
            let last = subject.node.last();
            rows.retain(|_, (value, index)| value.len() >= 1000 && *index < last);
            rows
        };
        let is_active = |subject: &Subject, index: u64| {
            let active = subject.node.store.log().segments().pop().unwrap();
            active.first.is_some_and(|first| first <= index)
        };
        while !long_values(&subject)
            .values()
            .any(|(_, index)| is_active(&subject, *index))
        {
            subject.write(&mut rng);
        }
        for key in long_values(&subject).keys() {
            // Near the start of the value, which may be compressed to a few bytes.
            flip_at(&subject.recorder.disk, &subject.node, key, 35);
        }
        subject.node.store.reader().marks().save();
        subject.model().is_corrupt = true;
        let model = subject.model().clone();
        subject.recorder.enter(Phase::Repair);
        model.repair(&mut subject.node);
        subject.recorder.enter(None);
        assert_eq!(subject.node.rows(), subject.model().rows());
        add(&mut total, subject.counts());
    }
    assert_steps(&total, REPAIR_STEPS);
}

/// Asserts that exactly the expected kinds of steps were reached.
fn assert_steps(counts: &Counts, expected: &[Expected]) {
    for ((phase, action, target), count) in counts {
        println!("{phase:?}: {action:?} {target:?}: {count}");
    }
    let expected = expected.iter().flat_map(|(phase, steps)| {
        let of_phase = |&(action, target): &(Action, Target)| (*phase, action, target);
        steps.iter().map(of_phase)
    });
    let expected: std::collections::BTreeSet<Step> = expected.collect();
    let never: Vec<&Step> = expected
        .iter()
        .filter(|step| !counts.contains_key(step))
        .collect();
    let unexpected: Vec<&Step> = counts.keys().filter(|step| !expected.contains(step)).collect();
    assert!(never.is_empty(), "never reached: {never:?}");
    assert!(unexpected.is_empty(), "unexpected: {unexpected:?}");
}
