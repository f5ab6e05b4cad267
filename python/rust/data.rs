//! Keys, values and numbers of the store and the log, as Python gives and receives them.

use bytes::Bytes;
use pyo3::exceptions::{PyOverflowError, PyTypeError};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyMemoryView, PyString};
use zmesh::ErrorCode;

use crate::error::Failure;

/// A key or a value. Python gives text, which is encoded as UTF-8, or bytes; it receives bytes.
#[derive(Clone, Debug)]
pub(crate) struct Data(pub(crate) Bytes);

impl<'py> FromPyObject<'_, 'py> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let py = object.py();
        if let Ok(bytes) = object.cast::<PyBytes>() {
            return Ok(Self(Bytes::copy_from_slice(bytes.as_bytes())));
        }
        if let Ok(text) = object.cast::<PyString>() {
            return match text.to_cow() {
                Ok(text) => Ok(Self(text.into_owned().into())),
                Err(_) => text.call_method1(intern!(py, "encode"), ESCAPED)?.extract(),
            };
        }
        if object.is_instance_of::<PyByteArray>() || object.is_instance_of::<PyMemoryView>() {
            return py.get_type::<PyBytes>().call1((object,))?.extract();
        }
        let kind = object.get_type().name()?;
        Err(PyTypeError::new_err(format!("a key or a value must be str or bytes, not {kind}")))
    }
}

impl<'py> IntoPyObject<'py> for Data {
    type Target = PyBytes;
    type Output = Bound<'py, PyBytes>;
    type Error = std::convert::Infallible;

    fn into_pyobject(self, py: Python<'py>) -> Result<Self::Output, Self::Error> {
        Ok(PyBytes::new(py, &self.0))
    }
}

/// Returns the bytes that stand for a key or a value.
#[pyfunction]
pub(crate) fn encoded(data: Data) -> Data {
    data
}

/// A key that Python receives as text.
#[derive(Clone, Debug)]
pub(crate) struct Key(pub(crate) Bytes);

impl<'py> IntoPyObject<'py> for Key {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        match str::from_utf8(&self.0) {
            Ok(text) => Ok(PyString::new(py, text).into_any()),
            Err(_) => PyBytes::new(py, &self.0).call_method1(intern!(py, "decode"), ESCAPED),
        }
    }
}

/// An offset, a revision or a limit. One that is out of range is a `zmesh.Error`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unsigned<T = u64>(pub(crate) T);

impl<'py, T: TryFrom<u64>> FromPyObject<'_, 'py> for Unsigned<T> {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let number = match object.extract::<u64>() {
            Err(error) if error.is_instance_of::<PyOverflowError>(object.py()) => None,
            number => T::try_from(number?).ok(),
        };
        number.map(Self).ok_or_else(|| {
            let message = format!("{} is out of range", *object);
            Failure::new(ErrorCode::InvalidPayload, message).into()
        })
    }
}

/// The codec with which invalid UTF-8 round-trips, as it does in file names (PEP 383).
const ESCAPED: (&str, &str) = ("utf-8", "surrogateescape");
