//! Shell: Runs a script on a few strings, outside any store.
//!
//! Below feature level 4, the Redis port uses this to turn a script into commands that released
//! members know.

use bytes::Bytes;

use crate::redis::batch::RedisBatch;
use crate::redis::reply::Answer;

/// What a script did.
#[derive(Debug)]
pub struct Rehearsal {
    /// Its reply, in RESP.
    pub reply: Bytes,
    /// The commands that it called.
    pub calls: Vec<Vec<Bytes>>,
}

/// Runs a transaction on an empty store, and returns what its last command, a script, did. This
/// blocks for up to the script's time limit.
///
/// # Errors
///
/// The error reply, if the keys are too large.
#[cfg(feature = "lua")]
pub fn rehearse(batch: RedisBatch) -> Answer<Rehearsal> {
    let mut machine = crate::KvMachine::new();
    machine.time.now = batch.now;
    let prepared = machine.prepare(batch, tokio::time::Instant::now(), 1 << 20, false);
    let record = prepared.and_then(|(_, batch)| batch.commands.last()?.get(1).cloned());
    let record = crate::redis::scripts::ScriptRecord::decode(record.unwrap_or_default());
    let record = record.map_err(|_| "ERR the script's keys are too large (nothing was done)")?;
    let calls = record.calls().map(|(words, _)| words).collect();
    Ok(Rehearsal { reply: record.reply, calls })
}

/// Fails, because this build has no Lua.
///
/// # Errors
///
/// Always.
#[cfg(not(feature = "lua"))]
pub fn rehearse(_: RedisBatch) -> Answer<Rehearsal> {
    Err("ERR this node was built without the feature `lua` (nothing was done)".into())
}
