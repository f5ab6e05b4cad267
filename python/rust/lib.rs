//! The extension module `zmesh._native`: the light library, as the Python package needs it.
//!
//! Everything that waits is an [`operation::Operation`], which the package runs either by blocking
//! or on an event loop. Signatures, defaults and documentation are in the package, and the types of
//! this module in `_native.pyi`.
//!
//! Invariant: no thread that Rust started runs Python code or takes the GIL.

mod convert;
mod engine;
mod error;
mod node;
mod operation;
mod payload;
mod wakeups;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<node::Node>()?;
    module.add_class::<operation::Operation>()?;
    module.add_class::<wakeups::Wakeups>()?;
    module.add_function(wrap_pyfunction!(engine::forked, module)?)?;
    Ok(())
}
