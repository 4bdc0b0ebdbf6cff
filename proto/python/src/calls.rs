//! The calls that read or write keys, and return one result.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nezha_client::{Client, ClientError, Consistency, KeyRange, WriteBatch, v1};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tokio::time::Instant;

use crate::arguments::{self, Data, Lifetime, Revision, Seconds, condition, expiry};
use crate::call::Effect::{Read, Write};
use crate::call::{Call, Effect, Scope};
use crate::failure::{Class, Failure};
use crate::rows::Row;

/// A client whose calls all end at one deadline.
#[pyclass(frozen)]
pub(crate) struct Calls {
    pub(crate) client: Client,
    pub(crate) scope: Scope,
    pub(crate) timeout: Duration,
    pub(crate) deadline: Instant,
}

#[pymethods]
impl Calls {
    fn get(&self, key: Data, revision: Revision) -> Call {
        self.call(Read, |client| async move {
            let read = client
                .get_at(key.0, revision.0, Consistency::Linearizable)
                .await?;
            Ok(read.found.map(|found| found.value))
        })
    }

    fn get_row(&self, key: Data, keys_only: bool, revision: Revision) -> Call {
        let request = v1::GetRequest {
            key: key.0.clone(),
            keys_only,
            revision: revision.0,
            ..v1::GetRequest::default()
        };
        self.call(Read, |client| async move {
            let row = client.get_with(request).await?.found.map(|found| v1::Row {
                key: key.0,
                value: found.value,
                metadata: Some(found.metadata),
            });
            Ok(row.map(|row| Row::new(row, keys_only)))
        })
    }

    fn batch_get(&self, keys: &Bound<'_, PyAny>, keys_only: bool, revision: Revision) -> PyResult<Call> {
        let keys = arguments::keys(keys)?;
        let request = v1::BatchGetRequest {
            keys: keys.clone(),
            keys_only,
            revision: revision.0,
            ..v1::BatchGetRequest::default()
        };
        Ok(self.call(Read, |client| async move {
            let mut rows = client.batch_get_with(request).await?.1.into_iter().peekable();
            let row_of = |key| Some(Row::new(rows.next_if(|row| row.key == key)?, keys_only));
            Ok(Vec::from_iter(keys.into_iter().map(row_of)))
        }))
    }

    fn get_many(&self, keys: &Bound<'_, PyAny>) -> PyResult<Call> {
        let keys = arguments::keys(keys)?;
        Ok(self.call(Read, |client| async move { Ok(client.get_many(keys).await?) }))
    }

    fn put(&self, key: Data, value: Data, lifetime: Lifetime, if_revision: Option<Revision>) -> Call {
        let condition = condition(if_revision);
        self.call(Write, |client| async move {
            let put = match (key.0.clone(), lifetime) {
                (key, Lifetime::Expiry(expiry)) => {
                    client.put_with_expiry(key, value.0, condition, expiry).await
                }
                (key, Lifetime::Unchanged) => client.put_keeping_expiry(key, value.0, condition).await,
                (key, Lifetime::Lease(lease)) => client.put_with_lease(key, value.0, condition, lease).await,
            }?;
            match if_revision {
                Some(expected) if !put.succeeded => Err(conflict(&key.0, put.mod_revision, expected)),
                _ => Ok(put.mod_revision),
            }
        })
    }

    fn put_many(&self, pairs: &Bound<'_, PyAny>, ttl: Option<Seconds>) -> PyResult<Call> {
        let expiry = expiry(ttl)?;
        let pairs = arguments::items::<Data>(pairs)?.into_iter();
        let pairs = Vec::from_iter(pairs.map(|(key, value)| (key, value.0)));
        Ok(self.call(Write, |client| async move {
            client.put_many_with_expiry(pairs, expiry).await?;
            // `()` would become an empty tuple.
            Ok(None::<()>)
        }))
    }

    fn delete(&self, key: Data, if_revision: Option<Revision>) -> Call {
        self.call(Write, |client| async move {
            let delete = client.delete_if(key.0.clone(), condition(if_revision)).await?;
            match if_revision {
                Some(expected) if !delete.succeeded => Err(conflict(&key.0, delete.mod_revision, expected)),
                _ => Ok(delete.deleted),
            }
        })
    }

