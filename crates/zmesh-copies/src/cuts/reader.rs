//! Shell: The reading end of a session with a member.
//!
//! Many requests for pages are in flight, so the distance to the member does not limit the rate.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::task::JoinSet;
use zmesh_base::time::Time;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::peer_choice::Filter;
use zmesh_mesh::{HandlerError, Mesh};
use zmesh_node::__private::copy_request;

pub(crate) use super::digests::LOG_KEYS;
use super::wire::{CopyRequest, CutInfo, SessionInfo, SessionPage, StreamPiece};
use crate::codec::Wire;
use crate::error::ErrorCode;
use crate::id::NodeId;

/// The number of pages in flight. With a round trip of 200 ms, it allows 40 MB a second.
const WINDOW: usize = 32;
/// The timeout of a request. A slow link must transfer the whole window within it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a reader waits for a member to connect, and for a member to close a session.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The member through which a cluster is read.
#[derive(Clone, Debug)]
pub(crate) struct CopyMember {
    node: Mesh,
    pub(crate) id: NodeId,
}

/// A session with a member.
#[derive(Debug)]
pub(crate) struct SessionReader {
    pub(crate) member: CopyMember,
    pub(crate) info: SessionInfo,
    requests: JoinSet<Result<(SessionPage, Time), HandlerError>>,
    /// The pages that have arrived out of order, and the number of the page that is needed next.
    early: BTreeMap<u64, Bytes>,
    next: u64,
    stream: BytesMut,
    /// The smallest observed difference between the local monotonic clock and the member's, in
    /// milliseconds. It comes from the fastest page, so it includes little queueing delay.
    offset: Option<i128>,
    /// Half of a round trip to the member, in milliseconds.
    transit: i128,
}

impl CopyMember {
    /// Chooses a connected member. Successive values of `turn` rotate through the members.
    pub(crate) async fn choose(node: &Mesh, turn: usize) -> Result<Self, HandlerError> {
        let members = copy_request::members(node, CONNECT_TIMEOUT).await;
        let id = members.get(turn % members.len().max(1)).cloned();
        let id =
            id.ok_or_else(|| HandlerError::new(ErrorCode::NoReplica, "no member is connected"))?;
        Ok(Self { node: node.clone(), id })
    }

    /// Gives a member time to connect, since a new node knows only those whose addresses it has.
    pub(crate) async fn named(node: &Mesh, id: NodeId) -> Self {
        if id != *node.id() {
            let wanted = id.clone();
            let is_member = Filter::predicate(move |it| it.up && *it.node == wanted);
            drop(node.wait_for_peers(&is_member, 1, CONNECT_TIMEOUT).await);
        }
        Self { node: node.clone(), id }
    }

    pub(crate) async fn ask<T: Wire>(&self, request: &CopyRequest) -> Result<T, HandlerError> {
        T::from_bytes(self.send(request).await?).map_err(|_| malformed())
    }

    pub(crate) async fn send(&self, request: &CopyRequest) -> Result<Bytes, HandlerError> {
        copy_request::send(&self.node, &self.id, request.to_bytes(), TIMEOUT).await
    }

    /// Sends a request that opens a session.
    pub(crate) async fn open(&self, request: &CopyRequest) -> Result<SessionReader, HandlerError> {
        let (requests, early, next, stream, offset) = Default::default();
        let member = self.clone();
        let info: SessionInfo = self.ask(request).await?;
        // Opening may include taking a cut, so the round trip is measured with a cheap request.
        let began = self.node.clock().now();
        self.send(&CopyRequest::Renew { session: info.session }).await?;
        let transit = (millis(self.node.clock().now()) - millis(began)) / 2;
        Ok(SessionReader { member, info, requests, early, next, stream, offset, transit })
    }
}

impl SessionReader {
    /// Waits for the next piece. Dropping the future loses nothing.
    pub(crate) async fn next(&mut self) -> Result<StreamPiece, HandlerError> {
        loop {
            if let Some(piece) = self.try_next()? {
                return Ok(piece);
            }
            while self.requests.len() < WINDOW {
                let member = self.member.clone();
                let session = self.info.session;
                self.requests.spawn(async move {
                    let page = member.ask(&CopyRequest::NextPage { session }).await?;
                    Ok((page, member.node.clock().now()))
                });
            }
            let reply = self.requests.join_next().await;
            self.take(reply.and_then(Result::ok).ok_or_else(malformed)??);
        }
    }

    /// The next piece, if it has arrived.
    pub(crate) fn try_next(&mut self) -> Result<Option<StreamPiece>, HandlerError> {
        loop {
            let size = self.stream.first_chunk().map(|size| u32::from_le_bytes(*size) as usize);
            if let Some(size) = size.filter(|size| self.stream.len() - size_of::<u32>() >= *size) {
                self.stream.advance(size_of::<u32>());
                return StreamPiece::from_bytes(self.stream.split_to(size).freeze())
                    .map(Some)
                    .map_err(|_| malformed());
            }
            let Some(reply) = self.requests.try_join_next() else { return Ok(None) };
            self.take(reply.map_err(|_| malformed())??);
        }
    }

    /// How long ago the cluster last had the state of a cut.
    pub(crate) fn age_ms(&self, cut: &CutInfo) -> u64 {
        let taken = i128::from(cut.taken) + self.offset.unwrap_or(0) - self.transit;
        u64::try_from(millis(self.member.node.clock().now()) - taken).unwrap_or(0)
    }

    /// Closes the session, so that the member need not wait for its idle timeout.
    pub(crate) async fn close(self) {
        let Self { member, info, requests, .. } = self;
        drop(requests);
        let request = CopyRequest::Close { session: info.session };
        let _late = tokio::time::timeout(CLOSE_TIMEOUT, member.send(&request)).await;
    }

    fn take(&mut self, reply: (SessionPage, Time)) {
        let (SessionPage { number, now, bytes }, received) = reply;
        let offset = millis(received) - i128::from(now);
        // The clocks drift, so the minimum may rise by a millisecond with each page.
        self.offset = Some(self.offset.map_or(offset, |least| offset.min(least + 1)));
        self.early.extend(number.map(|number| (number, bytes)));
        while let Some(page) = self.early.remove(&self.next) {
            self.stream.extend_from_slice(&page);
            self.next += 1;
        }
    }
}

fn millis(time: Time) -> i128 {
    time.since_start().as_millis().cast_signed()
}

pub(super) fn malformed() -> HandlerError {
    HandlerError::new(ErrorCode::InvalidPayload, "the member's reply is malformed")
}
