//! Errors of the library as `zmesh.Error`.

use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::{PyErrArguments, intern};
use zmesh::{Effect, ErrorCode, RequestError, TickError};
use zmesh_mesh::wire::handshake::RefuseReason;
use zmesh_transport::__private::KEY_NOT_ALLOWED;

use crate::callback;

/// A `zmesh.Error` that has not been raised yet. Creating and converting one needs no GIL.
#[derive(Debug)]
pub(crate) struct Failure {
    code: ErrorCode,
    message: String,
    effect: Effect,
    retry: bool,
    /// Empty for the usual next step of the code.
    next_step: &'static str,
    detail: u64,
}

impl Failure {
    /// A failure with the effect and the retryability that its code implies.
    pub(crate) fn new(code: ErrorCode, message: impl ToString) -> Self {
        let effect = code.effect();
        let retry = code.is_retryable();
        Self { code, message: message.to_string(), effect, retry, next_step: "", detail: 0 }
    }

    /// The failure of an operation that found its node stopped.
    pub(crate) fn stopped() -> Self {
        let failure = Self::new(ErrorCode::ShuttingDown, "this node is closed");
        failure.retry(false).next_step("create another node")
    }

    /// Adds to the message why configured addresses of the node have no link.
    pub(crate) fn unlinked(mut self, node: &zmesh::Mesh) -> Self {
        for unlinked in node.unlinked() {
            let address = unlinked.address.with_key(None);
            let cause = unlinked.cause;
            self.message = format!("{}; {address}: {cause}", self.message);
            if cause == KEY_NOT_ALLOWED {
                self.next_step = "a key that is not allowed can be added with `zmesh key allow`";
            } else if cause.ends_with(&RefuseReason::Cluster.to_string()) {
                self.next_step = "to join another mesh, pass its name as `mesh`";
            }
        }
        self
    }

    pub(crate) fn effect(self, effect: Effect) -> Self {
        Self { effect, ..self }
    }

    pub(crate) fn retry(self, retry: bool) -> Self {
        Self { retry, ..self }
    }

    pub(crate) fn next_step(self, next_step: &'static str) -> Self {
        Self { next_step, ..self }
    }

    /// Sets the code-specific number, such as the oldest available revision.
    pub(crate) fn detail(self, detail: u64) -> Self {
        Self { detail, ..self }
    }

    /// The failure of an operation on the replicas. Finding none of them is a `zmesh.Unreachable`.
    pub(crate) fn of_replicas(code: ErrorCode, message: impl ToString) -> Self {
        Self::new(
            if code == ErrorCode::NoReplica { ErrorCode::NodeNotFound } else { code },
            message,
        )
    }

    /// Like [`unlinked`](Self::unlinked), but only if no node was found.
    pub(crate) fn explained(self, node: &zmesh::Mesh) -> Self {
        if self.code == ErrorCode::NodeNotFound { self.unlinked(node) } else { self }
    }

    pub(crate) fn is_retryable(&self) -> bool {
        self.retry
    }

    fn exception(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        let effect = match self.effect {
            _ if self.code.is_applied() => "applied",
            Effect::None => "none",
            Effect::Unknown => "unknown",
        };
        let Self { code, message, retry, next_step, detail, .. } = self;
        let arguments = (code.number(), message, effect, retry, next_step, detail);
        py.import(intern!(py, "zmesh.errors"))?.call_method1(intern!(py, "_raised"), arguments)
    }
}

impl PyErrArguments for Failure {
    fn arguments(self, py: Python<'_>) -> Py<PyAny> {
        callback::run(py, || self.exception(py))
            .map_or_else(|error| error.into_value(py).into_any(), Bound::unbind)
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        // Python raises an argument that is an instance of the given class as it is.
        PyException::new_err(failure)
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        Self::new(error.code(), &error).effect(error.effect()).retry(error.is_retryable())
    }
}

impl From<TickError> for Failure {
    fn from(error: TickError) -> Self {
        Self::new(error.code(), error)
    }
}
