//! Converts and checks the arguments of calls.

use std::time::Duration;

use bytes::Bytes;
use nezha_client::{Condition, Expiry};
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyDelta, PyMemoryView, PyString};

/// About a year. Clocks overflow on much longer waits, such as an infinite timeout.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30_000_000);

/// A key or a value. It is a copy, because the caller may change its buffer while a write is still under way.
pub(crate) struct Data(pub(crate) Bytes);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Data> {
        if let Ok(bytes) = object.cast::<PyBytes>() {
            return Ok(Data(Bytes::copy_from_slice(bytes.as_bytes())));
        }
        if let Ok(text) = object.cast::<PyString>() {
            return Ok(Data(Bytes::copy_from_slice(text.encode_utf8()?.as_bytes())));
        }
        let Ok(buffer) = PyMemoryView::from(&object) else {
            let name = object.get_type().name()?;
            let message = format!("keys and values must be bytes, str or a buffer, not {name}");
            return Err(PyTypeError::new_err(message));
        };
        // In a format, the names of fields stand between colons, and O is a pointer.
        let format: String = buffer.getattr("format")?.extract()?;
        if format.split(':').step_by(2).any(|types| types.contains('O')) {
            return Err(PyTypeError::new_err(
                "an array of Python objects holds only their addresses",
            ));
        }
        buffer.call_method0("tobytes")?.extract()
    }
}

/// Returns the keys of an iterable.
pub(crate) fn keys(object: &Bound<'_, PyAny>) -> PyResult<Vec<Bytes>> {
    // Iterating over one key would turn each of its characters into a key.
    let is_one_key = object.is_instance_of::<PyString>()
        || object.is_instance_of::<PyBytes>()
        || object.is_instance_of::<PyByteArray>()
        || object.is_instance_of::<PyMemoryView>();
    if is_one_key {
        return Err(PyTypeError::new_err("expected a list of keys, not a single key"));
    }
    object
        .try_iter()?
        .map(|key| Ok(key?.extract::<Data>()?.0))
        .collect()
}

/// Returns the items of a mapping or of an iterable of pairs, or none for `None`.
pub(crate) fn items<T>(object: &Bound<'_, PyAny>) -> PyResult<Vec<(Bytes, T)>>
where
    T: for<'a, 'py> FromPyObject<'a, 'py, Error = PyErr>,
{
    if object.is_none() {
        return Ok(Vec::new());
    }
    let pairs = match object.getattr_opt("items")? {
        Some(items) => items.call0()?,
        None => object.clone(),
    };
    let pair_of = |pair: PyResult<Bound<'_, PyAny>>| {
        let (Data(key), value) = pair?.extract()?;
        Ok((key, value))
    };
    pairs.try_iter()?.map(pair_of).collect()
}

/// The revision of a key or of the store.
#[derive(Clone, Copy)]
pub(crate) struct Revision(pub(crate) u64);

impl FromPyObject<'_, '_> for Revision {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Revision> {
        let number: i64 = object.extract()?;
        let negative = |_| PyValueError::new_err(format!("a revision cannot be negative, but is {number}"));
        u64::try_from(number).map(Revision).map_err(negative)
    }
}

/// Returns the condition that a key has this revision, where 0 means that it is absent.
pub(crate) fn condition(if_revision: Option<Revision>) -> Condition {
    match if_revision {
        None => Condition::None,
        Some(Revision(0)) => Condition::Absent,
        Some(Revision(revision)) => Condition::ModRevision(revision),
    }
}

/// A number of seconds, or a `timedelta`.
#[derive(Clone, Copy)]
pub(crate) struct Seconds(f64);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Seconds> {
        if object.is_instance_of::<PyDelta>() {
            return object.call_method0("total_seconds")?.extract();
        }
        object.extract().map(Seconds)
    }
}

impl Seconds {
    pub(crate) fn timeout(self) -> PyResult<Duration> {
        let is_endless = self.0 > WAIT_MAX.as_secs_f64();
        if is_endless {
            Ok(WAIT_MAX)
        } else {
            self.positive("timeout")
        }
    }

    pub(crate) fn ttl(self) -> PyResult<Duration> {
        self.positive("ttl")
    }

    fn positive(self, name: &str) -> PyResult<Duration> {
        let duration = Duration::try_from_secs_f64(self.0).ok().filter(|_| self.0 > 0.0);
        let message = || format!("{name} must be a positive number of seconds, not {}", self.0);
        duration.ok_or_else(|| PyValueError::new_err(message()))
    }
}

pub(crate) fn expiry(ttl: Option<Seconds>) -> PyResult<Expiry> {
    ttl.map_or(Ok(Expiry::Never), |ttl| ttl.ttl().map(Expiry::After))
}

/// How long the keys of a write stay. Python passes the tuple `(ttl, keep_ttl, lease)`.
#[derive(Clone, Copy)]
pub(crate) enum Lifetime {
    Expiry(Expiry),
    Unchanged,
    Lease(i64),
}

impl FromPyObject<'_, '_> for Lifetime {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Lifetime> {
        match object.extract::<(Option<Seconds>, bool, Option<Bound<'_, PyAny>>)>()? {
            (ttl, false, None) => expiry(ttl).map(Lifetime::Expiry),
            (None, true, None) => Ok(Lifetime::Unchanged),
            (None, false, Some(lease)) => lease.getattr("id")?.extract().map(Lifetime::Lease),
            _ => Err(PyValueError::new_err("pass only one of ttl, keep_ttl and lease")),
        }
    }
}
