//! Paces expiry, by deadlines and by leases: the leader proposes one small step, and waits until it is
//! applied before the next. Another write therefore waits for one step, however many keys expire together.

/// A step is full at this many keys, or at this many bytes of keys. Applying it takes some milliseconds.
const KEYS_MAX: u64 = 1000;
const KEY_BYTES_MAX: u64 = 256 << 10;
/// A step is also full at this many bytes of values. Its keys share one revision, which a watch sends, and
/// the history keeps, as a whole.
const VALUE_BYTES_MAX: u64 = 16 << 20;

/// What one step deletes.
#[derive(Default)]
pub(super) struct StepSize {
    pub(super) keys: u64,
    pub(super) key_bytes: u64,
    /// 0 for leases, each of which has its own revision.
    pub(super) value_bytes: u64,
}

impl StepSize {
    /// Whether the step takes nothing more. Its last key or lease may exceed the limits, so neither is split.
    pub(super) fn is_full(&self) -> bool {
        self.keys >= KEYS_MAX || self.key_bytes >= KEY_BYTES_MAX || self.value_bytes >= VALUE_BYTES_MAX
    }
}
