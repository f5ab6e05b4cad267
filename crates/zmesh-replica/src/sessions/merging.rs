//! Applies the commands that a client has [merged](crate::merged) into one entry.
//!
//! Each is deduplicated as if it had come alone, so the client retries each on its own.
//!
//! Pure and deterministic.

use bytes::Bytes;

use super::{NumberedCommand, Sessions};
use crate::machine::{Effects, StateMachine};
use crate::merged::{self, MergedWriter};
use crate::owner;
use crate::submission::{self, CommandId, Outcome};

/// The largest response of a merged command that stays with its id. Larger ones are cached by the
/// index of their entry, so an entry ends with the first of those.
pub(super) const INLINE_BYTES_MAX: usize = 1_024;
/// About the size of the answer to a write.
const USUAL_ANSWER_BYTES: usize = 24;

impl<M: StateMachine> Sessions<M> {
    /// Applies the submissions of an entry, and returns their outcomes.
    pub(super) fn apply_merged<'a>(
        &mut self,
        index: u64,
        entry: &Bytes,
        submissions: impl Iterator<Item = &'a [u8]> + Clone,
        effects: &mut Effects,
    ) -> Bytes {
        let mut out = MergedWriter::with_capacity(submissions.clone().count() * USUAL_ANSWER_BYTES);
        for (place, submission) in submissions.enumerate() {
            let Some((owner, id, lowest, command)) = self.mergeable(submission) else {
                out.push(&[]);
                continue;
            };
            // This gives each command its own number.
            self.lift += u64::from(place > 0);
            let command = &entry.slice_ref(command);
            let inline_bytes = INLINE_BYTES_MAX;
            let numbered = NumberedCommand { owner, id, lowest, command, inline_bytes };
            match self.apply_in_session(index, numbered, effects) {
                Ok((index, response)) => {
                    let is_large = response.len() > INLINE_BYTES_MAX;
                    if is_large && !out.fits(response.len()) {
                        out.push(merged::WITHHELD);
                    } else {
                        out.push_pieces([&submission::done_prefix(index), &response]);
                    }
                    if is_large {
                        break;
                    }
                }
                Err(error) => out.push(&Outcome::Refused(error).encode()),
            }
        }
        out.finish()
    }

    /// The ids and commands that applying an entry may run, if it is merged.
    pub(super) fn merged_commands<'a>(
        &self,
        entry: &'a [u8],
    ) -> impl Iterator<Item = (CommandId, &'a [u8])> {
        let submissions = merged::submissions(entry).into_iter().flatten();
        submissions.filter_map(|it| self.mergeable(it)).map(|(_, id, _, command)| (id, command))
    }

    /// The owner and the fields of a submission that may be merged.
    #[inline]
    fn mergeable<'a>(&self, submission: &'a [u8]) -> Option<(u64, CommandId, u64, &'a [u8])> {
        let (owner, submission) = owner::split(submission);
        let (id, lowest, command) = submission::numbered(submission)?;
        let is_allowed = !submission::is_name(id) && self.inner.is_mergeable(command);
        is_allowed.then_some((owner.unwrap_or(0), id, lowest, command))
    }
}
