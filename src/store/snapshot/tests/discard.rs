//! Goal: a discarded store keeps all that Raft relies on, never passes for an empty store, and frees its
//! files (I19).
//! Method: a store with several log segments and one unapplied entry, on `CrashFs`.

use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::{AlarmRequest, AlarmType};
use nezha_api::log::request::Request;
use nezha_vlog::fs::{CrashFs, FsOperation};

use crate::index::{IndexError, MapEngine, ScanRange};
use crate::tests::fixture::{Fixture, RocksBelow, id};
use crate::*;

const APPLIED: u64 = 21;

fn filled(mut node: Fixture) -> Fixture {
    for key in 0..20 {
        node.put(&[key], &[key; 4000]);
    }
    node.request(Request::Alarm(AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 2,
        alarm: AlarmType::Nospace.into(),
    }));
    node.apply();
    node.store.flush().unwrap();
    node.put(b"unapplied", b"value");
    node
}

fn assert_discarded(store: &Store) {
    let index = store.reader().index();
    assert!(matches!(index.get(&[0]), Err(IndexError::Discarded)));
    let scanned = index.scan(&ScanRange::all(), &mut |_| std::ops::ControlFlow::Continue(()));
    assert!(matches!(scanned, Err(IndexError::Discarded)));
    assert!(export(&store.reader().super_version(), Vec::new(), |_| ()).is_err());
    let entries = store.log().entries_without_values(APPLIED + 1..APPLIED + 2, 16);
    let applied = store.apply(entries.unwrap(), &ApplyContext::default());
    assert!(matches!(applied, Err(IndexError::Discarded)));

    assert_eq!(index.state().applied, Some(id(APPLIED)));
    assert_eq!(store.log().last_log_id(), Some(id(APPLIED + 1)));
    assert_eq!(store.log().vote().unwrap().term, 1);
    assert!(store.reader().system().alarms().has(AlarmType::Nospace));
}

#[test]
fn a_discarded_store_frees_its_files_and_stays_discarded_until_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let fs = CrashFs::new();
    let open = || Fixture::open(Arc::new(fs.clone()), Arc::new(RocksBelow(dir.path().into()))).unwrap();
    let mut node = filled(open());
    assert!(!node.store.discard(APPLIED).unwrap(), "an outdated permission");
    assert!(node.store.log().segments_up_to(APPLIED).len() > 2);

    assert!(node.store.discard(APPLIED + 1).unwrap());
    node.purge();
    node.store.delete_discarded_files().unwrap();
    assert!(node.store.log().segments_up_to(APPLIED).is_empty());
    assert_eq!(node.store.data().stores().unwrap(), [2]);
    assert_discarded(&node.store);

    drop(node);
    let node = open();
    assert_discarded(&node.store);
    let staged = node.store.stage().unwrap().finish(super::meta()).unwrap();
    node.store.install(&staged).unwrap();
    assert!(!node.store.reader().is_discarded());
    assert_eq!(node.store.reader().index().get(&[0]).unwrap(), None);
}

#[test]
fn a_power_cut_leaves_the_whole_store_or_a_discarded_one() {
    let mut outcomes = Vec::new();
    for step in 0.. {
        let fs = CrashFs::new();
        let engine = Arc::new(MapEngine::default());
        let node = filled(Fixture::in_memory(&fs, &engine));
        let rows = node.rows();
        fs.halt_at(FsOperation::Any, step);
        let is_complete = node.store.discard(u64::MAX).is_ok() && !fs.is_halted();

        let node = Fixture::in_memory(&fs.crash(step), &Arc::new(engine.after_crash(|_| 0)));
        let is_discarded = node.store.reader().is_discarded();
        if is_discarded {
            assert_discarded(&node.store);
        } else {
            assert_eq!(node.rows(), rows, "step {step}");
        }
        outcomes.push(is_discarded);
        if is_complete {
            break;
        }
    }
    assert_eq!((outcomes.first(), outcomes.last()), (Some(&false), Some(&true)));
}
