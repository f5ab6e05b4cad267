//! Transfers snapshot files between replicas.
//!
//! The receiver requests chunks a [few at a time](window), and repeats lost requests. As a result, the
//! receiver is never overloaded, only lost chunks are resent, and a transfer resumes after a lost
//! connection or with a new leader that has the same file. The sender only tracks the receiver's
//! progress. If the receiver stays silent, the sender aborts, and the leader offers a snapshot
//! again.
//!
//! Pure: time enters as `now`, file operations leave as [`FileWork`].

mod frame;
mod window;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use zmesh_base::SmallMap;

pub(crate) use self::frame::{FrameContent, PeerFrame};
use self::window::{ChunkRequest, PROBE_INTERVAL, RequestWindow};
use crate::consensus::{Offer, Snapshot};
use crate::status::Transfer;
use crate::time::{Time, earliest};
use crate::wal::Point;

/// Maximum number of pending disk reads on a sender, across all receivers. Excess requests are
/// dropped and must be repeated.
const READS_MAX: usize = 16;
/// Maximum size of a chunk.
const PART_BYTES_MAX: usize = 1024 * 1024;
/// A receiver aborts after this long without a chunk or an offer.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Short tasks on the snapshot files, to be performed immediately and in order.
#[derive(Clone, Debug, PartialEq)]
pub enum FileWork {
    /// Prepare the file for an incoming snapshot.
    Begin,
    /// Compact the log up to this index, which a durable snapshot covers.
    Compact {
        /// The last index to drop.
        index: u64,
    },
    /// Delete the chunks received so far.
    Discard,
    /// Delete all snapshots except these.
    Prune {
        /// The snapshots to keep.
        keep: Vec<Point>,
    },
    /// Read a chunk for a receiver.
    Read {
        /// The Raft id of the receiver.
        to: u64,
        /// The snapshot.
        snapshot: Snapshot,
        /// The offset of the chunk.
        offset: u64,
        /// The size of the chunk.
        bytes: usize,
    },
    /// Write a received chunk.
    Write {
        /// The offset of the chunk.
        offset: u64,
        /// The content of the chunk.
        data: Bytes,
    },
}

/// The state of a snapshot that is being received.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ReceiveStage {
    Receiving,
    Checking,
    Ready,
}

struct Incoming {
    offer: Offer,
    stage: ReceiveStage,
    window: RequestWindow,
    received: u64,
    /// When a chunk was last received, and when a frame was last sent.
    last_received: Time,
    last_sent: Time,
}

struct OutgoingTransfer {
    snapshot: Snapshot,
    sent: u64,
    last_received: Time,
}

/// A replica's incoming and outgoing snapshot transfers.
pub(crate) struct Transfers {
    cluster: Uuid,
    raft_id: u64,
    part_bytes: u64,
    /// A transfer fails after this long without a frame from the receiver.
    timeout: Duration,
    incoming: Option<Incoming>,
    outgoing: SmallMap<u64, OutgoingTransfer>,
    work: VecDeque<FileWork>,
    reads: usize,
    frames: Vec<(u64, Bytes)>,
    /// Finished transfers: the receiver, the snapshot and the result.
    ended: Vec<(u64, Point, TransferEnd)>,
    check: Option<Snapshot>,
}

/// The result of a transfer, as seen by its sender.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum TransferEnd {
    Arrived,
    /// The file was corrupted on disk or in transit.
    Damaged,
    Failed,
}

impl Transfers {
    pub(crate) fn new(cluster: Uuid, raft_id: u64, part_bytes: usize, timeout: Duration) -> Self {
        Self {
            cluster,
            raft_id,
            part_bytes: part_bytes.clamp(1, PART_BYTES_MAX) as u64,
            timeout,
            incoming: None,
            outgoing: SmallMap::new(),
            work: VecDeque::new(),
            reads: 0,
            frames: Vec::new(),
            ended: Vec::new(),
            check: None,
        }
    }

