//! Shell: Reads a request body into reserved memory.
//!
//! A body of known length waits briefly for its memory, including the part that its parsed form
//! usually needs. While it is [slow](charge::slow_at), it holds only what has arrived.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::body::{Body as _, Incoming};
use hyper::header::{EXPECT, HeaderMap};
use tokio::time::{timeout, timeout_at};
use zmesh_base::limit::{HTTP_BODY_BYTES, PORT_REQUEST_TIMEOUT};

use super::half_close::HalfClose;
use super::input::COPIES;
use super::problem::HttpProblem;
use super::routes::contract;
use crate::error::{Effect, ErrorCode};
use crate::memory::{Priority, Reservation, SMALL_BYTES_MAX};
use crate::port::caller::Caller;
use crate::port::charge::{self, FREE_BYTES};
use crate::time::Clock;

/// Reads a request body. Returns it with its reservation.
pub(super) async fn read(
    headers: &HeaderMap,
    body: Incoming,
    caller: &Caller,
    half_close: &HalfClose,
) -> Result<(Bytes, Reservation), HttpProblem> {
    // Such a client sends nothing before the first read.
    let is_sending = !headers.contains_key(EXPECT);
    let mut upload = Upload { body, half_close, received: 0 };
    let read = async {
        let read = upload.read(caller).await;
        // Most clients read no response before they have sent the whole body.
        let is_refused =
            read.as_ref().is_err_and(|problem| problem.status != StatusCode::BAD_REQUEST);
        if is_refused && (is_sending || upload.received > 0) {
            while let Ok(Some(_discarded)) = upload.next().await {}
        }
        read
    };
    timeout(PORT_REQUEST_TIMEOUT, read).await.unwrap_or_else(|_late| {
        let message = format!("the body did not arrive within {PORT_REQUEST_TIMEOUT:?}");
        let late = HttpProblem::new(ErrorCode::Expired, Effect::None, message);
        Err(late.status(StatusCode::REQUEST_TIMEOUT))
    })
}

struct Upload<'a> {
    body: Incoming,
    half_close: &'a HalfClose,
    received: usize,
}

impl Upload<'_> {
    async fn read(&mut self, caller: &Caller) -> Result<(Bytes, Reservation), HttpProblem> {
        let declared = self.length()?;
        let largest = caller.budget().largest(Priority::Request);
        let usual = match (1 + COPIES) * declared {
            ..=FREE_BYTES => 0,
            bytes => bytes.min(largest).max(declared),
        };
        let mut memory = charge::wait(caller, Priority::Request, usual).await?;
        let mut whole = Vec::with_capacity(declared);
        if usual > SMALL_BYTES_MAX && !self.read_while_fast(&mut whole, caller.clock()).await? {
            whole.shrink_to_fit();
            memory.shrink_to(whole.capacity());
        }
        while let Some(part) = self.next().await? {
            if self.received > whole.capacity() {
                let size = self.received.next_power_of_two();
                let size = if self.received <= declared { size.min(declared) } else { size };
                charge::grow(&mut memory, size).await?;
                whole.reserve_exact(size - whole.len());
            }
            whole.extend_from_slice(&part);
        }
        whole.shrink_to_fit();
        if memory.bytes() < usual {
            charge::grow(&mut memory, usual).await?;
        }
        Ok((whole.into(), memory))
    }

    /// Reads a body of known length into `whole`. Returns `false` as soon as it is slow.
    async fn read_while_fast(
        &mut self,
        whole: &mut Vec<u8>,
        clock: Clock,
    ) -> Result<bool, HttpProblem> {
        let reserved_at = clock.now();
        while !self.body.is_end_stream() {
            let slow_at = clock.instant(charge::slow_at(reserved_at, self.received));
            let Ok(part) = timeout_at(slow_at, self.next()).await else { return Ok(false) };
            let Some(part) = part? else { break };
            whole.extend_from_slice(&part);
        }
        Ok(true)
    }

    /// Returns the next part of the body. Cancel safe.
    async fn next(&mut self) -> Result<Option<Bytes>, HttpProblem> {
        self.length()?;
        let frame = poll_fn(|cx| match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Pending if self.half_close.has_happened() => Poll::Ready(Some(None)),
            Poll::Pending => Poll::Pending,
            Poll::Ready(frame) => Poll::Ready(frame.map(Result::ok)),
        });
        let Some(frame) = frame.await else { return Ok(None) };
        let frame = frame.ok_or_else(|| HttpProblem::invalid("the body is truncated"))?;
        let mut trailers = frame.trailers_ref().into_iter().flat_map(HeaderMap::keys);
        if let Some(name) = trailers.find(|name| contract::is_guard(name, false)) {
            return Err(HttpProblem::invalid(format!("{name} is not supported as a trailer")));
        }
        let part = frame.into_data().unwrap_or_default();
        self.received += part.len();
        self.length().map(|_| Some(part))
    }

    /// Returns the length of the body as far as it is known, unless that exceeds the limit.
    fn length(&self) -> Result<usize, HttpProblem> {
        let rest = usize::try_from(self.body.size_hint().lower()).unwrap_or(usize::MAX);
        Some(self.received.saturating_add(rest)).filter(|it| *it <= HTTP_BODY_BYTES).ok_or_else(
            || {
                let message = format!("the body is larger than {HTTP_BODY_BYTES} bytes");
                HttpProblem::new(ErrorCode::PayloadTooLarge, Effect::None, message)
            },
        )
    }
}
