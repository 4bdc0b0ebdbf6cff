//! Lease check: a key with a lease exists at least until the TTL has passed since the client has sent its
//! last acknowledged renewal. The final reads of a run check that such keys are deleted at all.

use rustc_hash::FxHashMap;

use crate::facts::response;
use crate::history::{Call, Operation, Response};
use crate::report::{Findings, Options};

pub(crate) fn check(operations: &[Operation], options: &Options) -> Findings {
    let mut findings = Findings::new("leases", options);
    // Time until which each key must exist, and the operation that proves it.
    let mut exists_until: FxHashMap<&str, (u64, usize)> = FxHashMap::default();
    let mut absent = Vec::new();
    for (position, operation) in operations.iter().enumerate() {
        let (Call::Lease { key, .. }, Some(Response::Lease { exists_ms }), Some(ended)) =
            (&operation.call, response(operation), operation.ended)
        else {
            continue;
        };
        match exists_ms {
            Some(ms) => {
                let until = (operation.invoked + ms * 1_000_000, position);
                let last = exists_until.entry(key).or_insert(until);
                *last = until.max(*last);
            }
            None => absent.push((key.as_str(), ended, position)),
        }
    }
    for (key, ended, position) in absent {
        if let Some((until, proof)) = exists_until.get(key)
            && ended < *until
        {
            let text = format!(
                "{key} was deleted at least {} ms too early",
                (until - ended) / 1_000_000
            );
            findings.add(text, [*proof, position]);
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{LeaseStep, Outcome};

    const SECOND: u64 = 1_000_000_000;

    /// A step that is sent at `invoked`, with its response after 0.1 s.
    fn step(invoked: u64, step: LeaseStep, exists_ms: Option<u64>) -> Operation {
        Operation {
            process: 0,
            invoked,
            ended: Some(invoked + SECOND / 10),
            endpoint: String::new(),
            call: Call::Lease {
                key: "k".into(),
                step,
            },
            outcome: Outcome::Ok {
                response: Response::Lease { exists_ms },
            },
        }
    }

    /// Checks a key whose lease of 2 s is renewed after 1 s, and that is absent in a read at `absent`.
    fn violations(absent: u64) -> usize {
        let operations = [
            step(0, LeaseStep::Attach, Some(2000)),
            step(SECOND, LeaseStep::KeepAlive, Some(2000)),
            step(SECOND * 3 / 2, LeaseStep::Read, Some(0)),
            step(absent, LeaseStep::Read, None),
        ];
        check(&operations, &Options::default()).described.len()
    }

    #[test]
    fn the_ttl_starts_when_the_last_renewal_is_sent() {
        assert_eq!(violations(3 * SECOND), 0);
        // The key was possibly deleted just before the response.
        assert_eq!(violations(3 * SECOND - SECOND / 10), 0);
        assert_eq!(violations(3 * SECOND - SECOND / 5), 1);
    }

    #[test]
    fn a_deleted_key_stays_deleted() {
        let read = |invoked, exists_ms| step(invoked, LeaseStep::Read, exists_ms);
        let operations = [read(5 * SECOND, None), read(6 * SECOND, Some(0))];
        assert_eq!(check(&operations, &Options::default()).described.len(), 1);
    }

    #[test]
    fn a_renewal_without_a_response_proves_nothing() {
        let mut renewal = step(SECOND, LeaseStep::KeepAlive, Some(2000));
        renewal.outcome = Outcome::Fail {
            why: "timeout".into(),
        };
        let operations = [
            step(0, LeaseStep::Attach, Some(2000)),
            renewal,
            step(2 * SECOND, LeaseStep::Read, None),
        ];
        assert_eq!(check(&operations, &Options::default()).described.len(), 0);
    }
}
