//! Shell: Handlers with typed payloads, whose results commit with their acknowledgements.

use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use zmesh_mesh::internals::*;

use super::status::unstored;
use super::{Completion, Jobs, encode};
use crate::log::JobHandler;
use crate::log::groups::{Delivery, Job, JobError};

/// Has a handler take the payload as a type, and stores what it returns.
pub(super) fn typed<H, F, T, R>(jobs: Jobs, handler: H) -> JobHandler
where
    H: FnOnce(Job, T) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Result<R, JobError>> + Send + 'static,
    T: DeserializeOwned + Send,
    R: Serialize,
{
    let shared = Arc::new((jobs, handler));
    Arc::new(move |mut job: Job| {
        let shared = Arc::clone(&shared);
        Box::pin(async move {
            let (jobs, handler) = &*shared;
            let payload = job.decode()?;
            let Some(completion) = Completion::of(&job) else {
                return handler.clone()(job, payload).await.map(drop);
            };
            let intercepted = job.intercept();
            let result = encode(&handler.clone()(job, payload).await?);
            let Some(delivery) = intercepted.take().await else { return Ok(()) };
            match result {
                Ok(result) => complete_in_background(jobs, completion, delivery, result),
                Err(error) => delivery.bury_with(unstored(&error)).await?,
            }
            Ok(())
        })
    })
}

/// Has the errors that `is_fatal` selects make their jobs dead.
pub(super) fn burying(handler: JobHandler, is_fatal: fn(&JobError) -> bool) -> JobHandler {
    Arc::new(move |mut job: Job| {
        let intercepted = job.intercept();
        let handling = handler(job);
        Box::pin(async move {
            let Err(error) = handling.await else { return Ok(()) };
            if is_fatal(&error)
                && let Some(delivery) = intercepted.take().await
            {
                delivery.bury_with(&error).await?;
            }
            Err(error)
        })
    })
}

/// The next handler need not wait for the commit. A drain waits for the delivery.
fn complete_in_background(jobs: &Jobs, completion: Completion, delivery: Delivery, result: Bytes) {
    let node = &jobs.topic.log().node;
    let jobs = jobs.clone();
    node.spawn_task(async move {
        let offset = delivery.offset;
        if let Err(error) = completion.commit(&jobs, delivery, result).await {
            tracing::warn!(topic = jobs.topic.name(), offset, %error, "cannot store the result of a job");
        }
    });
}
