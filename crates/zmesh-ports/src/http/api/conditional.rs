//! Runs a request on one key: in one cluster, under its preconditions, and at most once.

use bytes::Bytes;
use hyper::header::ETAG;
use hyper::{Response, StatusCode};

use super::idempotency;
use crate::error::{Effect, ErrorCode};
use crate::http::conditions::{Preconditions, etag};
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::http::response::Body;
use crate::kv::{Condition, Error, Kv, Revision};
use crate::replica::session::IdempotencyKey;

/// The steps of an idempotency key. All gateways must number them alike, because a retry may
/// reach another one. Stored responses may use the reserved step for the grant of a lease.
const FIRST_ATTEMPT_STEP: u32 = 0;
const RESERVED_STEP: u32 = 1;

/// A write of one key, with the guards of its request.
#[derive(Debug)]
pub(super) struct Guarded {
    kv: Kv,
    key: Bytes,
    preconditions: Preconditions,
    first_guess: Option<u64>,
    idempotency: Option<IdempotencyKey>,
}

impl Guarded {
    /// Reads the guards of a request to the cluster that `kv` is pinned to.
    pub(super) fn new(kv: &Kv, request: &Request, key: &Bytes) -> Result<Self, HttpProblem> {
        let idempotency = idempotency::key(request)?;
        let preconditions = Preconditions::of(request, kv.client().cluster())?;
        let first_guess = preconditions.first_guess()?;
        Ok(Self { kv: kv.clone(), key: key.clone(), preconditions, first_guess, idempotency })
    }

    /// Calls `write` with the conditions to apply. It is called again, having had no effect, if the
    /// key is at another of the revisions in `If-Match`. Revisions only grow, so that ends.
    pub(super) async fn run<T, F>(
        &self,
        write: impl Fn(Kv, Vec<Condition>) -> F,
    ) -> Result<T, HttpProblem>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut guess = self.first_guess;
        let mut step = FIRST_ATTEMPT_STEP;
        loop {
            let conditions = self.preconditions.conditions(&self.key, guess);
            let result = write(self.step(step), conditions).await;
            let Err(Error::Conflict { current }) = result else { return Ok(result?) };
            guess = self.preconditions.next_guess(guess, current);
            if guess.is_none() {
                let conflict = HttpProblem::from(Error::Conflict { current });
                return Err(conflict.status(StatusCode::PRECONDITION_FAILED));
            }
            step = step.max(RESERVED_STEP) + 1;
        }
    }

    fn step(&self, step: u32) -> Kv {
        self.idempotency.map_or_else(|| self.kv.clone(), |key| self.kv.once(key.step(step)))
    }
}

/// Calls `handle` with a store handle that is pinned to the current cluster, so that a revision is
/// never tagged with the wrong one. It is called again if the cluster was replaced meanwhile.
pub(super) async fn in_one_cluster<F>(
    store: &Kv,
    handle: impl Fn(Kv) -> F,
) -> Result<Response<Body>, HttpProblem>
where
    F: Future<Output = Result<Response<Body>, HttpProblem>>,
{
    let first = store.pinned().await?;
    let cluster = first.client().cluster();
    match handle(first).await {
        Err(problem)
            if (&problem.code, problem.effect) == (&ErrorCode::OtherCluster, Effect::None) =>
        {
            let second = store.pinned().await?;
            if second.client().cluster() == cluster { Err(problem) } else { handle(second).await }
        }
        result => result,
    }
}

/// Adds the ETag of a revision in the cluster that `kv` is pinned to.
pub(super) fn tagged(mut response: Response<Body>, kv: &Kv, number: u64) -> Response<Body> {
    let revision = Revision { cluster: kv.client().cluster(), number };
    response.headers_mut().insert(ETAG, etag(revision));
    response
}
