//! The errors of Redis commands whose caller has a [`Restriction`], and the check of a script's calls.
//!
//! Pure.

use bytes::{Bytes, BytesMut};
use zmesh_commands::restriction::Restriction;
use zmesh_protocol::access::Verb;

use super::batch::{BatchEnd, Outcome, RedisBatch};
use super::commands::needs::{Need, needs};
use super::reply::{Answer, Error, Reply, shown};
use crate::kv::command::KeyRange;
use crate::rows::layout::split_key;

pub(crate) const QUOTA: Error = Error::new(
    "OOM a quota of bytes is used up: delete keys, or ask for a larger quota (nothing was changed)",
);

const DENIAL_START: &str = "NOPERM the script may not ";
const DENIAL_END: &str = " (nothing was changed)";

/// Checks a call of a script. An error ends the script, and undoes its changes.
#[cfg(feature = "lua")]
pub(super) fn check_call(restriction: &Restriction, words: &[Bytes]) -> Answer<()> {
    denied(restriction, words).map_or(Ok(()), |(verb, what)| {
        Err(format!("{DENIAL_START}{verb} \"{}\"{DENIAL_END}", shown(what)).into())
    })
}

/// Checks a batch from the spool. The calls of its scripts are checked when they are made.
pub(crate) fn check_batch(restriction: &Restriction, batch: &RedisBatch) -> Answer<()> {
    let watched =
        batch.watched.iter().flatten().map(|(_, key)| split_key(key).map_or(&key[..], |it| it.1));
    let watched =
        watched.filter(|key| !restriction.readable.contains(key)).map(|key| (Verb::Read, key));
    let commands =
        batch.commands.iter().filter(|words| !matches!(needs(words)[..], [Need::Script(_)]));
    let first = watched.chain(commands.filter_map(|words| denied(restriction, words))).next();
    first.map_or(Ok(()), |(verb, what)| {
        Err(format!("NOPERM this user may not {verb} \"{}\"{DENIAL_END}", shown(what)).into())
    })
}

/// The first right that a command needs and the caller lacks.
fn denied<'a>(restriction: &Restriction, words: &'a [Bytes]) -> Option<(Verb, &'a [u8])> {
    let keys =
        |verb| if verb == Verb::Read { &restriction.readable } else { &restriction.writable };
    needs(words).into_iter().find_map(|need| match need {
        Need::Administrator | Need::Script(_) => Some((Verb::Write, &words[0][..])),
        Need::Key(verb, key) => (!keys(verb).contains(key)).then_some((verb, key)),
        Need::Listing => None,
        Need::Prefix(verb, prefix) => {
            let range = KeyRange::prefix(prefix.to_vec());
            (!keys(verb).covers(&range.start, &range.end)).then_some((verb, prefix))
        }
    })
}

/// The verb and the key in the error of a script that was denied.
pub(crate) fn denial_of_script(error: &[u8]) -> Option<(Verb, &[u8])> {
    let text = error.trim_ascii().strip_prefix(DENIAL_START.as_bytes())?;
    let text = text.strip_suffix(DENIAL_END.as_bytes())?.strip_suffix(b"\"")?;
    [Verb::Read, Verb::Write].into_iter().find_map(|verb| {
        Some((verb, text.strip_prefix(verb.name().as_bytes())?.strip_prefix(b" \"")?))
    })
}

/// Handles a batch whose changes exceed a quota, and of which `ran` commands have run. Returns its
/// outcome, or `None` after shortening a pipeline, of which some commands may fit.
pub(crate) fn exceed_quota(batch: &mut RedisBatch, ran: usize) -> Option<Outcome> {
    if batch.watched.is_some() {
        return Some(Outcome { end: BatchEnd::Failed(QUOTA), ..Outcome::default() });
    }
    if ran > 1 {
        batch.commands.truncate(ran / 2);
        return None;
    }
    let mut reply = BytesMut::new();
    Reply::Error(QUOTA).write(batch.is_resp3, &mut reply);
    Some(Outcome { replies: vec![Bytes::from(reply)], ..Outcome::default() })
}
