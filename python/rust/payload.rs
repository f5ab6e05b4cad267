//! Python values as serde values, and back.
//!
//! The library encodes and checks payloads, so its limits and its rule for raw bytes apply. Types
//! that serde's model lacks are first simplified by `zmesh._payload.plain`. Those that travel as
//! typed text are restored by `zmesh._typed_text.restored`.

use std::fmt;

use bytes::Bytes;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{
    PyBool, PyByteArray, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple, PyType,
};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserializer, Serialize, Serializer, ser};
use zmesh::call::Format;
use zmesh::json::PayloadError;
use zmesh::{Effect, ErrorCode};
use zmesh_protocol::json::marks::find_typed_text;
use zmesh_protocol::payload::typed_text::TypedText;
use zmesh_protocol::payload::{self, DEPTH_MAX};
use zmesh_protocol::value;

use crate::callback;
use crate::error::Failure;

static PLAIN: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
static RAW: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static RESTORED: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
static TYPED_TEXT: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// A Python value that any serde format can write.
pub(crate) struct Value<'a, 'py> {
    object: &'a Bound<'py, PyAny>,
    /// Bounds the recursion for a value that contains itself.
    depth: usize,
}

impl<'a, 'py> Value<'a, 'py> {
    pub(crate) fn new(object: &'a Bound<'py, PyAny>) -> Self {
        Self { object, depth: 0 }
    }

    /// The bytes of a `zmesh.Raw`, which are sent unchanged.
    pub(crate) fn raw(&self) -> PyResult<Option<Bytes>> {
        let Ok(bytes) = self.object.cast::<PyBytes>() else { return Ok(None) };
        let is_raw = bytes.is_instance(raw_type(bytes.py())?)?;
        Ok(is_raw.then(|| Bytes::copy_from_slice(bytes.as_bytes())))
    }

    /// Encodes the value as the payload of a message.
    pub(crate) fn encode(&self) -> PyResult<(Format, Bytes)> {
        if let Some(bytes) = self.raw()? {
            return Ok((Format::Raw, bytes));
        }
        let bytes = payload::encode(self).map_err(invalid)?;
        Ok((Format::MessagePack, bytes.into()))
    }

    fn inner<'b>(&self, object: &'b Bound<'py, PyAny>) -> Value<'b, 'py> {
        Value { object, depth: self.depth + 1 }
    }

    fn items<S: Serializer>(&self, tuple: &Bound<'py, PyTuple>, to: S) -> Result<S::Ok, S::Error> {
        let mut sequence = to.serialize_seq(Some(tuple.len()))?;
        for item in tuple {
            ser::SerializeSeq::serialize_element(&mut sequence, &self.inner(&item))?;
        }
        ser::SerializeSeq::end(sequence)
    }
}

impl Serialize for Value<'_, '_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let object = self.object;
        let failed = <S::Error as ser::Error>::custom::<PyErr>;
        if self.depth > 2 * DEPTH_MAX {
            Err(ser::Error::custom(PayloadError::Depth))
        } else if object.is_none() {
            to.serialize_unit()
        } else if let Ok(text) = object.cast::<PyString>() {
            let content = text.to_cow().map_err(failed)?;
            if is_typed_text(object).map_err(failed)? {
                TypedText(&content).serialize(to)
            } else {
                to.serialize_str(&content)
            }
        } else if let Ok(truth) = object.cast::<PyBool>() {
            to.serialize_bool(truth.is_true())
        } else if object.is_instance_of::<PyInt>() {
            match object.extract() {
                Ok(number) => to.serialize_i64(number),
                Err(_) => to.serialize_u64(object.extract().map_err(failed)?),
            }
        } else if let Ok(number) = object.cast::<PyFloat>() {
            to.serialize_f64(number.value())
        } else if let Ok(bytes) = object.cast::<PyBytes>() {
            to.serialize_bytes(bytes.as_bytes())
        } else if let Ok(bytes) = object.cast::<PyByteArray>() {
            to.serialize_bytes(&bytes.to_vec())
        } else if let Ok(tuple) = object.cast::<PyTuple>() {
            self.items(tuple, to)
        } else if let Ok(list) = object.cast::<PyList>() {
            // Containers are copied, since `plain` runs Python code, which may change them.
            self.items(&list.to_tuple(), to)
        } else if let Ok(dict) = object.cast_exact::<PyDict>() {
            let items: Vec<_> = dict.iter().collect();
            to.collect_map(items.iter().map(|(key, value)| (self.inner(key), self.inner(value))))
        } else {
            let py = object.py();
            let plain = || PLAIN.import(py, "zmesh._payload", "plain")?.call1((object,));
            self.inner(&callback::run(py, plain).map_err(failed)?).serialize(to)
        }
    }
}

