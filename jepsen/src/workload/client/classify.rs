//! Classifies errors: whether a failed write may have taken effect.
//!
//! A call of the Rust client is one operation, including its retries. This is sound because the client
//! repeats a write only if its earlier copies can no longer commit (I10), and otherwise returns
//! `OutcomeUnknown`. A definite failure therefore never hides an earlier attempt with an unknown outcome.

use nezha_api::errors::{ApiError, Reason, is_safe_to_retry};
use nezha_checker::history::Outcome;
use nezha_client::ClientError;
use tonic::{Code, Status};

/// What an error proves about a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The write has no effect, now or later.
    NoEffect,
    /// Nothing: the write may take effect.
    None,
}

/// Classifies an error of the Rust client.
pub fn of_error(error: &ClientError) -> Proof {
    match error {
        ClientError::InvalidEndpoint { .. } | ClientError::Unavailable { .. } => Proof::NoEffect,
        ClientError::Refused { error, .. } => of_refusal(error),
        _ => Proof::None,
    }
}

/// Classifies the status of a single attempt.
pub fn of_status(status: &Status) -> Proof {
    if is_safe_to_retry(status) {
        return Proof::NoEffect;
    }
    of_refusal(&ApiError::from_status(status))
}

fn of_refusal(error: &ApiError) -> Proof {
    match error.proposed {
        Some(false) => return Proof::NoEffect,
        Some(true) => return Proof::None,
        None => {}
    }
    // Invalid requests are never proposed, and unknown methods never run.
    match (error.reason, error.code) {
        (Some(Reason::Internal | Reason::OutcomeUnknown), _) => Proof::None,
        (_, Code::InvalidArgument | Code::Unimplemented) => Proof::NoEffect,
        _ => Proof::None,
    }
}

/// Outcome of a failed write: unknown, unless the error proves that it has no effect.
pub fn write(proof: Proof, why: String) -> Outcome {
    match proof {
        Proof::NoEffect => Outcome::Fail { why },
        Proof::None => Outcome::Unknown { why },
    }
}

/// Outcome of a failed read. Reads never have an effect.
pub fn read(why: String) -> Outcome {
    Outcome::Fail { why }
}

#[cfg(test)]
mod tests {
    use nezha_api::errors;

    use super::*;

    #[test]
    fn a_write_has_failed_only_if_that_is_proven() {
        let none = [
            errors::outcome_unknown("n1", "no response").into(),
            errors::internal("n1", "disk", true).into(),
            errors::data_corrupt("n1", "log/1.log", 7, "CRC differs").into(),
            Status::unavailable("connection reset"),
            Status::cancelled("Timeout expired"),
            Status::deadline_exceeded(""),
            Status::unknown("h2 protocol error"),
            Status::resource_exhausted("a proxy's word"),
        ];
        for status in none {
            assert_eq!(of_status(&status), Proof::None, "{status:?}");
        }
        let no_effect = [
            errors::not_leader("n1", 3, None),
            errors::stopping("n1"),
            errors::not_ready("n1", "applied 3 of 9"),
            errors::no_space("n1", 1, 2, "free space"),
            errors::key_empty(),
            errors::value_too_large(17, 16),
            errors::internal("n1", "reading failed", false),
        ];
        for status in no_effect.map(Status::from) {
            assert_eq!(of_status(&status), Proof::NoEffect, "{status:?}");
        }
    }

    #[test]
    fn the_clients_errors() {
        let endpoint = "n1:1".to_owned();
        let refused = |status: &Status| ClientError::Refused {
            endpoint: "n1:1".into(),
            error: Box::new(ApiError::from_status(status)),
        };
        let unavailable = ClientError::Unavailable { failures: Vec::new() };
        assert_eq!(of_error(&unavailable), Proof::NoEffect);
        assert_eq!(
            of_error(&refused(&errors::no_space("n1", 1, 2, "free space").into())),
            Proof::NoEffect
        );
        let corrupt = errors::data_corrupt("n1", "f", 0, "CRC differs");
        assert_eq!(of_error(&refused(&corrupt.into())), Proof::None);
        let cause = "connection lost".to_owned();
        let unknown = ClientError::OutcomeUnknown {
            endpoint: endpoint.clone(),
            cause,
        };
        assert_eq!(of_error(&unknown), Proof::None);
        let what = "the response has no header".to_owned();
        assert_eq!(of_error(&ClientError::Malformed { endpoint, what }), Proof::None);
    }

    #[test]
    fn reads_fail_and_writes_stay_open() {
        assert!(matches!(read("time".into()), Outcome::Fail { .. }));
        assert!(matches!(
            write(Proof::None, "time".into()),
            Outcome::Unknown { .. }
        ));
        assert!(matches!(
            write(Proof::NoEffect, "refused".into()),
            Outcome::Fail { .. }
        ));
    }
}
