//! Goal: only one process, of the node that it belongs to, can use a data directory, and errors name the
//! reason.
//! Method: each error once, on real directories.

use std::fs;
use std::sync::Arc;

use nezha_vlog::fs::{CrashFs, Fs, FsOperation, InjectedError};

use super::*;

fn identity() -> Identity {
    Identity {
        cluster_id: 0xc1_0000_0007,
        node_id: 2,
        incarnation: 77,
        name: "n2".to_owned(),
    }
}

#[test]
fn an_identity_is_created_once_and_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    assert_eq!(data.identity().unwrap(), None);
    data.create_identity(&identity(), "").unwrap();
    assert_eq!(data.identity().unwrap(), Some(identity()));
    assert!(matches!(
        data.create_identity(&identity(), ""),
        Err(DataDirError::Exists { .. })
    ));
    drop(data);
    assert_eq!(
        DataDir::open(dir.path()).unwrap().identity().unwrap(),
        Some(identity())
    );
}

#[test]
fn an_inherited_file_descriptor_does_not_keep_the_lock() {
    let dir = tempfile::tempdir().unwrap();
    let held = lock(dir.path()).unwrap();
    let _inherited = held.0.try_clone().unwrap();
    assert!(matches!(lock(dir.path()), Err(DataDirError::Locked { .. })));
    drop(held);
    lock(dir.path()).unwrap();
}

#[test]
fn a_reset_deletes_only_the_data_of_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    data.create_identity(&identity(), "").unwrap();
    data.create_store_dir(1).unwrap();
    data.write_current(1).unwrap();
    data.peers().unwrap().record_start(1, 7, 0, 1, "h:1").unwrap();
    for name in ["log", "lost+found", "store-backup"] {
        fs::create_dir(dir.path().join(name)).unwrap();
    }
    let new = Identity::fresh(0xc2, 9, "n2");
    data.reset(&new, Some(0xc1), "").unwrap();
    let mut names = data.fs().list(dir.path()).unwrap();
    names.sort();
    assert_eq!(
        names,
        ["IDENTITY", "LOCK", "lost+found", "store-backup"].map(PathBuf::from)
    );
    assert_eq!(data.identity().unwrap().as_ref(), Some(&new));
    data.expect(&new, Some("n2"), Some(0xc1)).unwrap();
}

/// The file system may otherwise lose the whole directory in a power cut, with all acknowledged writes.
#[test]
fn every_created_parent_directory_is_synced() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("a/b/c");
    fs::create_dir_all(&dir).unwrap();
    let open = |fs: &CrashFs| DataDir::open_on(Arc::new(fs.clone()), &dir);
    let fs = || {
        let fs = CrashFs::new();
        fs.create_dir_all(root.path()).unwrap();
        fs
    };
    for synced in 0..3 {
        let fs = fs();
        fs.inject(FsOperation::SyncDir, synced, InjectedError::Eio);
        assert!(open(&fs).is_err(), "{synced} of 3 directories are synced");
    }
    open(&fs()).unwrap();
}

#[test]
fn fresh_identities_differ_in_their_incarnation() {
    let (a, b) = (Identity::fresh(1, 1, "a"), Identity::fresh(1, 1, "a"));
    assert!(a.incarnation > 0 && a.incarnation != b.incarnation);
}

#[test]
fn names_that_would_break_the_file_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    for name in ["", "a\nb", &"x".repeat(129)] {
        let identity = Identity {
            name: name.to_owned(),
            ..identity()
        };
        assert!(
            matches!(
                data.create_identity(&identity, ""),
                Err(DataDirError::BadName { .. })
            ),
            "{name:?}"
        );
    }
}

#[test]
fn a_second_process_is_rejected_with_the_first_ones_pid() {
    let dir = tempfile::tempdir().unwrap();
    let first = DataDir::open(dir.path()).unwrap();
    let error = DataDir::open(dir.path()).unwrap_err();
    assert!(
        matches!(error, DataDirError::Locked { holder: Some(pid), .. } if pid == std::process::id()),
        "{error}"
    );
    assert!(error.to_string().contains("stop that process"), "{error}");
    drop(first);
    DataDir::open(dir.path()).unwrap();
}

#[test]
fn data_without_identity_is_rejected() {
    for found in ["log", "store-1", "CURRENT", "PEERS"] {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(found)).unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let error = data.identity().unwrap_err();
        assert!(
            matches!(&error, DataDirError::Missing { found: f, .. } if f == found),
            "{error}"
        );
        assert!(error.to_string().contains("kvctl member remove"), "{error}");
    }
}

