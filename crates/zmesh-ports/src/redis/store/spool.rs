//! Shell: Moves a large batch or outcome through the store's spool.

use bytes::{Bytes, BytesMut};
use tokio::time::timeout;
use zmesh_base::erased;
use zmesh_base::future::boxed;
use zmesh_base::limit::{OUTAGE_MAX, SPOOL_TTL};
use zmesh_mesh::internals::*;

use super::reply_memory;
use crate::codec::{Row, Wire};
use crate::error::{Effect, ErrorCode};
use crate::kv::redis::batch::{PART_BYTES, RedisBatch, SpooledOutcome};
use crate::kv::table::{DropSpooled, ReadSpooled, RunSpooled, RunSpooledScripted, SpoolPart};
use crate::kv::{self, VALUE_BYTES_MAX};
use crate::memory::Priority;
use crate::port::problem::Problem;
use crate::replica::{Applied, Client};

/// The largest batch that is sent whole. It fits the largest value and its key.
const WHOLE_BYTES_MAX: usize = VALUE_BYTES_MAX + 6_000;

pub(super) fn is_needed(batch: &RedisBatch) -> bool {
    batch.size() > WHOLE_BYTES_MAX
}

/// Sends a batch in parts, and runs it.
#[erased]
pub(super) async fn run(
    client: &Client,
    batch: &RedisBatch,
    has_script: bool,
) -> Result<Applied, Problem> {
    let id = batch.seed;
    let seed = batch.seed;
    let whole = batch.encode();
    for (offset, part) in (0..).step_by(PART_BYTES).zip(whole.chunks(PART_BYTES)) {
        let part = SpoolPart { id, offset, bytes: whole.slice_ref(part) };
        // The batch has not run, whatever became of this part.
        let applied = command(client, &part).await.map_err(Problem::of_read)?;
        if SpoolPart::response(&applied.response).is_none() {
            let message = format!(
                "{} bytes do not fit beside the other large commands into their share of the \
                 store's limit: send smaller parts, or see `zmesh kv limits`",
                whole.len()
            );
            return Err(Problem::new(ErrorCode::PayloadTooLarge, Effect::None, message));
        }
    }
    drop(whole);
    if !has_script {
        return command(client, &RunSpooled { id, seed }).await;
    }
    let applied = command(client, &RunSpooledScripted { id, seed }).await;
    let _expires_anyway = command(client, &DropSpooled { id }).await;
    applied
}

/// Takes an outcome out of the spool. Only a read can be repeated, so a write waits through an outage.
#[erased]
pub(super) async fn fetch(
    client: &Client,
    spooled: SpooledOutcome,
    only_reads: bool,
) -> Result<Bytes, Problem> {
    let SpooledOutcome { id, bytes, whole } = spooled;
    let reader = client.clone().with_timeout(if only_reads { SPOOL_TTL } else { OUTAGE_MAX });
    let outcome = if whole.is_empty() { read(&reader, id, bytes).await } else { Ok(whole) };
    // The reply does not wait for this, and its client may leave.
    client.node().spawn(boxed(async move {
        let _expires_anyway = command(&reader.with_timeout(SPOOL_TTL), &DropSpooled { id }).await;
    }));
    outcome.map_err(if only_reads { Problem::of_read } else { Problem::in_part })
}

async fn read(client: &Client, id: u64, bytes: u64) -> Result<Bytes, Problem> {
    let expired = || Problem::busy(format!("the reply was not read within {SPOOL_TTL:?}"));
    let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    let reserving = client.node().budget().reserve(bytes, Priority::Request);
    // The outcome would expire, so it is read without a reservation in the end.
    let _reserved = timeout(SPOOL_TTL / 2, reserving).await.ok().transpose()?;
    let mut whole = BytesMut::with_capacity(bytes);
    while whole.len() < bytes {
        let query = ReadSpooled { id, offset: whole.len() as u64 }.request();
        let answer = client.query(query.map_err(kv::Error::from)?).await;
        let part = ReadSpooled::response(&answer.map_err(kv::Error::from)?.1.response);
        whole.extend_from_slice(&part.filter(|it| !it.is_empty()).ok_or_else(expired)?);
    }
    Ok(reply_memory::charged_in_time(client.node().budget(), whole.freeze()).await)
}

async fn command(client: &Client, command: &impl Row) -> Result<Applied, Problem> {
    let request = command.request().map_err(|_| Problem::invalid("a part cannot be encoded"))?;
    Ok(client.command(request).await.map_err(kv::Error::from)?.1)
}
