//! Arguments and results that several parts of the module share.

use std::collections::BTreeMap;
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyMapping;
use zmesh::replica::session::IdempotencyKey;
use zmesh::{ErrorCode, Headers};

use crate::callback;
use crate::error::Failure;

/// A duration in seconds, or a `timedelta`. A negative one has passed, and infinity means no limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seconds(pub(crate) Duration);

impl<'py> FromPyObject<'_, 'py> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let seconds: f64 = object.extract().or_else(|error: PyErr| {
            callback::run(object.py(), || {
                object.getattr_opt("total_seconds")?.ok_or(error)?.call0()?.extract()
            })
        })?;
        if seconds.is_nan() {
            return Err(PyValueError::new_err("a duration must be a number of seconds, not NaN"));
        }
        Ok(Self(Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)))
    }
}

/// Any mapping from `str` to `str`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pairs(pub(crate) BTreeMap<String, String>);

impl<'py> FromPyObject<'_, 'py> for Pairs {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let items = callback::run(object.py(), || object.cast::<PyMapping>()?.items())?;
        items.iter().map(|item| item.extract()).collect::<PyResult<_>>().map(Self)
    }
}

/// An idempotency key, as the hashes of a write's name and of its content.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Once(pub(crate) IdempotencyKey);

impl<'py> FromPyObject<'_, 'py> for Once {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let (name, content) = object.extract()?;
        Ok(Self(IdempotencyKey::new(name, content)))
    }
}

/// Validates the headers that a caller gave.
pub(crate) fn headers(pairs: Option<Pairs>) -> Result<Headers, Failure> {
    let headers = pairs.map_or(Ok(Headers::new()), |pairs| Headers::from_pairs(pairs.0));
    headers.map_err(|error| Failure::new(ErrorCode::InvalidEnvelope, error))
}

/// Headers in the form that becomes a `dict`.
pub(crate) fn header_pairs(headers: &Headers) -> BTreeMap<String, String> {
    headers.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

pub(crate) fn seconds(millis: u64) -> f64 {
    Duration::from_millis(millis).as_secs_f64()
}
