//! Decides what becomes of an old deadline when a load or an undo writes its key again.

use std::time::{Duration, Instant};

use clap::Args;
use nezha_client::{Client, ClientError, Expiry};

use super::ttl::parse_ttl;

/// The option for keys whose deadline has passed.
#[derive(Debug, Clone, Copy, Args)]
pub struct ExpiredArgs {
    /// Write the keys whose deadline has passed, too, with this new time to live; other keys are unaffected
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
}

impl ExpiredArgs {
    /// Returns the option as the end of a printed command.
    pub fn words(self) -> String {
        self.ttl
            .map_or_else(String::new, |ttl| format!(" --ttl {}s", ttl.as_secs()))
    }
}

/// Judges deadlines by the time of the cluster, because the local clock may be wrong.
pub struct OldDeadlines {
    new_ttl: Option<Duration>,
    /// The time of the cluster, and when it arrived.
    time: Option<(u64, Instant)>,
}

impl OldDeadlines {
    /// Asks for the time only when it meets the first deadline.
    pub fn new(args: ExpiredArgs) -> OldDeadlines {
        OldDeadlines {
            new_ttl: args.ttl,
            time: None,
        }
    }

    /// Returns the expiry for a key that had this deadline (0: none); `None` if the key counts as expired.
    pub async fn expiry(&mut self, client: &Client, deadline_ms: u64) -> Result<Option<Expiry>, ClientError> {
        if deadline_ms == 0 {
            return Ok(Some(Expiry::Never));
        }
        let (time_ms, at) = match self.time {
            Some(time) => time,
            // A cluster without deadlines has no time, and refuses the write.
            None => *self
                .time
                .insert((client.cluster_time_ms().await?.unwrap_or(0), Instant::now())),
        };
        if deadline_ms > time_ms + at.elapsed().as_millis() as u64 {
            return Ok(Some(Expiry::AtMs(deadline_ms)));
        }
        Ok(self.new_ttl.map(Expiry::After))
    }
}
