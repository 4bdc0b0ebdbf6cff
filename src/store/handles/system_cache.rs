//! Caches the system table rows that every request checks, so that async workers never wait for the index.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::index::{Index, IndexError};
use crate::system::auth::{Auth, AuthState};
use crate::system::{Alarms, Backups, ImportState};

/// The users, the alarms, and the progress of backups and imports in the live store. Apply and the install of
/// a snapshot keep it current.
pub struct SystemCache {
    pub(crate) auth: Auth,
    pub(crate) alarms: ArcSwap<Alarms>,
    pub(crate) backups: ArcSwap<Backups>,
    /// When apply has last recorded the progress of a continuous backup.
    pub(crate) backup_progress_at: Mutex<Option<Instant>>,
    pub(crate) import_state: ArcSwap<ImportState>,
    /// See [`SystemCache::take_earliest_deadline_ms`].
    earliest_deadline_ms: AtomicU64,
}

impl SystemCache {
    pub(super) fn read(index: &dyn Index) -> Result<Self, IndexError> {
        let auth = Auth::default();
        auth.replace(AuthState::read(index)?);
        Ok(Self {
            auth,
            alarms: ArcSwap::from_pointee(Alarms::read(index)?),
            backups: ArcSwap::from_pointee(Backups::read(index)?),
            backup_progress_at: Mutex::default(),
            import_state: ArcSwap::from_pointee(ImportState::read(index)?),
            earliest_deadline_ms: AtomicU64::new(u64::MAX),
        })
    }

    /// Records a deadline that apply has committed.
    pub(crate) fn record_deadline(&self, deadline_ms: u64) {
        self.earliest_deadline_ms.fetch_min(deadline_ms, Ordering::AcqRel);
    }

    /// Returns the earliest deadline that apply has committed since the last call; `u64::MAX` if there was
    /// none. The reader of the expiry queue may already have passed it.
    pub fn take_earliest_deadline_ms(&self) -> u64 {
        self.earliest_deadline_ms.swap(u64::MAX, Ordering::AcqRel)
    }

    /// Returns the users and roles.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// Returns the active alarms. Never blocks.
    pub fn alarms(&self) -> Arc<Alarms> {
        self.alarms.load_full()
    }

    /// Returns the progress of backups. Never blocks.
    pub fn backups(&self) -> Arc<Backups> {
        self.backups.load_full()
    }

    /// Returns the log index that each continuous backup has reached, if it still runs at `clock_ms`.
    pub fn backup_log_indices(&self, clock_ms: u64) -> Vec<u64> {
        let progress_age = self.backup_progress_at.lock().map(|at| at.elapsed());
        self.backups().log_indices(clock_ms, progress_age)
    }

    /// Returns the state of the last import. Never blocks.
    pub fn import_state(&self) -> Arc<ImportState> {
        self.import_state.load_full()
    }

    /// Whether an import is unfinished. Never blocks.
    pub fn is_importing(&self) -> bool {
        self.import_state.load().is_unfinished()
    }
}
