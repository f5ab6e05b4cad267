//! Checks a batch of Redis commands.
//!
//! A transaction is denied as a whole. A pipeline ends before its first command that is denied, and
//! is denied only if that is its first. The port sends the rest again, as after any short batch.
//!
//! Pure.

use bytes::Bytes;
use zmesh_protocol::access::Verb::{Read, Write};
use zmesh_protocol::access::{Cause, Denied, Rights};

use super::{RightsCheck, denial};
use crate::capacity::quotas::name;
use crate::codec::Malformed;
use crate::kv::command::KeyRange;
use crate::redis::batch::{BatchEnd, Outcome, RedisBatch, SpooledOutcome};
use crate::redis::commands::needs::{Need, needs};
use crate::redis::restricted::{QUOTA, denial_of_script};
use crate::replica::Checked;

impl RightsCheck<'_, '_> {
    /// Returns the batch that may run, encoded again.
    pub(super) fn batch(
        &mut self,
        batch: Result<RedisBatch, Malformed>,
        may_write: bool,
        encode: fn(&RedisBatch) -> Bytes,
    ) -> Checked {
        let Ok(mut batch) = batch else { return self.unknown(Write).map(|()| None) };

        match &batch.watched {
            Some(watched) => {
                watched.iter().try_for_each(|(_, key)| self.inspection.require(Read, name(key)))?;
                batch.commands.iter().try_for_each(|words| self.redis(words, may_write))?;
            }
            None => {
                let allowed = self.pipeline(&batch.commands, may_write)?;
                batch.commands.truncate(allowed);
            }
        }
        // A large outcome stays in the spool, where only its owner can read and remove it.
        if may_write && batch.allows_spooling {
            self.restrict();
        }
        if batch.commits_messages {
            let names = self.rights().identities().map(|it| it.name().to_string().into());
            self.restrict().publishers = Some(names.collect());
        }
        // The seed gives an id to each collection that is new or missing. With the id of another
        // collection, even a read would find its elements.
        batch.seed = self.inspection.scramble(batch.seed);
        Ok(Some(encode(&batch)))
    }

    /// Checks a use of the spool, in which each caller sees only its own contents.
    pub(super) fn spool(&mut self) -> Result<(), Denied> {
        self.restrict();
        let verb = if self.rights().overlaps_range(Write, b"", b"") { Write } else { Read };
        self.inspection.require_some(verb, b"", b"")
    }

    /// Lets the state machine check a spooled batch, and returns its command with another seed.
    pub(super) fn spooled<C: crate::codec::Row>(
        &mut self,
        seed: u64,
        command: impl FnOnce(u64) -> C,
    ) -> Result<Option<Bytes>, Denied> {
        self.script(&[]).map(|()| command(self.inspection.scramble(seed)).request().ok())
    }

    /// Returns how many of the commands may run.
    fn pipeline(&mut self, commands: &[Vec<Bytes>], may_write: bool) -> Result<usize, Denied> {
        for (number, words) in commands.iter().enumerate() {
            if let Err(denied) =
                self.redis(words, may_write).and_then(|()| self.inspection.charge())
            {
                self.inspection.discard();
                return if number == 0 { Err(denied) } else { Ok(number) };
            }
        }
        Ok(commands.len())
    }

    fn redis(&mut self, words: &[Bytes], may_write: bool) -> Result<(), Denied> {
        needs(words).into_iter().try_for_each(|need| match need {
            Need::Administrator => self.administrator(Write, "the settings and scripts of all"),
            Need::Key(verb, key) => {
                self.inspection.require(verb, key)?;
                if may_write && verb == Write {
                    self.rights().byte_quotas(key).for_each(|quota| self.limit(quota.into()));
                }
                Ok(())
            }
            Need::Listing => {
                self.restrict_reads();
                self.inspection.require_some(Read, b"", b"")
            }
            Need::Prefix(verb, prefix) => self.range(verb, &KeyRange::prefix(prefix.to_vec())),
            Need::Script(keys) => self.script(keys),
        })
    }

    /// A script may do whatever its caller may. It is charged to the keys that it declares.
    fn script(&mut self, keys: &[Bytes]) -> Result<(), Denied> {
        let rights = self.rights();
        self.restrict_reads();
        self.restrict_writes();
        self.limit_all();
        let verb = if rights.overlaps_range(Write, b"", b"") { Write } else { Read };
        self.inspection.require_some(verb, b"", b"")?;
        for key in keys {
            let verb = [Write, Read].into_iter().find(|verb| rights.allows(*verb, key));
            verb.map_or(Ok(()), |verb| self.inspection.require(verb, key))?;
        }
        Ok(())
    }
}

/// The denials among the replies to a batch.
pub(super) fn denials(rights: &Rights, response: &Bytes) -> Vec<Denied> {
    let outcome = SpooledOutcome::decode(response).map_or_else(|| response.clone(), |it| it.whole);
    let Ok(Outcome { replies, end, .. }) = Outcome::decode(outcome) else {
        return Vec::new();
    };
    let mut errors = Vec::from_iter(replies.iter().filter_map(|reply| reply.strip_prefix(b"-")));
    if let BatchEnd::Failed(error) = &end {
        errors.push(error.text().as_bytes());
    }
    let of_error = |error: &[u8]| match denial_of_script(error) {
        Some((verb, what)) => denial(rights, verb, what, Cause::NoRule),
        None if error.trim_ascii() == QUOTA.text().as_bytes() => {
            denial(rights, Write, b"", Cause::Bytes)
        }
        None => None,
    };
    errors.into_iter().filter_map(of_error).collect()
}