#[test]
fn files_of_others_in_the_directory_are_no_data() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("kvd.pid"), "1").unwrap();
    assert_eq!(DataDir::open(dir.path()).unwrap().identity().unwrap(), None);
}

#[test]
fn the_directory_of_another_node_or_cluster_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    data.expect(&identity(), Some("n2"), Some(0xc1)).unwrap();
    data.expect(&identity(), None, None).unwrap();
    let error = data.expect(&identity(), Some("n3"), Some(0xc1)).unwrap_err();
    assert!(matches!(error, DataDirError::OtherNode { .. }), "{error}");
    assert!(error.to_string().contains("--name n2"), "{error}");
    let error = data.expect(&identity(), Some("n2"), Some(0xc2)).unwrap_err();
    assert!(matches!(error, DataDirError::OtherCluster { .. }), "{error}");
}

#[test]
fn a_flipped_bit_in_identity_or_peers_is_rejected_by_file() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    data.create_identity(&identity(), "").unwrap();
    data.peers().unwrap().record_start(3, 5, 0, 1, "h:1").unwrap();
    for name in ["IDENTITY", "PEERS"] {
        let path = dir.path().join(name);
        let mut bytes = fs::read(&path).unwrap();
        bytes[20] ^= 4;
        fs::write(&path, bytes).unwrap();
    }
    let error = data.identity().unwrap_err();
    assert!(
        matches!(&error, DataDirError::Corruption { path, .. } if path.ends_with("IDENTITY")),
        "{error}"
    );
    let error = data.peers().unwrap_err();
    assert!(
        matches!(&error, DataDirError::Corruption { path, .. } if path.ends_with("PEERS")),
        "{error}"
    );
}

#[test]
fn a_wiped_peer_is_rejected_and_its_record_is_never_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    let peers = data.peers().unwrap();
    assert_eq!(peers.check(3, 5, 1), Err(PeerError::Unannounced { id: 3 }));
    peers.record_start(3, 5, 0, 1, "h:1").unwrap();
    peers.record_start(1, 9, 0, 1, "h:2").unwrap();
    assert_eq!(peers.check(3, 5, 1), Ok(()));
    let wiped = PeerError::OtherIncarnation {
        id: 3,
        known: 5,
        got: 6,
    };
    assert_eq!(peers.check(3, 6, 1), Err(wiped));
    let error = peers.record_start(3, 6, 1, 2, "h:1").unwrap_err();
    assert!(matches!(error, RecordError::Rejected(refused) if refused == wiped));
    let reopened = data.peers().unwrap();
    assert_eq!(
        (reopened.known(1), reopened.known(3), reopened.known(2)),
        (Some(9), Some(5), None)
    );
    assert_eq!(reopened.addrs(), [(1, "h:2".to_owned()), (3, "h:1".to_owned())]);
}

/// Two members with their PEERS files, and the steps by which the first announces a start to the second.
struct Pair {
    dirs: [tempfile::TempDir; 2],
}

impl Pair {
    fn new() -> Pair {
        Pair {
            dirs: [(); 2].map(|()| tempfile::tempdir().unwrap()),
        }
    }

    fn peers(&self, which: usize) -> Peers {
        DataDir::open(self.dirs[which].path()).unwrap().peers().unwrap()
    }

    /// Announces a start of member 1 to member 2, with a crash after `steps` steps.
    fn announce(&self, steps: usize) -> Result<(), OlderCopy> {
        let (one, two) = (self.peers(0), self.peers(1));
        let recorded = two.starts(1).recorded;
        match one.find_older_copy(&one.records(), 2, two.starts(1)) {
            OlderCopy::None => {}
            other => return Err(other),
        }
        if steps > 0 {
            let start = one.next_own_start(2, 20).unwrap();
            if steps > 1 {
                two.record_start(1, 10, recorded, start, "h:1").unwrap();
                assert_eq!(two.check(1, 10, start), Ok(()));
            }
            if steps > 2 {
                one.own_start_recorded(2, 20, start).unwrap();
            }
        }
        Ok(())
    }

    fn copy(&self, which: usize) -> Vec<u8> {
        fs::read(self.dirs[which].path().join("PEERS")).unwrap()
    }

    fn restore(&self, which: usize, copy: &[u8]) {
        fs::write(self.dirs[which].path().join("PEERS"), copy).unwrap();
    }
}

#[test]
fn an_older_copy_is_rejected_as_often_as_it_starts() {
    let pair = Pair::new();
    pair.announce(3).unwrap();
    let (old, other) = (pair.copy(0), pair.copy(1));
    pair.announce(3).unwrap();
    let new = pair.copy(0);
    pair.restore(0, &old);
    for _ in 0..3 {
        assert_eq!(pair.announce(3), Err(OlderCopy::Local));
    }
    // The attempts of the copy do not affect the latest directory.
    pair.restore(0, &new);
    pair.announce(3).unwrap();
    // A cluster can start from copies that were made of all members at the same time.
    pair.restore(0, &old);
    pair.restore(1, &other);
    pair.announce(3).unwrap();
}

