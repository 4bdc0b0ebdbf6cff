//! Simulates a power failure of a [`crate::fs::CrashFs`].

use super::disk::{BLOCK_LEN, Disk, Inode};

/// A random number generator (splitmix64). A seed gives the same crash in every version.
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number from 0 to `max`, inclusive.
    fn up_to(&mut self, max: u64) -> u64 {
        match max.checked_add(1) {
            Some(bound) => self.next() % bound,
            None => self.next(),
        }
    }

    /// Returns true with a probability of `percent`.
    fn percent(&mut self, percent: u64) -> bool {
        self.next() % 100 < percent
    }
}

/// Chooses the percentage of unsynced writes that survive. Often all or none: these cases reveal wrong write
/// orders.
fn survival_percent(rng: &mut Rng) -> u64 {
    match rng.up_to(4) {
        0 => 0,
        1 => 100,
        _ => rng.up_to(100),
    }
}

/// Returns the disk after a power failure.
pub(super) fn crash_image(disk: &Disk, seed: u64) -> Disk {
    let mut rng = Rng::new(seed);
    let mut image = Disk {
        dirs: disk.dirs.clone(),
        next_inode: disk.next_inode,
        capacity: disk.capacity,
        ..Disk::default()
    };
    let sector_len = if rng.percent(50) { BLOCK_LEN } else { 8 * BLOCK_LEN };
    let percent = survival_percent(&mut rng);
    let mut names = disk.durable_names.clone();
    for change in &disk.name_changes {
        if rng.percent(percent) {
            change.apply(&mut names);
        }
    }
    for inode in names.values() {
        if let Some(from) = disk.inodes.get(inode) {
            let mut survivor = from.clone();
            drop_unsynced(&mut survivor, sector_len, &mut rng);
            image.inodes.insert(*inode, survivor);
        }
    }
    // If the removal of a file is lost, its directories exist again too.
    let parents = names.keys().flat_map(|path| path.ancestors().skip(1));
    image.dirs.extend(parents.map(std::path::Path::to_path_buf));
    image.names = names.clone();
    image.durable_names = names;
    image
}

/// Keeps some of the unsynced sectors, and a length between the synced and the current one.
fn drop_unsynced(inode: &mut Inode, sector_len: u64, rng: &mut Rng) {
    let percent = survival_percent(rng);
    let (old, new) = (inode.durable.len() as u64, inode.bytes.len() as u64);
    let len = if !inode.len_dirty {
        // Also after a failed sync, which marks the length as clean although it is not on disk.
        old
    } else {
        match rng.up_to(2) {
            0 => old,
            1 => new,
            _ => (old.min(new) + rng.up_to(old.abs_diff(new))) / sector_len * sector_len,
        }
        .clamp(old.min(new), old.max(new))
    };
    inode.durable.resize(len as usize, 0);
    let mut sector = None;
    for block in std::mem::take(&mut inode.dirty) {
        let number = block * BLOCK_LEN / sector_len;
        let is_kept = match sector {
            Some((last, is_kept)) if last == number => is_kept,
            _ => rng.percent(percent),
        };
        sector = Some((number, is_kept));
        if is_kept {
            inode.write_back(block);
        }
    }
    inode.bytes = inode.durable.clone();
    inode.len_dirty = false;
}
