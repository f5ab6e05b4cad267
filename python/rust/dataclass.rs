//! Builds the package's frozen dataclasses. Their constructors make a slow call for each field,
//! which would take longer than all other work for an entry, a record or a message.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyDict, PyType};

static NEW_OBJECT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();

/// Returns an instance without fields, and the dictionary that takes them.
pub(crate) fn blank<'py>(
    class: &Bound<'py, PyType>,
) -> PyResult<(Bound<'py, PyAny>, Bound<'py, PyDict>)> {
    let py = class.py();
    let new = NEW_OBJECT
        .get_or_try_init(py, || py.get_type::<PyAny>().getattr("__new__").map(Bound::unbind))?;
    let instance = new.bind(py).call1((class,))?;
    let fields = instance.getattr(intern!(py, "__dict__"))?.cast_into()?;
    Ok((instance, fields))
}

/// Evaluates to an instance with these fields. Errors are returned from the enclosing function.
macro_rules! dataclass {
    ($py:expr, $module:literal, $class:ident { $($name:ident: $value:expr),+ $(,)? }) => {{
        use pyo3::types::{PyDictMethods, PyType};
        static CLASS: pyo3::sync::PyOnceLock<pyo3::Py<PyType>> = pyo3::sync::PyOnceLock::new();
        let class = CLASS.import($py, $module, stringify!($class))?;
        let (instance, fields) = $crate::dataclass::blank(class)?;
        $(fields.set_item(pyo3::intern!($py, stringify!($name)), $value)?;)+
        instance
    }};
}

pub(crate) use dataclass;
