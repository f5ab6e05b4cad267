//! ETags, and the preconditions `If-Match` and `If-None-Match` of RFC 9110.
//!
//! An ETag is `"REVISION@CLUSTER"`, so a tag of a former cluster matches nothing in its successor.
//! A bare revision, with or without quotes, refers to the current cluster.
//!
//! Pure. Invariant: a header that is present yields a condition or an error.

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use uuid::Uuid;
use zmesh_base::limit::HTTP_CONDITION_TAGS;

use super::problem::HttpProblem;
use super::request::Request;
use crate::error::{Effect, ErrorCode};
use crate::kv::{Comparison, Condition, Field, OPERATIONS_MAX, Revision};

const _: () = assert!(HTTP_CONDITION_TAGS + 3 <= OPERATIONS_MAX);

/// The preconditions of a request, as revisions of one cluster. Revision 0 is an absent key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Preconditions {
    /// From `If-Match`.
    required: Option<Revisions>,
    /// From `If-None-Match`.
    excluded: Option<Revisions>,
    /// Whether `If-Match` has a tag of another cluster.
    has_foreign_tag: bool,
}

#[derive(Clone, Debug, Eq, PartialEq)]
enum Revisions {
    /// `*`.
    Existing,
    Listed(Vec<u64>),
}

#[derive(Clone, Debug, Eq, PartialEq)]
enum Tags {
    Any,
    Listed(Vec<Tag>),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Tag {
    is_weak: bool,
    /// `None` if the tag is well-formed, but not one that a gateway issues.
    revision: Option<Revision>,
}

/// Formats the ETag of a key.
pub(super) fn etag(revision: Revision) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{revision}\"")).expect("a revision is printable ASCII")
}

impl Preconditions {
    /// Parses the preconditions of a request to `cluster`.
    pub(super) fn of(request: &Request, cluster: Option<Uuid>) -> Result<Self, HttpProblem> {
        let required = Tags::of(request, "If-Match")?;
        let excluded = Tags::of(request, "If-None-Match")?;
        // A damaged tag, or `"*"` in quotes, matches nothing and would let every write through.
        let is_unknown = |tag: &Tag| tag.revision.is_none();
        if !request.is_read() && excluded.iter().flat_map(Tags::listed).any(is_unknown) {
            return Err(malformed("If-None-Match", "has a tag that is not an ETag of this API"));
        }
        let is_ours = |it: &Revision| it.cluster.is_none() || it.cluster == cluster;
        let revisions = |tags: &Tags, counts: fn(&&Tag) -> bool| match tags {
            Tags::Any => Revisions::Existing,
            Tags::Listed(tags) => {
                let ours =
                    tags.iter().filter(counts).filter_map(|tag| tag.revision).filter(is_ours);
                Revisions::Listed(ours.map(|it| it.number).collect())
            }
        };
        let mut named = required.iter().flat_map(Tags::listed).filter_map(|tag| tag.revision);
        Ok(Self {
            has_foreign_tag: named.any(|it| !is_ours(&it)),
            required: required.as_ref().map(|tags| revisions(tags, |tag| !tag.is_weak)),
            excluded: excluded.as_ref().map(|tags| revisions(tags, |_| true)),
        })
    }

    /// Returns whether a read of a key at `revision` responds with 304 instead of the key.
    pub(super) fn is_unmodified(&self, revision: u64) -> Result<bool, HttpProblem> {
        if self.is_matched(revision) {
            Ok(self.is_excluded(revision))
        } else {
            Err(self.unmatched())
        }
    }

    /// Returns whether `If-None-Match` is `*`.
    pub(super) fn excludes_all(&self) -> bool {
        self.excluded == Some(Revisions::Existing)
    }

    /// Returns the revision that a write expects first, if `If-Match` lists any.
    ///
    /// The store tests that all conditions hold, and a list asks for any one. So a write expects
    /// one revision at a time: see [`next_guess`](Self::next_guess).
    pub(super) fn first_guess(&self) -> Result<Option<u64>, HttpProblem> {
        match &self.required {
            None | Some(Revisions::Existing) => Ok(None),
            Some(Revisions::Listed(all)) => {
                all.iter().max().map(|it| Some(*it)).ok_or_else(|| self.unmatched())
            }
        }
    }

    /// Returns the revision to expect after a write that expected `guess` found the key at
    /// `current`, or `None` if the preconditions have failed.
    pub(super) fn next_guess(&self, guess: Option<u64>, current: u64) -> Option<u64> {
        let holds = self.is_matched(current) && !self.is_excluded(current);
        (holds && guess.is_some_and(|guess| guess != current)).then_some(current)
    }

