//! The client memory budget, with its per-connection accounts and permits.

mod queue;
mod shares;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use nezha_api::errors::{self, CallError};
use nezha_support::panics::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::budget::{Grant, MemoryLedger, Purpose};
use super::connection::{ClientId, Connection, Count, Counted};
use super::fair_share::{Demand, ShortageRounds};
use super::per_connection_limits::ClientLimits;
use queue::Queues;

/// Memory of a connection without calls, in bytes.
pub const CONNECTION_BYTES: u64 = 32 << 10;
/// Every connection may use this many bytes without waiting: enough for three streams and a small call.
pub const SHARE_BYTES_MIN: u64 = 128 << 10;
/// Enough threads for all scans and hashes, since each of them reserves at least 1/256 of the budget.
pub const SCAN_THREADS_MAX: usize = 512;
/// Memory of a scan or hash thread and its buffers, in bytes.
const THREAD_BYTES: u64 = 8 << 20;
/// How far [`Count::Input`] may exceed [`Count::InputAllowance`].
const INPUT_BYTES_MAX: u64 = 44 << 20;
/// Retry delay for clients if the budget is exhausted.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Counts memory, and decides which connection receives more.
pub struct Accountant {
    /// Name of this member, for errors.
    pub node: String,
    /// Memory for all connections and leases, in bytes.
    pub budget: u64,
    /// Maximum wait of [`Account::acquire`] without progress.
    wait: Duration,
    state: Mutex<AccountantState>,
    /// Copies of the state, for readers without the lock.
    is_exhausted: AtomicBool,
    account_count: AtomicU64,
    counted_lease_bytes: AtomicU64,
    last_number: AtomicU64,
    accounts: Mutex<BTreeMap<ClientId, Weak<OpenAccount>>>,
    /// By the id of the user.
    user_limits: Mutex<BTreeMap<u64, ClientLimits>>,
    rounds: Mutex<ShortageRounds>,
    /// The last result of [`Accountant::share`], and its time.
    last_share: Mutex<Option<(u64, Instant)>>,
    lease_bytes: OnceLock<Box<dyn Fn() -> u64 + Send + Sync>>,
}

#[derive(Default)]
struct AccountantState {
    ledger: MemoryLedger,
    queues: Queues,
    /// The smallest of the tasks that were served since the last round.
    served: Option<Demand>,
    /// The smallest of the tasks that have given up since the last round.
    failed: Option<Demand>,
    /// Both as of the last round.
    share: u64,
    users_above_share: BTreeSet<u64>,
}

impl Accountant {
    /// Creates an accountant with `budget` bytes for the node called `node`. Calls wait at most `wait`.
    pub fn new(node: &str, budget: u64, wait: Duration) -> Arc<Self> {
        Arc::new(Self {
            node: node.to_owned(),
            budget,
            wait,
            state: Mutex::new(AccountantState {
                ledger: MemoryLedger::new(budget),
                ..AccountantState::default()
            }),
            is_exhausted: AtomicBool::new(false),
            account_count: AtomicU64::new(0),
            counted_lease_bytes: AtomicU64::new(0),
            last_number: AtomicU64::new(0),
            accounts: Mutex::default(),
            user_limits: Mutex::default(),
            rounds: Mutex::default(),
            last_share: Mutex::default(),
            lease_bytes: OnceLock::new(),
        })
    }

    /// Opens the account of a new connection. `name` comes from its certificate.
    pub fn open(self: &Arc<Self>, address: String, name: String) -> Account {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        self.account(ClientId { member: 0, number }, || (address, name))
    }

    /// Returns the account with this id. If there is none, or if it was cut off, opens one with the address
    /// and name from `describe`. An account is closed when its last clone and its last permit are dropped.
    pub fn account(self: &Arc<Self>, id: ClientId, describe: impl FnOnce() -> (String, String)) -> Account {
        // Declared first, because dropping the last clone of an account takes the lock.
        let existing;
        let mut accounts = self.accounts.lock();
        existing = accounts.get(&id).and_then(Weak::upgrade);
        if let Some(account) = existing
            .as_ref()
            .filter(|open| !open.client.cut_off.initialized())
        {
            return Account(account.clone());
        }
        let (address, name) = describe();
        let account = Arc::new(OpenAccount {
            accountant: self.clone(),
            client: Arc::new(Connection::new(id, address, name)),
        });
        accounts.insert(id, Arc::downgrade(&account));
        self.account_count.fetch_add(1, Ordering::Relaxed);
        Account(account)
    }

    /// Returns the connections that have an account and are not cut off.
    pub fn clients(&self) -> Vec<Arc<Connection>> {
        let open: Vec<_> = self.accounts.lock().values().filter_map(Weak::upgrade).collect();
        let clients = open.iter().map(|open| open.client.clone());
        clients.filter(|client| !client.cut_off.initialized()).collect()
    }