#[test]
fn a_member_that_forgot_a_start_is_the_older_one() {
    let pair = Pair::new();
    pair.announce(3).unwrap();
    let old = pair.copy(1);
    pair.announce(3).unwrap();
    pair.restore(1, &old);
    assert_eq!(pair.announce(3), Err(OlderCopy::Peer));
    // It also detects this itself, although the other member has recorded no later start of it.
    let (one, two) = (pair.peers(0), pair.peers(1));
    assert_eq!(
        two.find_older_copy(&two.records(), 1, one.starts(2)),
        OlderCopy::Local
    );
}

#[test]
fn a_crash_during_an_announcement_is_harmless() {
    for crashes in [[0, 1, 2], [2, 2, 1], [1, 2, 2]] {
        let pair = Pair::new();
        for steps in crashes {
            pair.announce(steps).unwrap();
            pair.announce(3).unwrap();
            // An older copy is detected also after a crash.
            let old = pair.copy(0);
            pair.announce(steps).unwrap();
            pair.announce(3).unwrap();
            let new = pair.copy(0);
            pair.restore(0, &old);
            assert_eq!(pair.announce(3), Err(OlderCopy::Local), "{crashes:?}");
            pair.restore(0, &new);
        }
    }
}

/// Two processes use copies of one directory: the members accept the one that announced its start last.
#[test]
fn a_second_copy_in_use_is_rejected() {
    let pair = Pair::new();
    pair.announce(3).unwrap();
    let two = pair.peers(1);
    two.record_start(1, 10, 1, 2, "h:1").unwrap();
    let superseded = two.record_start(1, 10, 1, 2, "h:1").unwrap_err();
    assert!(matches!(
        superseded,
        RecordError::Rejected(PeerError::Superseded { .. })
    ));
    assert!(matches!(
        two.check(1, 10, 1),
        Err(PeerError::Superseded { known: 2, got: 1, .. })
    ));
    assert!(matches!(two.check(1, 10, 3), Err(PeerError::OlderCopy { .. })));
}

/// Regression: each invented id was written to PEERS, which is rewritten for each.
#[test]
fn new_members_are_recorded_up_to_a_number() {
    let dir = tempfile::tempdir().unwrap();
    let peers = DataDir::open(dir.path()).unwrap().peers().unwrap();
    peers.set_remaining_new_members(1);
    peers.record_start(2, 5, 0, 1, "").unwrap();
    let refused = peers.record_start(3, 5, 0, 1, "").unwrap_err();
    assert!(matches!(
        refused,
        RecordError::Rejected(PeerError::TooMany { id: 3 })
    ));
    // The limit does not apply to recorded members.
    peers.record_start(2, 5, 1, 2, "").unwrap();
}

#[test]
fn a_dangling_link_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let link = dir.path().join("data");
    std::os::unix::fs::symlink("/no/such/disk", &link).unwrap();
    let error = DataDir::open(&link).unwrap_err();
    assert!(matches!(error, DataDirError::DanglingLink { .. }), "{error}");
    assert!(error.to_string().contains("/no/such/disk"), "{error}");
}

/// Regression: a start was announced to an older copy. The latest directory did not know it, and was
/// considered older.
#[test]
fn a_peer_with_an_older_copy_is_known_before_anything_is_announced_to_it() {
    let pair = Pair::new();
    pair.announce(3).unwrap();
    let old = pair.copy(0);
    pair.announce(3).unwrap();
    let latest = pair.copy(0);
    let find_older_copy = |copy: &[u8]| {
        pair.restore(0, copy);
        let (one, two) = (pair.peers(0), pair.peers(1));
        (
            two.find_older_copy(&two.records(), 1, one.starts(2)),
            one.find_older_copy(&one.records(), 2, two.starts(1)),
        )
    };
    assert_eq!(find_older_copy(&old), (OlderCopy::Peer, OlderCopy::Local));
    assert_eq!(find_older_copy(&latest), (OlderCopy::None, OlderCopy::None));

    // Member 1 announces its next start while its response is in flight: the response is outdated, but no
    // member is older.
    let before = pair.peers(1).records();
    let late = pair.peers(0).starts(2);
    pair.announce(3).unwrap();
    assert_eq!(pair.peers(1).find_older_copy(&before, 1, late), OlderCopy::None);
}
