//! The id of a job: the token that names its result, and the place of its record.
//!
//! ```text
//! TOKEN-17        appended at offset 17        17     the same, without a result
//! TOKEN-s12       scheduled under the id 12    s12    the same, without a result
//! TOKEN.BOOKMARK  appended to a plain topic    TOKEN  found by the token alone
//! ```
//!
//! A job from the outbox has no place when it is enqueued, so its id is its token alone, or the text
//! that its producer has chosen.
//!
//! Pure.

use std::fmt;
use std::str::FromStr;

use zmesh_commands::log::SCHEDULED_HEADER;
use zmesh_commands::log::jobs::{JOB_HEADER, JobPlace, parse_token, token_and_keep};
use zmesh_protocol::headers::Headers;

use super::Error;
use crate::log::Bookmark;

/// The most bytes of an id that a producer chooses.
const CHOSEN_BYTES_MAX: usize = 200;

/// It has a token or a place, or both; or neither while a chosen id stands for it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct JobId {
    pub(super) token: Option<u128>,
    pub(super) place: Option<JobPlace>,
    /// The place with its cluster, for a job of a plain topic.
    pub(super) bookmark: Option<Bookmark>,
}

impl JobId {
    /// The id of the record at `place`, as the producer of a queue has got it.
    pub(super) fn of(place: JobPlace, headers: &Headers) -> Self {
        let token = token_and_keep(headers).map(|(token, _)| token);
        let scheduled = headers.get(SCHEDULED_HEADER).and_then(|id| id.parse().ok());
        let place = token.and(scheduled).map_or(place, JobPlace::Scheduled);
        Self { token, place: Some(place), bookmark: None }
    }

    pub(super) fn of_token(token: u128) -> Self {
        Self { token: Some(token), ..Self::default() }
    }

    /// Whether its text cannot be an id that a producer has chosen.
    pub(super) fn is_complete(self) -> bool {
        self.token.is_some() && self.place.is_some()
    }

    pub(super) fn of_bookmark(token: u128, bookmark: Option<Bookmark>) -> Self {
        Self {
            token: Some(token),
            place: bookmark.map(|it| JobPlace::Offset(it.offset())),
            bookmark,
        }
    }
}

/// The id of the record at `place`, as its producer has got it.
pub(super) fn text_of(place: JobPlace, headers: &Headers) -> String {
    let id = JobId::of(place, headers);
    match (headers.get(JOB_HEADER), id.token) {
        (Some(""), Some(token)) => JobId::of_token(token).to_string(),
        (Some(chosen), Some(_)) => chosen.to_owned(),
        (None, _) | (_, None) => id.to_string(),
    }
}

/// Checks an id that a producer has chosen.
pub(super) fn check_chosen(id: &str) -> Result<(), Error> {
    let is_text = id.trim() == id && !id.contains(char::is_control);
    if !is_text || !(1..=CHOSEN_BYTES_MAX).contains(&id.len()) {
        return Err(Error::Invalid(format!(
            "the id of a job has 1 to {CHOSEN_BYTES_MAX} bytes, without control characters or \
             spaces at its ends"
        )));
    }
    if id.parse().is_ok_and(JobId::is_complete) {
        return Err(Error::Invalid(format!("{id} has the form of a generated id: add a prefix")));
    }
    Ok(())
}

impl FromStr for JobId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let placed = |token, text: &str| {
            let place = match text.strip_prefix('s') {
                Some(id) => JobPlace::Scheduled(id.parse().ok()?),
                None => JobPlace::Offset(text.parse().ok()?),
            };
            Some(Self { token, place: Some(place), bookmark: None })
        };
        let id = text.trim();
        let id = match id.split_at_checked(32).and_then(|(it, rest)| Some((parse_token(it)?, rest)))
        {
            None => placed(None, id),
            Some((token, rest)) => match rest.split_at_checked(1) {
                None if rest.is_empty() => Some(Self::of_bookmark(token, None)),
                Some((".", rest)) => rest.parse().ok().map(|it| Self::of_bookmark(token, Some(it))),
                Some(("-", rest)) => placed(Some(token), rest),
                None | Some(_) => None,
            },
        };
        id.ok_or_else(|| Error::Invalid(format!("{text:?} is not the id of a job")))
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.token.iter().try_for_each(|token| write!(f, "{token:032x}"))?;
        let dash = if self.token.is_some() { "-" } else { "" };
        match (self.bookmark, self.place) {
            (Some(bookmark), _) => write!(f, ".{bookmark}"),
            (None, Some(JobPlace::Offset(offset))) => write!(f, "{dash}{offset}"),
            (None, Some(JobPlace::Scheduled(id))) => write!(f, "{dash}s{id}"),
            (None, None) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_is_read_as_it_is_written() {
        let token = "000000000000000000000000000000a7";
        let rests = ["", "-17", "-s12", ".42@17.0b5e7a52-5a7c-4d0c-9b0e-6d1f2c3a4b5c"];
        for id in rests
            .map(|rest| format!("{token}{rest}"))
            .into_iter()
            .chain(["17".into(), "s12".into()])
        {
            assert_eq!(format!(" {id}\n").parse::<JobId>().unwrap().to_string(), id);
        }
        for text in
            ["", "s", "-1", "a7", &format!("{token}-"), &format!("{token}é"), &format!("{token}.1")]
        {
            assert!(text.parse::<JobId>().is_err(), "{text}");
        }
    }
}
