//! Creates the named tuples of `nezha/_rows.py`.

use bytes::Bytes;
use nezha_client::etcd::event::EventType;
use nezha_client::{etcd, v1};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyTuple;

static TYPES: PyOnceLock<Types> = PyOnceLock::new();

struct Types {
    /// `tuple.__new__`, which skips the Python code of a named tuple's constructor.
    new_tuple: Py<PyAny>,
    row: Py<PyAny>,
    event: Py<PyAny>,
}

/// Looks up the types. The module does this first, so that no process can fork in the middle of it.
pub(crate) fn import_types(py: Python<'_>) -> PyResult<()> {
    types(py).map(drop)
}

fn types(py: Python<'_>) -> PyResult<&Types> {
    TYPES.get_or_try_init(py, || {
        let rows = py.import("nezha._rows")?;
        Ok(Types {
            new_tuple: py.get_type::<PyTuple>().getattr("__new__")?.unbind(),
            row: rows.getattr("Row")?.unbind(),
            event: rows.getattr("Event")?.unbind(),
        })
    })
}

/// A `nezha.Row`.
pub(crate) struct Row {
    key: Bytes,
    value: Option<Bytes>,
    metadata: v1::KeyMetadata,
}

impl Row {
    pub(crate) fn new(row: v1::Row, keys_only: bool) -> Row {
        Row {
            key: row.key,
            value: (!keys_only).then_some(row.value),
            metadata: row.metadata.unwrap_or_default(),
        }
    }
}

impl<'py> IntoPyObject<'py> for Row {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let Row { key, value, metadata } = self;
        let fields = (
            key,
            value,
            metadata.value_bytes.unwrap_or_default(),
            metadata.mod_revision,
            metadata.create_revision,
            metadata.version,
            (metadata.deadline_ms > 0).then(|| metadata.deadline_ms as f64 / 1000.0),
        );
        let types = types(py)?;
        types.new_tuple.bind(py).call1((&types.row, fields))
    }
}

/// A `nezha.Event`.
pub(crate) struct Event(pub(crate) etcd::Event);

impl<'py> IntoPyObject<'py> for Event {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let is_put = self.0.r#type() == EventType::Put;
        let kv = self.0.kv.unwrap_or_default();
        let value = is_put.then_some(kv.value);
        let fields = (kv.key, value, kv.mod_revision, kv.create_revision, kv.version);
        let types = types(py)?;
        types.new_tuple.bind(py).call1((&types.event, fields))
    }
}