/// A payload as it arrived. It converts to its value, or to a `zmesh.Raw` if it is raw bytes.
#[derive(Clone, Debug)]
pub(crate) struct Received {
    format: Format,
    bytes: Bytes,
    is_value: bool,
    /// The effect to report if it cannot be decoded.
    effect: Effect,
}

impl Received {
    pub(crate) fn new(format: Format, bytes: Bytes) -> Self {
        Self { format, bytes, is_value: false, effect: Effect::None }
    }

    /// Sets whether raw bytes are read as JSON.
    pub(crate) fn expecting_value(self, is_value: bool) -> Self {
        Self { is_value, ..self }
    }

    /// Marks it as the reply of a handler, which has run even if the reply cannot be decoded.
    pub(crate) fn of_reply(self) -> Self {
        Self { effect: Effect::Unknown, ..self }
    }
}

impl<'py> IntoPyObject<'py> for Received {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        if self.format == Format::Raw && !self.is_value {
            return raw_type(py)?.call1((PyBytes::new(py, &self.bytes),));
        }
        let reader = Reader { py, payload: &self };
        // Python code restores typed text, and hashes it if it is a key.
        callback::run(py, || value::decode_with(reader, self.format, &self.bytes))
            .map_err(|error| invalid(error).effect(self.effect).into())
    }
}

/// Reads the next value of a payload.
#[derive(Clone, Copy)]
struct Reader<'a, 'py> {
    py: Python<'py>,
    payload: &'a Received,
}

impl<'py> Reader<'_, 'py> {
    fn value<E: de::Error>(self, value: impl IntoPyObject<'py>) -> Result<Bound<'py, PyAny>, E> {
        value.into_bound_py_any(self.py).map_err(E::custom)
    }
}

impl<'de, 'py> DeserializeSeed<'de> for Reader<'_, 'py> {
    type Value = Bound<'py, PyAny>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de, 'py> Visitor<'de> for Reader<'_, 'py> {
    type Value = Bound<'py, PyAny>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        self.value(self.py.None())
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Self::Value, E> {
        self.value(value)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Self::Value, E> {
        self.value(value)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Self::Value, E> {
        self.value(value)
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Self::Value, E> {
        self.value(value)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Self::Value, E> {
        self.value(value)
    }

    fn visit_borrowed_str<E: de::Error>(self, value: &'de str) -> Result<Self::Value, E> {
        let Some(text) = find_typed_text(self.payload.format, &self.payload.bytes, value) else {
            return self.value(value);
        };
        let restored = RESTORED.import(self.py, "zmesh._typed_text", "restored");
        restored.and_then(|it| it.call1((&*text,))).map_err(E::custom)
    }

    fn visit_bytes<E: de::Error>(self, value: &[u8]) -> Result<Self::Value, E> {
        self.value(PyBytes::new(self.py, value))
    }

    /// A MessagePack extension type becomes the tuple of its code and its data.
    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        let parts = from.deserialize_any(self)?;
        self.py.get_type::<PyTuple>().call1((parts,)).map_err(de::Error::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let list = PyList::empty(self.py);
        while let Some(item) = items.next_element_seed(self)? {
            list.append(item).map_err(de::Error::custom)?;
        }
        Ok(list.into_any())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let dict = PyDict::new(self.py);
        while let Some((key, value)) = entries.next_entry_seed(self, self)? {
            // A list cannot be a key, so it was a tuple.
            let key = key
                .cast::<PyList>()
                .map_or_else(|_| key.clone(), |list| list.to_tuple().into_any());
            let known = dict.len();
            dict.set_item(key, value).map_err(de::Error::custom)?;
            if dict.len() == known {
                return Err(de::Error::custom("two keys of a map are equal"));
            }
        }
        Ok(dict.into_any())
    }
}

fn is_typed_text(text: &Bound<'_, PyAny>) -> PyResult<bool> {
    if text.is_exact_instance_of::<PyString>() {
        return Ok(false);
    }
    text.is_instance(TYPED_TEXT.import(text.py(), "zmesh._typed_text", "TypedText")?)
}

fn raw_type(py: Python<'_>) -> PyResult<&Bound<'_, PyType>> {
    RAW.import(py, "zmesh._payload", "Raw")
}

fn invalid(error: PayloadError) -> Failure {
    Failure::new(ErrorCode::InvalidPayload, error)
}