    // ---- sending ---------------------------------------------------------------------------

    /// Records that a follower was offered a snapshot.
    pub(crate) fn offered(&mut self, to: u64, snapshot: Snapshot, now: Time) {
        self.outgoing.insert(to, OutgoingTransfer { snapshot, sent: 0, last_received: now });
    }

    /// Drops all outgoing transfers, because this replica is no longer the leader.
    pub(crate) fn follow(&mut self) {
        self.outgoing.clear();
    }

    /// Snapshots that are being sent, which must not be deleted.
    pub(crate) fn snapshots_in_use(&self) -> impl Iterator<Item = Point> + '_ {
        self.outgoing.values().map(|outgoing| outgoing.snapshot.point)
    }

    /// Handles the result of reading a chunk.
    pub(crate) fn part_read(&mut self, to: u64, point: Point, offset: u64, data: Option<Bytes>) {
        self.reads -= 1;
        let content = match data {
            Some(data) => FrameContent::Part { offset, data },
            None => FrameContent::End { arrived: false, damaged: true },
        };
        if matches!(content, FrameContent::End { .. }) && self.outgoing.remove(&to).is_some() {
            self.ended.push((to, point, TransferEnd::Damaged));
        }
        self.send(to, point, content);
    }

    fn handle_request(
        &mut self,
        from: u64,
        point: Point,
        offset: u64,
        bytes: u32,
        known: Option<&Snapshot>,
        now: Time,
    ) {
        let sent = self.outgoing.get_mut(&from).filter(|sent| sent.snapshot.point == point);
        let snapshot = match sent {
            Some(outgoing) => {
                outgoing.last_received = now;
                outgoing.sent = outgoing.sent.max(offset);
                Some(outgoing.snapshot.clone())
            }
            None => known.cloned(),
        };
        // An out-of-range request is the receiver's error. It gets no data, and does not mark the
        // file as corrupt.
        let is_there = |snapshot: &Snapshot| offset < snapshot.bytes && bytes > 0;
        match snapshot.filter(is_there) {
            Some(snapshot) if self.reads < READS_MAX => {
                self.reads += 1;
                let rest = snapshot.bytes.saturating_sub(offset).min(u64::from(bytes));
                let bytes = usize::try_from(rest).unwrap_or(usize::MAX).min(PART_BYTES_MAX);
                self.work.push_back(FileWork::Read { to: from, snapshot, offset, bytes });
            }
            Some(_) => {}
            None => self.send(from, point, FrameContent::End { arrived: false, damaged: false }),
        }
    }

    // ---- receiving -------------------------------------------------------------------------

    /// Handles a leader's offer of a snapshot for this replica to install.
    pub(crate) fn take_offer(&mut self, offer: Offer, now: Time) {
        if let Some(incoming) = &mut self.incoming {
            if incoming.offer.snapshot.is_same_file(&offer.snapshot) {
                incoming.offer = offer;
                incoming.last_received = now;
                incoming.window.restart();
                return self.request_parts(now);
            }
            // A snapshot that is being checked cannot be replaced; the leader will offer it again.
            if incoming.stage == ReceiveStage::Checking {
                return;
            }
        }
        self.work.push_back(FileWork::Begin);
        self.incoming = Some(Incoming {
            window: RequestWindow::new(offer.snapshot.bytes, self.part_bytes),
            offer,
            stage: ReceiveStage::Receiving,
            received: 0,
            last_received: now,
            last_sent: now,
        });
        self.request_parts(now);
    }

    /// The snapshot that is being received, checked, or about to be installed.
    pub(crate) fn incoming(&self) -> Option<Point> {
        self.incoming.as_ref().map(|incoming| incoming.offer.snapshot.point)
    }

    /// The snapshot that is ready to be installed, if there is one.
    pub(crate) fn ready(&self) -> Option<&Snapshot> {
        let incoming =
            self.incoming.as_ref().filter(|incoming| incoming.stage == ReceiveStage::Ready)?;
        Some(&incoming.offer.snapshot)
    }

    /// Takes the snapshot that [`Self::ready`] returned. The caller must report the result of
    /// installing it with [`Self::settled`].
    pub(crate) fn take_ready(&mut self) -> Option<Offer> {
        self.ready()?;
        self.incoming.take().map(|incoming| incoming.offer)
    }

    /// Reports the result of an installation to the sender.
    pub(crate) fn settled(&mut self, offer: &Offer, arrived: bool) {
        let content = FrameContent::End { arrived, damaged: false };
        self.send(offer.from, offer.snapshot.point, content);
    }

    /// Takes the fully received snapshot that must be verified.
    pub(crate) fn take_check(&mut self) -> Option<Snapshot> {
        self.check.take()
    }

    /// Handles the result of verifying and persisting the snapshot. `Err(true)` means that it is
    /// corrupt.
    pub(crate) fn checked(&mut self, point: Point, result: Result<(), bool>, now: Time) {
        let Some(incoming) = &mut self.incoming else { return };
        if incoming.stage != ReceiveStage::Checking || incoming.offer.snapshot.point != point {
            return;
        }
        incoming.last_received = now;
        match result {
            Ok(()) => incoming.stage = ReceiveStage::Ready,
            Err(damaged) => self.abort(damaged),
        }
    }

    /// Aborts the incoming transfer.
    pub(crate) fn abort(&mut self, damaged: bool) {
        if let Some(Incoming { offer, .. }) = self.incoming.take() {
            self.work.push_back(FileWork::Discard);
            let content = FrameContent::End { arrived: false, damaged };
            self.send(offer.from, offer.snapshot.point, content);
        }
    }

    fn part(&mut self, from: u64, point: Point, offset: u64, data: Bytes, now: Time) {
        let Some(incoming) = &mut self.incoming else { return };
        let bytes = data.len() as u64;
        let is_expected = incoming.offer.from == from
            && incoming.offer.snapshot.point == point
            && incoming.stage == ReceiveStage::Receiving;
        if !is_expected {
            return;
        }
        if incoming.window.received(offset, bytes, now) {
            incoming.received += bytes;
            incoming.last_received = now;
            self.work.push_back(FileWork::Write { offset, data });
        }
        self.request_parts(now);
    }

    /// Requests the next chunks, or starts verification once all have arrived.
    fn request_parts(&mut self, now: Time) {
        let Some(incoming) = &mut self.incoming else { return };
        if incoming.stage != ReceiveStage::Receiving {
            return;
        }
        let from = incoming.offer.from;
        let point = incoming.offer.snapshot.point;
        if incoming.window.is_complete() {
            incoming.stage = ReceiveStage::Checking;
            self.check = Some(incoming.offer.snapshot.clone());
            return;
        }
        incoming.last_sent = now;
        for ChunkRequest { offset, bytes } in incoming.window.take_requests(now) {
            let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
            self.send(from, point, FrameContent::Ask { offset, bytes });
        }
    }

    // ---- both ------------------------------------------------------------------------------

    /// Handles a frame from an authenticated replica. `known` is the local snapshot that the frame
    /// refers to, if any.
    pub(crate) fn handle(&mut self, frame: PeerFrame, known: Option<&Snapshot>, now: Time) {
        let PeerFrame { from, point, content, .. } = frame;
        match content {
            FrameContent::Ask { offset, bytes } => {
                self.handle_request(from, point, offset, bytes, known, now);
            }
            FrameContent::End { arrived, damaged } => self.end(from, point, arrived, damaged),
            // Not part of a transfer; the core has already handled it.
            FrameContent::Clock { .. } | FrameContent::Hash { .. } | FrameContent::Probe { .. } => {
            }
            FrameContent::Hold => {
                if let Some(outgoing) = self.outgoing.get_mut(&from) {
                    outgoing.last_received = now;
                    outgoing.sent = outgoing.snapshot.bytes;
                }
            }
            FrameContent::Part { offset, data } => self.part(from, point, offset, data, now),
        }
    }

    fn end(&mut self, from: u64, point: Point, arrived: bool, damaged: bool) {
        let sent = self.outgoing.get(&from).is_some_and(|sent| sent.snapshot.point == point);
        if sent {
            self.outgoing.remove(&from);
            let ended = match (arrived, damaged) {
                (true, _) => TransferEnd::Arrived,
                (false, true) => TransferEnd::Damaged,
                (false, false) => TransferEnd::Failed,
            };
            self.ended.push((from, point, ended));
        }
        let receiving = self.incoming.as_ref().is_some_and(|incoming| {
            let of = &incoming.offer;
            of.from == from
                && of.snapshot.point == point
                && incoming.stage == ReceiveStage::Receiving
        });
        if receiving {
            self.incoming = None;
            self.work.push_back(FileWork::Discard);
        }
    }

    /// Repeats requests, sends keepalives during verification, and times out silent peers.
    pub(crate) fn turn(&mut self, now: Time) {
        let silent = |last_received: Time, timeout: Duration| last_received + timeout <= now;
        let late: Vec<u64> = self
            .outgoing
            .iter()
            .filter(|(_, it)| silent(it.last_received, self.timeout))
            .map(|(to, _)| *to)
            .collect();
        for to in late {
            if let Some(outgoing) = self.outgoing.remove(&to) {
                self.ended.push((to, outgoing.snapshot.point, TransferEnd::Failed));
            }
        }
        let Some(incoming) = &mut self.incoming else { return };
        if incoming.stage != ReceiveStage::Checking
            && silent(incoming.last_received, RECEIVE_TIMEOUT)
        {
            return self.abort(false);
        }
        if incoming.stage == ReceiveStage::Receiving {
            return self.request_parts(now);
        }
        if silent(incoming.last_sent, PROBE_INTERVAL) {
            incoming.last_sent = now;
            let from = incoming.offer.from;
            let point = incoming.offer.snapshot.point;
            self.send(from, point, FrameContent::Hold);
        }
    }

    /// When [`Self::turn`] next has work to do.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        let outgoing =
            self.outgoing.values().map(|outgoing| outgoing.last_received + self.timeout).min();
        let incoming = self.incoming.as_ref().map(|incoming| {
            incoming.window.poll_timeout().unwrap_or(incoming.last_sent + PROBE_INTERVAL)
        });
        earliest(outgoing, incoming)
    }

    pub(crate) fn take_work(&mut self) -> Option<FileWork> {
        self.work.pop_front()
    }

    pub(crate) fn push_work(&mut self, work: FileWork) {
        self.work.push_back(work);
    }

    pub(crate) fn take_frames(&mut self) -> Vec<(u64, Bytes)> {
        std::mem::take(&mut self.frames)
    }

    pub(crate) fn take_ended(&mut self) -> Vec<(u64, Point, TransferEnd)> {
        std::mem::take(&mut self.ended)
    }

    pub(crate) fn receiving(&self) -> Option<Transfer> {
        let incoming = self.incoming.as_ref()?;
        let of = &incoming.offer;
        let index = of.snapshot.point.index;
        let bytes_total = of.snapshot.bytes;
        Some(Transfer { raft_id: of.from, index, bytes: incoming.received, bytes_total })
    }

    pub(crate) fn sending(&self) -> Vec<Transfer> {
        let transfer = |(&raft_id, sent): (&u64, &OutgoingTransfer)| {
            let index = sent.snapshot.point.index;
            let bytes_total = sent.snapshot.bytes;
            Transfer { raft_id, index, bytes: sent.sent, bytes_total }
        };
        self.outgoing.iter().map(transfer).collect()
    }

    fn send(&mut self, to: u64, point: Point, content: FrameContent) {
        let frame = PeerFrame { cluster: self.cluster, from: self.raft_id, to, point, content };
        self.frames.push((to, frame.encode()));
    }
}

#[cfg(test)]
mod tests;
