//! Shell: Streams the digests of all parts of a cut.

use zmesh_log::HostedLog;
use zmesh_mesh::HandlerError;
use zmesh_replica::digest::PartDigests;
use zmesh_store::HostedStore;

use super::cut::{ClusterCut, Cutter, lacks_records};
use super::pages::PageWriter;
use super::wire::StreamPiece;
use crate::log::table::ReadRecords;

/// The name of the part with the log's idempotency keys. It is a separate part, because it cannot
/// be compared between clusters that have different numbers of Raft groups.
pub(crate) const LOG_KEYS: &str = "idempotency keys of topics";

/// Sends the digests, and then the end of the cut.
pub(super) async fn send(
    cutter: &Cutter,
    cut: &ClusterCut,
    out: &mut PageWriter,
) -> Result<(), HandlerError> {
    let mut digests = PartDigests::default();
    for () in cut.store().digest(&mut digests) {
        tokio::task::consume_budget().await;
    }
    for (group, state) in cut.states.iter().enumerate() {
        // Responses are not hashed, because a standby lacks the large ones.
        for key in state.keys_after(0) {
            let part = digests.part(if group == 0 { "idempotency keys" } else { LOG_KEYS });
            part.numbers(&key.name).numbers(&[key.owner, key.content]);
            tokio::task::consume_budget().await;
        }
    }
    flush(&mut digests, out).await;
    for (group, log) in cut.logs() {
        for name in log.copied_names() {
            let Some(mut records) = log.digest(name, &mut digests) else { continue };
            while let Some(read) = records.next_read() {
                let query = ReadRecords { read, headers: Some(()) };
                let page = cutter.read(cut.info.id, group, &query).await?;
                records.take(&page.batches, &mut digests).ok_or_else(lacks_records)?;
            }
            records.finish(&mut digests);
            flush(&mut digests, out).await;
        }
    }
    out.put(&StreamPiece::End { cut: cut.info.clone() }).await;
    out.flush().await;
    Ok(())
}

async fn flush(digests: &mut PartDigests, out: &mut PageWriter) {
    for (part, digest) in digests.take() {
        out.put(&StreamPiece::Digest { part, digest }).await;
    }
}