    /// Returns the limits that all connections of a user share.
    pub fn user_limits(&self, user_id: u64) -> ClientLimits {
        self.user_limits.lock().entry(user_id).or_default().clone()
    }

    /// Whether the budget is used up.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Ordering::Relaxed)
    }

    /// Counts the result of `bytes` as the memory of the leases, which belongs to no connection.
    pub fn count_leases(&self, bytes: impl Fn() -> u64 + Send + Sync + 'static) {
        let _ = self.lease_bytes.set(Box::new(bytes));
    }

    /// Updates the memory of the leases, and returns the counted bytes.
    pub fn refresh(&self) -> u64 {
        let bytes = self.lease_bytes.get().map_or(0, |bytes| bytes());
        let mut state = self.state.lock();
        let old = self.counted_lease_bytes.swap(bytes, Ordering::Relaxed);
        state.ledger.resize(Grant::of(Purpose::Fixed), old, bytes);
        let used = state.ledger.used;
        self.serve_waiters(state);
        used
    }

    /// Returns the counted bytes of one purpose.
    pub fn used_for(&self, purpose: Purpose) -> u64 {
        self.state.lock().ledger.by_purpose[purpose as usize]
    }

    fn admit(
        &self,
        state: &AccountantState,
        client: &Connection,
        purpose: Purpose,
        bytes: u64,
    ) -> Option<Grant> {
        if !state.ledger.fits(bytes) {
            return None;
        }
        let total = client.get(Count::Memory) + bytes;
        if total <= SHARE_BYTES_MIN {
            return Some(Grant::of(purpose));
        }
        // A scan keeps its memory for a long time, so a second one leaves the reserve to other connections.
        let is_further_scan = purpose == Purpose::Keys && bytes.min(client.held_for(purpose)) >= THREAD_BYTES;
        state
            .ledger
            .admit(purpose, || total <= self.equal_share() && !is_further_scan)
    }

    /// Enters the new size of a permit.
    fn resize(&self, state: &mut AccountantState, client: &Connection, grant: Grant, old: u64, new: u64) {
        state.ledger.resize(grant, old, new);
        client.resize(grant.purpose, old, new);
        let is_exhausted = state.ledger.is_exhausted();
        self.is_exhausted.store(is_exhausted, Ordering::Relaxed);
    }
}

/// The memory of one connection. Cheap to clone.
#[derive(Clone)]
pub struct Account(Arc<OpenAccount>);

struct OpenAccount {
    accountant: Arc<Accountant>,
    client: Arc<Connection>,
}

impl Drop for OpenAccount {
    fn drop(&mut self) {
        let mut accounts = self.accountant.accounts.lock();
        // Another account may have replaced this one.
        if accounts
            .get(&self.client.id)
            .is_some_and(|open| open.strong_count() == 0)
        {
            accounts.remove(&self.client.id);
        }
        self.accountant.account_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Deref for Account {
    type Target = Arc<Connection>;

    fn deref(&self) -> &Arc<Connection> {
        &self.0.client
    }
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.client.fmt(f)
    }
}

impl Account {
    /// Returns an account without a limit, for calls that the member makes itself.
    pub fn internal() -> Self {
        Accountant::new("", u64::MAX, Duration::ZERO).account(ClientId::default(), Default::default)
    }

    /// Returns the accountant of this account.
    pub fn accountant(&self) -> &Accountant {
        &self.0.accountant
    }

    /// Counts `bytes` that are already in memory, even if the budget is exhausted.
    pub fn charge(&self, purpose: Purpose, bytes: u64) -> Permit {
        let accountant = self.accountant();
        let mut state = accountant.state.lock();
        let permit = self.enter(&mut state, Grant::of(purpose), bytes);
        accountant.limit_unadmitted(state);
        permit
    }

    /// Reserves `bytes` if that is possible without a wait.
    pub fn try_acquire(&self, purpose: Purpose, bytes: u64) -> Option<Permit> {
        let mut state = self.accountant().state.lock();
        let grant = self.accountant().admit(&state, self, purpose, bytes)?;
        Some(self.enter(&mut state, grant, bytes))
    }

    /// Reserves `bytes`. Waits until `until`, but at most `--admission-timeout` unless the connection reads
    /// the responses to earlier calls. Errors: OVERLOADED.
    pub async fn acquire(&self, purpose: Purpose, bytes: u64, until: Instant) -> Result<Permit, CallError> {
        if let Some(permit) = self.try_acquire(purpose, bytes) {
            return Ok(permit);
        }
        Box::pin(self.wait(purpose, bytes, Some(until), Some(self.accountant().wait))).await
    }

