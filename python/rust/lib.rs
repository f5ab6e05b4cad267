//! The extension module `zmesh._native`: the light library, as the Python package needs it.
//!
//! Everything that waits is an [`operation::Operation`], which the package runs either by blocking
//! or on an event loop. Signatures, defaults and documentation are in the package, and the types of
//! this module in `_native.pyi`.
//!
//! Invariant: no thread that Rust started runs Python code or takes the GIL.

mod callback;
mod calls;
mod convert;
mod data;
mod dataclass;
mod documents;
mod engine;
mod error;
mod events;
mod feed;
mod handlers;
mod job_rows;
mod jobs;
mod log;
mod messages;
mod new_jobs;
mod node;
mod operation;
mod payload;
mod peer;
mod publish;
mod source;
mod store;
mod subscription;
mod wakeups;
mod warnings;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<calls::Call>()?;
    module.add_class::<handlers::Job>()?;
    module.add_class::<handlers::Jobs>()?;
    module.add_class::<node::Node>()?;
    module.add_class::<peer::Filter>()?;
    module.add_class::<source::Source>()?;
    module.add_class::<operation::Operation>()?;
    module.add_class::<wakeups::Wakeups>()?;
    module.add_function(wrap_pyfunction!(data::encoded, module)?)?;
    module.add_function(wrap_pyfunction!(callback::exiting, module)?)?;
    module.add_function(wrap_pyfunction!(events::events, module)?)?;
    module.add_function(wrap_pyfunction!(handlers::check_pattern, module)?)?;
    module.add_function(wrap_pyfunction!(messages::request, module)?)?;
    module.add_function(wrap_pyfunction!(messages::request_all, module)?)?;
    module.add_function(wrap_pyfunction!(messages::tick, module)?)?;
    module.add_function(wrap_pyfunction!(messages::tick_all, module)?)?;
    module.add_function(wrap_pyfunction!(node::public_key, module)?)?;
    module.add_function(wrap_pyfunction!(publish::publish, module)?)?;
    module.add_function(wrap_pyfunction!(subscription::subscribe, module)?)?;
    module.add_function(wrap_pyfunction!(warnings::take_warnings, module)?)?;
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    documents::register(module)?;
    jobs::register(module)?;
    log::register(module)?;
    store::register(module)
}
