//! The id of a job: the token that names its result, and the place of its record.
//!
//! ```text
//! TOKEN-17        appended at offset 17        17     the same, without a result
//! TOKEN-s12       scheduled under the id 12    s12    the same, without a result
//! TOKEN.BOOKMARK  appended to a plain topic    TOKEN  known only by its result
//! ```
//!
//! Pure.

use std::fmt;
use std::str::FromStr;

use zmesh_commands::log::SCHEDULED_HEADER;
use zmesh_commands::log::jobs::{JobPlace, parse_token, wanted_result};
use zmesh_protocol::headers::Headers;

use super::Error;
use crate::log::Bookmark;

/// It has a token or a place, or both.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct JobId {
    pub(super) token: Option<u128>,
    pub(super) place: Option<JobPlace>,
    /// The place with its cluster, for a job of a plain topic.
    pub(super) bookmark: Option<Bookmark>,
}

impl JobId {
    /// The id of the record at `place`, as the producer of a queue has got it.
    pub(super) fn of(place: JobPlace, headers: &Headers) -> Self {
        let token = wanted_result(headers).map(|(token, _)| token);
        let scheduled = headers.get(SCHEDULED_HEADER).and_then(|id| id.parse().ok());
        let place = token.and(scheduled).map_or(place, JobPlace::Scheduled);
        Self { token, place: Some(place), bookmark: None }
    }

    pub(super) fn of_bookmark(token: u128, bookmark: Option<Bookmark>) -> Self {
        Self {
            token: Some(token),
            place: bookmark.map(|it| JobPlace::Offset(it.offset())),
            bookmark,
        }
    }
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