    /// Reserves `bytes`, waiting until `until` or indefinitely. Other connections may be cut off meanwhile.
    ///
    /// Errors: OVERLOADED on a timeout, if this connection is cut off, or if too many of its new calls are
    /// waiting.
    pub async fn acquire_until(
        &self,
        purpose: Purpose,
        bytes: u64,
        until: Option<Instant>,
    ) -> Result<Permit, CallError> {
        match self.try_acquire(purpose, bytes) {
            Some(permit) => Ok(permit),
            // Boxed, so that the futures of the callers stay small.
            None => Box::pin(self.wait(purpose, bytes, until, None)).await,
        }
    }

    /// Reserves a thread that a call may keep for a long time. Errors: see [`Account::acquire`].
    pub async fn acquire_thread(&self, until: Instant) -> Result<Permit, CallError> {
        // Clients must not block the check of the replicas.
        if self.id.is_member() {
            return Ok(self.charge(Purpose::Keys, 0));
        }
        self.acquire(Purpose::Keys, self.thread_bytes(), until).await
    }

    /// Returns the reservation for a scan or hash thread, in bytes.
    pub fn thread_bytes(&self) -> u64 {
        THREAD_BYTES.max(self.accountant().budget / SCAN_THREADS_MAX as u64 * 2)
    }

    /// Adds `bytes` to [`Count::Input`], if this connection may have them. Errors: OVERLOADED.
    pub(crate) fn count_input(&self, bytes: u64) -> Result<Counted, CallError> {
        let accountant = self.accountant();
        let input = self.get(Count::Input);
        let allowance = self.get(Count::InputAllowance);
        let is_above_share = accountant.is_exhausted() && input > allowance + accountant.share() / 2;
        if input + bytes <= allowance + INPUT_BYTES_MAX && !is_above_share {
            return Ok(self.count(Count::Input, bytes));
        }
        let what = format!("{input} bytes of requests of this connection are not processed yet");
        Err(errors::overloaded(&accountant.node, &what, RETRY_AFTER))
    }

    /// Returns the error for a call whose `bytes` are not available.
    pub fn overloaded(&self, bytes: u64) -> CallError {
        let accountant = self.accountant();
        let held = self.get(Count::Memory);
        let what = format!(
            "clients hold all {} bytes of memory (--client-memory-bytes); this connection holds {held}, and \
             needs {bytes} more",
            accountant.budget
        );
        errors::overloaded(&accountant.node, &what, RETRY_AFTER)
    }

    /// Waits until this connection is cut off, and returns the error for its calls that have changed nothing.
    pub async fn cut_off_error(&self) -> CallError {
        errors::overloaded(&self.accountant().node, self.cut_off.wait().await, RETRY_AFTER)
    }

    fn enter(&self, state: &mut AccountantState, grant: Grant, bytes: u64) -> Permit {
        self.accountant().resize(state, self, grant, 0, bytes);
        Permit(Arc::new(Reservation {
            account: self.clone(),
            grant,
            bytes: AtomicU64::new(bytes),
        }))
    }
}

/// Counted bytes, which are released when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Permit(Arc<Reservation>);

#[derive(Debug)]
struct Reservation {
    account: Account,
    grant: Grant,
    bytes: AtomicU64,
}

impl Permit {
    /// Returns the bytes that this permit counts now.
    pub fn bytes(&self) -> u64 {
        self.0.bytes.load(Ordering::Relaxed)
    }

    /// Changes the number of bytes, even if the budget is exhausted.
    pub fn resize(&self, bytes: u64) {
        self.0.resize(self.0.account.accountant().state.lock(), bytes);
    }

    /// Raises the number of bytes to at least `bytes`, even if the budget is exhausted.
    pub fn cover(&self, bytes: u64) {
        if bytes > self.bytes() {
            self.resize(bytes);
            let accountant = self.0.account.accountant();
            accountant.limit_unadmitted(accountant.state.lock());
        }
    }

    /// Raises the number of bytes to `bytes` if that is possible without a wait.
    pub fn try_grow(&self, bytes: u64) -> bool {
        let Reservation { account, grant, .. } = &*self.0;
        let state = account.accountant().state.lock();
        let more = bytes.saturating_sub(self.bytes());
        let is_admitted = account
            .accountant()
            .admit(&state, account, grant.purpose, more)
            .is_some();
        if is_admitted {
            self.0.resize(state, bytes);
        }
        is_admitted
    }
}

impl Reservation {
    fn resize(&self, mut state: MutexGuard<'_, AccountantState>, bytes: u64) {
        let accountant = self.account.accountant();
        let old = self.bytes.swap(bytes, Ordering::Relaxed);
        accountant.resize(&mut state, &self.account, self.grant, old, bytes);
        accountant.serve_waiters(state);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(self.account.accountant().state.lock(), 0);
    }
}
