//! Appends, which start when they are awaited and can be scheduled until then.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use std::{fmt, mem};

use zmesh_commands::log::WithHeaders;
use zmesh_commands::log::schedule::Due;

use super::Appended;
use super::schedule::Scheduling;
use super::topic::Topic;
use crate::log::error::Error;

pin_project_lite::pin_project! {
    /// The future of [`Topic::append`] and [`Topic::append_batch`]. Await it to append the records
    /// now, or schedule them with [`deliver_at`](Self::deliver_at) or
    /// [`deliver_after`](Self::deliver_after).
    #[must_use = "nothing is appended until this is awaited"]
    pub struct Appending<'a, F> {
        topic: &'a Topic,
        records: Vec<WithHeaders>,
        start: fn(&'a Topic, Vec<WithHeaders>) -> F,
        #[pin]
        running: Option<F>,
    }
}

impl Topic {
    /// Appends a record, optionally [with headers](zmesh_commands::log::Record::with_headers). Returns its offset once
    /// it is durable on a quorum. To append it later, see [`Appending::deliver_after`].
    ///
    /// The record is appended exactly once, regardless of retries. Appends through this handle and
    /// its clones preserve call order. While a batch is in flight, further records are queued and
    /// then sent in batches of up to 1,024 records or 1 MiB. The timeout starts when the batch is
    /// sent.
    ///
    /// # Errors
    ///
    /// [`Error`]; with [`Effect::Unknown`](zmesh_base::Effect::Unknown) the record may have been
    /// appended, or may still be. If more than 16 MiB are queued, the call waits for capacity. If
    /// that wait times out, the error is `WOULD_BLOCK` and nothing was sent.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the append.
    pub fn append(
        &self,
        record: impl Into<WithHeaders>,
    ) -> Appending<'_, impl Future<Output = Result<Appended, Error>>> {
        Appending::new(self, vec![record.into()], Self::append_now)
    }

    /// Appends records atomically, at consecutive offsets. Otherwise like [`append`](Self::append).
    ///
    /// # Errors
    ///
    /// As [`append`](Self::append). A batch must have 1 to 65,536 records and total at most 8 MiB
    /// minus 1 KiB.
    ///
    /// # Cancel safety
    ///
    /// As [`append`](Self::append).
    pub fn append_batch<R>(
        &self,
        records: Vec<R>,
    ) -> Appending<'_, impl Future<Output = Result<Appended, Error>>>
    where
        R: Into<WithHeaders>,
    {
        Appending::new(self, records.into_iter().map(Into::into).collect(), Self::append_now)
    }
}

impl<'a, F> Appending<'a, F> {
    fn new(
        topic: &'a Topic,
        records: Vec<WithHeaders>,
        start: fn(&'a Topic, Vec<WithHeaders>) -> F,
    ) -> Self {
        Self { topic, records, start, running: None }
    }

    /// Appends the records when the cluster's clock has reached `time`, instead of now. A time in
    /// the past means now. See [`Scheduling`].
    pub fn deliver_at(self, time: SystemTime) -> Scheduling {
        Scheduling::new(self.topic, self.records, Due::at(time))
    }

    /// Appends the records after `delay`, instead of now. The cluster's clock measures the delay,
    /// so the caller's clock does not matter. See [`Scheduling`].
    pub fn deliver_after(self, delay: Duration) -> Scheduling {
        Scheduling::new(self.topic, self.records, Due::after(delay))
    }
}

impl<F: Future> Future for Appending<'_, F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let mut this = self.project();
        loop {
            if let Some(running) = this.running.as_mut().as_pin_mut() {
                return running.poll(context);
            }
            this.running.set(Some((*this.start)(this.topic, mem::take(this.records))));
        }
    }
}

impl<F> fmt::Debug for Appending<'_, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Appending").field("topic", &self.topic.name()).finish_non_exhaustive()
    }
}