    fn batch_write(
        &self,
        puts: &Bound<'_, PyAny>,
        deletes: &Bound<'_, PyAny>,
        if_revisions: &Bound<'_, PyAny>,
        lifetime: Lifetime,
    ) -> PyResult<Call> {
        let mut revisions = BTreeMap::from_iter(arguments::items::<Revision>(if_revisions)?);
        let mut batch = match lifetime {
            Lifetime::Expiry(expiry) => WriteBatch::new().expiry(expiry),
            Lifetime::Unchanged => WriteBatch::new().keep_expiry(),
            Lifetime::Lease(lease) => WriteBatch::new().lease(lease),
        };
        for (key, Data(value)) in arguments::items(puts)? {
            let condition = condition(revisions.remove(&key));
            batch = batch.put_if(key, value, condition);
        }
        for key in arguments::keys(deletes)? {
            let condition = condition(revisions.remove(&key));
            batch = batch.delete_if(key, condition);
        }
        for (key, revision) in revisions {
            batch = batch.check(key, condition(Some(revision)));
        }
        Ok(self.call(Write, |client| async move {
            let result = client.batch_write(batch).await?;
            let message = "a key does not have the revision in if_revisions; nothing was changed";
            let revision = result.succeeded.then_some(result.header.revision);
            revision.ok_or_else(|| Class::Conflict.with(message))
        }))
    }

    fn delete_range(&self, prefix: Option<Data>, start: Option<Data>, end: Option<Data>) -> PyResult<Call> {
        let given = Vec::from_iter([&prefix, &start, &end].into_iter().flatten());
        if given.is_empty() || given.iter().any(|bound| bound.0.is_empty()) {
            return Err(PyValueError::new_err(
                "delete_range needs a prefix, start or end, and none may be empty; to delete all keys, pass \
                 start=b\"\\0\"",
            ));
        }
        let range = key_range(prefix, start, end);
        Ok(self.call(
            Write,
            |client| async move { Ok(client.delete_selected(range).await?) },
        ))
    }

    fn ttl(&self, key: Data) -> Call {
        self.call(
            Read,
            |client| async move { Ok(seconds_left(&client, key.0).await?) },
        )
    }

    fn set_ttl(&self, key: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        let expiry = expiry(ttl)?;
        Ok(self.call(Write, |client| async move {
            Ok(client.set_expiry(key.0, expiry).await?)
        }))
    }
}

impl Calls {
    fn call<T, F>(&self, effect: Effect, future: impl FnOnce(Client) -> F) -> Call
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        self.scope
            .call(effect, self.deadline, future(self.client.clone()))
    }
}

/// Returns the keys that have `prefix` and lie between the bounds. A missing part selects all keys.
pub(crate) fn key_range(prefix: Option<Data>, start: Option<Data>, end: Option<Data>) -> KeyRange {
    let [prefix, start, end] = [prefix, start, end].map(|part| part.map_or(Bytes::new(), |part| part.0));
    KeyRange { prefix, start, end }
}

fn conflict(key: &Bytes, found: u64, Revision(expected): Revision) -> Failure {
    Class::Conflict.with(format!(
        "key {key:?} has revision {found}, not {expected} (0 means absent); nothing was changed"
    ))
}

/// Returns the time until a key's deadline or the end of its lease, or `None` if the key does not exist.
async fn seconds_left(client: &Client, key: Bytes) -> Result<Option<f64>, ClientError> {
    let Some(found) = client.get_metadata(key, Consistency::Linearizable).await?.found else {
        return Ok(None);
    };
    Ok(Some(match (found.metadata.deadline_ms, found.metadata.lease) {
        (0, 0) => f64::INFINITY,
        (0, lease) => client.lease_time_to_live(lease, false).await?.ttl.max(0) as f64,
        (deadline_ms, _) => {
            let now_ms = client.cluster_time_ms().await?.unwrap_or(deadline_ms);
            deadline_ms.saturating_sub(now_ms) as f64 / 1000.0
        }
    }))
}
