//! Driver for Nezha through its Rust client, which finds the leader and retries where that is safe.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use nezha_api::{etcd, v1};
use nezha_client::{Client, ClientError, ClientOptions, FailureKind, Scan};

use super::{Driver, ScannedRecord, WriteCounters};
use crate::args::{Consistency, YcsbArgs};
use crate::errors::{NOT_CONNECTED, OpError};

/// How long a hung member may delay the start and the end of a run.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The driver for Nezha's own API.
#[derive(Clone)]
pub struct NezhaDriver {
    client: Client,
    endpoints: Arc<[String]>,
    consistency: v1::Consistency,
}

impl NezhaDriver {
    /// Returns one driver per connection (`--connections`). Each connects on first use.
    ///
    /// Errors: an endpoint is invalid.
    pub fn connect(
        args: &YcsbArgs,
        endpoints: &[String],
        options: ClientOptions,
    ) -> Result<Vec<NezhaDriver>, ClientError> {
        let consistency = match args.consistency {
            Consistency::Linearizable => v1::Consistency::Linearizable,
            Consistency::Stale => v1::Consistency::Stale,
        };
        let options = ClientOptions {
            // The client must give up before the operation does, because only its error names the cause.
            timeout: Duration::from_secs_f64(args.op_timeout * 0.9),
            ..options
        };
        (0..args.connections)
            .map(|_| {
                let client = Client::connect(endpoints, options.clone())?;
                Ok(NezhaDriver {
                    client,
                    endpoints: endpoints.into(),
                    consistency,
                })
            })
            .collect()
    }
}

impl Driver for NezhaDriver {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OpError> {
        let put = self.client.put(key, value).await;
        if put.map_err(|error| error_of_client(&error))?.succeeded {
            return Ok(());
        }
        Err(OpError {
            kind: "not succeeded".to_owned(),
            unknown: false,
            message: "the response to a put without precondition has succeeded = false".to_owned(),
        })
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, OpError> {
        let get = self.client.get_versioned(key, self.consistency).await;
        let get = get.map_err(|error| error_of_client(&error))?;
        Ok(get.found.map(|found| found.value))
    }

    async fn scan(&mut self, start: Bytes, end: Bytes, limit: u64) -> Result<Vec<ScannedRecord>, OpError> {
        let scan = self.client.scan(v1::ScanRequest {
            start,
            end,
            limit_rows: limit,
            consistency: self.consistency.into(),
            ..v1::ScanRequest::default()
        });
        read_rows(scan).await
    }

    async fn keys(&mut self, start: Bytes, end: Bytes, limit: u64) -> Result<Vec<Bytes>, OpError> {
        let scan = self.client.scan(v1::ScanRequest {
            start,
            end,
            limit_rows: limit,
            keys_only: true,
            ..v1::ScanRequest::default()
        });
        Ok(read_rows(scan).await?.into_iter().map(|(key, _)| key).collect())
    }

    async fn delete_range(&mut self, start: Bytes, end: Bytes) -> Result<(), OpError> {
        let request = etcd::DeleteRangeRequest {
            key: start,
            range_end: end,
            prev_kv: false,
        };
        let deleted = self.client.delete_range(request).await;
        deleted.map(|_| ()).map_err(|error| error_of_client(&error))
    }

    async fn write_counters(&self) -> Vec<WriteCounters> {
        let calls = self.endpoints.iter().map(async |endpoint| {
            let response = tokio::time::timeout(STATUS_TIMEOUT, self.client.service_status(endpoint));
            let (_, status) = response.await.ok()?.ok()?;
            Some(WriteCounters {
                member: status.name,
                uptime: Duration::from_millis(status.uptime_ms),
                written_bytes: status.written_bytes?,
                put_bytes: status.put_bytes?,
            })
        });
        join_all(calls).await.into_iter().flatten().collect()
    }
}

async fn read_rows(mut scan: Scan) -> Result<Vec<ScannedRecord>, OpError> {
    let mut rows = Vec::new();
    while let Some(row) = scan.next().await.map_err(|error| error_of_client(&error))? {
        rows.push((row.key, row.value));
    }
    Ok(rows)
}

/// Converts an error of the Rust client.
fn error_of_client(error: &ClientError) -> OpError {
    let kind = match error {
        ClientError::Refused { error, .. } => match error.reason {
            Some(reason) => reason.as_str().to_owned(),
            None => format!("{:?}", error.code),
        },
        ClientError::OutcomeUnknown { .. } => "OUTCOME_UNKNOWN".to_owned(),
        ClientError::Unavailable { failures } => {
            let connected = |kind| kind != FailureKind::Unreachable;
            match failures.iter().find(|failure| connected(failure.kind)) {
                Some(failure) if failure.kind == FailureKind::NoLeader => "NO_LEADER".to_owned(),
                Some(failure) => format!("{:?}", failure.kind),
                None => NOT_CONNECTED.to_owned(),
            }
        }
        other => format!("{other:?}")
            .split([' ', '{'])
            .next()
            .unwrap_or_default()
            .to_owned(),
    };
    OpError {
        kind,
        unknown: matches!(error, ClientError::OutcomeUnknown { .. }),
        message: error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use nezha_client::EndpointFailure;

    use super::*;

    #[test]
    fn failures_have_kinds() {
        let unavailable = |kinds: &[FailureKind]| {
            let failures = kinds.iter().map(|kind| EndpointFailure {
                endpoint: "h:1".into(),
                kind: *kind,
                reason: None,
                cause: "c".into(),
            });
            error_of_client(&ClientError::Unavailable {
                failures: failures.collect(),
            })
        };
        assert_eq!(unavailable(&[FailureKind::Unreachable]).kind, NOT_CONNECTED);
        let led = unavailable(&[FailureKind::Unreachable, FailureKind::NoLeader]);
        assert_eq!((led.kind.as_str(), led.unknown), ("NO_LEADER", false));
        let unknown = error_of_client(&ClientError::OutcomeUnknown {
            endpoint: "h:1".into(),
            cause: "c".into(),
        });
        assert!(
            unknown.unknown && unknown.kind == "OUTCOME_UNKNOWN",
            "{unknown:?}"
        );
        let malformed = error_of_client(&ClientError::Malformed {
            endpoint: "h:1".into(),
            what: "w".into(),
        });
        assert_eq!((malformed.kind.as_str(), malformed.unknown), ("Malformed", false));
    }
}
