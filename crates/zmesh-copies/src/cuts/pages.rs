//! Shell: Divides the pieces of a session into pages, and waits while its reader is behind.

use bytes::{BufMut, Bytes, BytesMut};
use tokio::sync::mpsc;

use super::wire::StreamPiece;
use crate::codec::Wire;

/// The size of a page. A larger piece continues in the next ones.
const PAGE_BYTES: usize = 256 << 10;
/// The most pages that are buffered for the reader.
const PAGES_MAX: usize = 2;

pub(super) struct PageWriter {
    pages: mpsc::Sender<Bytes>,
    buffer: BytesMut,
    /// The size of all pieces so far.
    pub(super) written: usize,
}

impl PageWriter {
    pub(super) fn channel() -> (Self, mpsc::Receiver<Bytes>) {
        let (pages, receiver) = mpsc::channel(PAGES_MAX);
        (Self { pages, buffer: BytesMut::new(), written: 0 }, receiver)
    }

    pub(super) async fn put(&mut self, piece: &StreamPiece) {
        let piece = piece.to_bytes();
        self.buffer.put_u32_le(u32::try_from(piece.len()).expect("a piece fits a command"));
        self.buffer.extend_from_slice(&piece);
        self.written += piece.len();
        while self.buffer.len() >= PAGE_BYTES {
            let page = self.buffer.split_to(PAGE_BYTES).freeze();
            // The send fails only if the receiver is gone, and then the session is ending.
            drop(self.pages.send(page).await);
        }
        tokio::task::consume_budget().await;
    }

    /// Sends the buffered bytes as a short page.
    pub(super) async fn flush(&mut self) {
        if !self.buffer.is_empty() {
            drop(self.pages.send(std::mem::take(&mut self.buffer).freeze()).await);
        }
    }
}