    /// Returns the store's conditions for a write that expects the revision `guess`.
    pub(super) fn conditions(&self, key: &Bytes, guess: Option<u64>) -> Vec<Condition> {
        let mut all = Vec::from_iter(guess.map(|it| Condition::revision(key.clone(), it)));
        if self.required == Some(Revisions::Existing) {
            all.push(Condition::exists(key.clone()));
        }
        match &self.excluded {
            None => {}
            Some(Revisions::Existing) => all.push(Condition::absent(key.clone())),
            Some(Revisions::Listed(numbers)) => all.extend(numbers.iter().map(|&number| {
                let field = Field::Revision;
                let comparison = Comparison::NotEqual;
                Condition::Number { key: key.clone(), field, comparison, number }
            })),
        }
        all
    }

    /// Returns whether `If-Match` holds for a key at `revision`.
    fn is_matched(&self, revision: u64) -> bool {
        self.required.as_ref().is_none_or(|it| it.contains(revision))
    }

    /// Returns whether `If-None-Match` fails for a key at `revision`.
    fn is_excluded(&self, revision: u64) -> bool {
        self.excluded.as_ref().is_some_and(|it| it.contains(revision))
    }

    /// Returns the error for an `If-Match` without a matching tag.
    fn unmatched(&self) -> HttpProblem {
        let (code, message) = if self.has_foreign_tag {
            (ErrorCode::OtherCluster, "If-Match has an ETag of another cluster")
        } else {
            (ErrorCode::CasFailed, "If-Match lacks the key's ETag; a weak tag never matches")
        };
        HttpProblem::new(code, Effect::None, message).status(StatusCode::PRECONDITION_FAILED)
    }
}

impl Revisions {
    fn contains(&self, revision: u64) -> bool {
        match self {
            Self::Existing => revision > 0,
            Self::Listed(all) => all.contains(&revision),
        }
    }
}

impl Tags {
    fn of(request: &Request, name: &str) -> Result<Option<Self>, HttpProblem> {
        let Some(text) = request.single(name)? else { return Ok(None) };
        match Self::parse(text) {
            Some(tags) if tags.listed().len() > HTTP_CONDITION_TAGS => {
                Err(malformed(name, &format!("has more than {HTTP_CONDITION_TAGS} tags")))
            }
            Some(tags) => Ok(Some(tags)),
            None => Err(malformed(name, &format!("must be * or a list of ETags, not `{text}`"))),
        }
    }

    fn parse(mut text: &str) -> Option<Self> {
        if text == "*" {
            return Some(Self::Any);
        }
        let mut tags = Vec::new();
        loop {
            text = text.trim_start_matches([',', ' ', '\t']);
            if text.is_empty() {
                return (!tags.is_empty()).then_some(Self::Listed(tags));
            }
            let (tag, rest) = Tag::parse(text)?;
            tags.push(tag);
            text = rest.trim_start();
            if !text.is_empty() && !text.starts_with(',') {
                return None;
            }
        }
    }

    fn listed(&self) -> &[Tag] {
        match self {
            Self::Any => &[],
            Self::Listed(tags) => tags,
        }
    }
}

impl Tag {
    /// Parses the tag at the start of `text`, and returns it with the rest.
    fn parse(text: &str) -> Option<(Self, &str)> {
        let (is_weak, text) = text.strip_prefix("W/").map_or((false, text), |rest| (true, rest));
        let Some(quoted) = text.strip_prefix('"') else {
            let (bare, rest) = text.split_at(text.find([',', ' ', '\t']).unwrap_or(text.len()));
            return Some((Self { is_weak, revision: Some(bare.parse().ok()?) }, rest));
        };
        let (opaque, rest) = quoted.split_once('"')?;
        let is_valid = opaque.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then(|| (Self { is_weak, revision: opaque.parse().ok() }, rest))
    }
}

fn malformed(name: &str, fault: &str) -> HttpProblem {
    HttpProblem::invalid(format!("{name} {fault}"))
        .next("send the ETag of an earlier response unchanged, or * without quotes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_lists_follow_the_grammar() {
        let tag = |is_weak, number: Option<u64>| Tag { is_weak, revision: number.map(Into::into) };
        for (text, tags) in [
            ("7", vec![tag(false, Some(7))]),
            (",\"7\" ,, W/\"8\",", vec![tag(false, Some(7)), tag(true, Some(8))]),
            ("\"7,8\", \"\"", vec![tag(false, None), tag(false, None)]),
        ] {
            assert_eq!(Tags::parse(text), Some(Tags::Listed(tags)), "{text}");
        }
        for text in
            ["", ",", "x", "\"7", "7\"", "\"7\" \"8\"", "*, \"7\"", "w/\"7\"", "\"7 \"", "'7'"]
        {
            assert_eq!(Tags::parse(text), None, "{text}");
        }
    }
}
