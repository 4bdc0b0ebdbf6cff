//! Tracks how much memory is in use, and decides whether to admit more.
//!
//! A request may overdraw the budget as long as that is not yet exhausted, so large requests need no special
//! case.
//!
//! A call acquires memory in stages (for the call itself, its message, its keys, and its response) and holds
//! what it has while it waits for more. If calls in the early stages could take everything, none would ever
//! finish. Each [`Purpose`] therefore gets a *reserve* that it may use even when the budget is exhausted.
//! Connections within their fair share get another reserve, so they rarely have to wait for someone else to
//! be cut off.
//!
//! The reserves, the minimum shares and the buffers all come on top of the budget. One ceiling bounds their
//! sum, so that the member can size its caches: see [`ceiling_bytes`].

/// Each reserve is this fraction (1/n) of the budget.
pub const RESERVE_SHARE: u64 = 16;

/// Returns the most memory that clients may hold with this `budget`. Nothing is admitted beyond it, and if
/// memory that needs no admission exceeds it, the largest connections are cut off.
///
/// From a budget of 256 MiB on, it fits the largest transaction together with the largest response.
pub fn ceiling_bytes(budget: u64) -> u64 {
    budget.saturating_mul(2).saturating_add(512 << 20)
}

/// What memory is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Headers, unread frames and the buffers of streams, which grow without admission.
    Buffer,
    /// Forwarded requests and their responses, while they wait for admission.
    Forwarded,
    /// Connections and leases. Their numbers have limits, so they never wait.
    Fixed,
    /// Calls that may last without a limit, and their watches.
    LongLived,
    /// Other calls.
    Call,
    /// Request messages.
    Request,
    /// Keys of ranges, and the buffers of scans.
    Keys,
    /// Values and events, until they are sent.
    Response,
    /// Events while they are converted to JSON.
    Json,
}

impl Purpose {
    /// The purposes whose memory is released when the client has read its responses.
    pub const IN_FLIGHT: [Purpose; 3] = [Purpose::Request, Purpose::Keys, Purpose::Response];
}

/// Number of [`Purpose`]s.
pub const PURPOSES: usize = Purpose::Json as usize + 1;

/// Where counted bytes are entered.
#[derive(Debug, Clone, Copy)]
pub struct Grant {
    pub purpose: Purpose,
    /// Whether they use the reserve of the connections within their share.
    pub is_reserve: bool,
}

impl Grant {
    /// Returns a grant without the reserve.
    pub fn of(purpose: Purpose) -> Self {
        Self {
            purpose,
            is_reserve: false,
        }
    }
}

/// The counted bytes of all connections.
#[derive(Debug, Default)]
pub struct MemoryLedger {
    budget: u64,
    pub used: u64,
    pub by_purpose: [u64; PURPOSES],
    reserve_used: u64,
}

impl MemoryLedger {
    pub fn new(budget: u64) -> Self {
        Self {
            budget,
            ..Self::default()
        }
    }

    pub fn is_exhausted(&self) -> bool {
        self.used >= self.budget
    }

    /// Whether `bytes` more would stay within the ceiling.
    pub fn fits(&self, bytes: u64) -> bool {
        self.used.saturating_add(bytes) <= ceiling_bytes(self.budget)
    }

    /// Decides whether a connection may take more memory now.
    pub fn admit(&self, purpose: Purpose, may_use_reserve: impl FnOnce() -> bool) -> Option<Grant> {
        let reserve = self.budget / RESERVE_SHARE;
        let is_reserve = self.is_exhausted() && self.by_purpose[purpose as usize] >= reserve;
        // A response leaves the reserve when the connection takes it, but it stays in memory.
        let is_overdrawn = purpose == Purpose::Response && self.used / 2 >= self.budget;
        let is_admitted = !is_reserve || self.reserve_used < reserve && !is_overdrawn && may_use_reserve();
        is_admitted.then_some(Grant { purpose, is_reserve })
    }

    /// Changes the size of a grant.
    pub fn resize(&mut self, grant: Grant, old: u64, new: u64) {
        let resize = |sum: &mut u64| *sum = *sum + new - old;
        resize(&mut self.used);
        resize(&mut self.by_purpose[grant.purpose as usize]);
        if grant.is_reserve {
            resize(&mut self.reserve_used);
        }
    }
}
