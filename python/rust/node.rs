//! Shell: A node.

use pyo3::prelude::*;
use zmesh::ErrorCode;

use crate::convert::Seconds;
use crate::engine::{Engine, Owned};
use crate::error::Failure;
use crate::operation::Operation;

/// A running node.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Node {
    pub(crate) inner: Owned<zmesh::Node>,
}

#[pymethods]
impl Node {
    #[new]
    fn new(
        py: Python<'_>,
        name: &str,
        connect: Vec<String>,
        mesh: &str,
        timeout: Seconds,
    ) -> PyResult<Self> {
        let engine = Engine::current(py)?;
        let _entered = engine.enter();
        let builder = zmesh::Node::builder(name).cluster(mesh).request_timeout(timeout.0);
        let builder = connect.into_iter().fold(builder, zmesh::Builder::connect);
        let node = builder.start().map_err(|it| Failure::new(ErrorCode::InvalidAddress, it))?;
        Ok(Self { inner: Owned::new(engine, node) })
    }

    fn stop(&self) -> PyResult<Operation> {
        let node = self.inner.get()?.clone();
        Ok(Operation::new(self.inner.engine(), async move {
            node.stop().await;
            Ok(())
        }))
    }
}
