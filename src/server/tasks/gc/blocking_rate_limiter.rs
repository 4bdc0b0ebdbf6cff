//! Rate limiter of a gc job.

use std::time::{Duration, Instant};

use nezha_gc::rate_limiter::{RateLimiter, UNBOUNDED};

/// Longest single sleep, so that a new rate or a pause takes effect soon.
const SLEEP_MAX: Duration = Duration::from_millis(20);

/// A [`RateLimiter`] that blocks the calling thread, and whose rate may change while it blocks.
#[derive(Debug)]
pub(super) struct BlockingRateLimiter {
    rate_limiter: RateLimiter,
}

impl BlockingRateLimiter {
    pub(super) fn new() -> BlockingRateLimiter {
        BlockingRateLimiter {
            rate_limiter: RateLimiter::new(Instant::now()),
        }
    }

    /// Blocks until `bytes` may be copied, or until `stopped` returns true.
    ///
    /// `rate` returns the current limit in bytes per second: 0 stops the job, [`UNBOUNDED`] never blocks it.
    pub(super) fn acquire(
        &mut self,
        bytes: u64,
        rate: impl Fn() -> u64,
        stopped: impl Fn() -> bool,
        sleep: impl Fn(Duration),
    ) {
        loop {
            let (now, rate) = (Instant::now(), rate());
            let wait = match rate {
                0 => SLEEP_MAX,
                _ => self.rate_limiter.available_at().saturating_duration_since(now),
            };
            if rate == UNBOUNDED || stopped() || wait.is_zero() {
                self.rate_limiter.consume(now, bytes, rate);
                return;
            }
            sleep(wait.min(SLEEP_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_ends_the_wait() {
        let mut rate_limiter = BlockingRateLimiter::new();
        rate_limiter.acquire(1 << 30, || 1, || false, std::thread::sleep);
        rate_limiter.acquire(1, || 1, || true, std::thread::sleep);
        rate_limiter.acquire(1, || 0, || true, std::thread::sleep);
        rate_limiter.acquire(1, || UNBOUNDED, || false, std::thread::sleep);
    }
}
