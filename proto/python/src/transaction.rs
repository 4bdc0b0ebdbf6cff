//! The steps of a transaction. Python runs the loop around them, because it has to call the body.

use bytes::Bytes;
use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::sync::MutexGuard;
use tokio::time::Instant;

use crate::arguments::Data;
use crate::call::{Call, Effect};
use crate::calls::Calls;
use crate::failure::Failure;
use crate::handle::Handle;

#[pyclass(frozen)]
pub(crate) struct Transaction {
    handle: Handle<State>,
    deadline: Instant,
}

struct State {
    transaction: tokio::sync::Mutex<nezha_client::Transaction>,
    /// Writes wait here, because a concurrent get may have locked the transaction. `None` deletes the key.
    writes: Mutex<Vec<(Bytes, Option<Bytes>)>>,
}

#[pymethods]
impl Transaction {
    #[new]
    fn new(calls: &Calls) -> Transaction {
        let state = State {
            transaction: nezha_client::Transaction::new(calls.client.clone()).into(),
            writes: Mutex::default(),
        };
        Transaction {
            handle: Handle::new(&calls.scope, "transaction", state),
            deadline: calls.deadline,
        }
    }

    fn get(&self, key: Data) -> Result<Call, Failure> {
        self.handle.call(Effect::Read, self.deadline, |state| async move {
            Ok(state.lock().await.get(key.0).await?)
        })
    }

    fn put(&self, key: Data, value: Data) -> Result<(), Failure> {
        self.handle.state()?.writes.lock().push((key.0, Some(value.0)));
        Ok(())
    }

    fn delete(&self, key: Data) -> Result<(), Failure> {
        self.handle.state()?.writes.lock().push((key.0, None));
        Ok(())
    }

    fn has_conflict(&self) -> Result<Call, Failure> {
        self.handle.call(Effect::Read, self.deadline, |state| async move {
            Ok(state.lock().await.has_conflict())
        })
    }

    fn commit(&self) -> Result<Call, Failure> {
        self.handle
            .call(Effect::Write, self.deadline, |state| async move {
                Ok(state.lock().await.commit().await?)
            })
    }

    fn start_again(&self) -> Result<Call, Failure> {
        self.handle.call(Effect::Read, self.deadline, |state| async move {
            Ok(state.lock().await.start_again().await?)
        })
    }

    fn close(&self) {
        self.handle.close();
    }
}

impl State {
    /// Returns the transaction, with all writes so far.
    async fn lock(&self) -> MutexGuard<'_, nezha_client::Transaction> {
        let mut transaction = self.transaction.lock().await;
        for (key, value) in self.writes.lock().drain(..) {
            match value {
                Some(value) => transaction.put(key, value),
                None => transaction.delete(key),
            }
        }
        transaction
    }
}
