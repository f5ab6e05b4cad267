//! The parameter `decode`, which shows the payload of a job in a record as JSON.
//!
//! Pure.

use bytes::Bytes;
use zmesh_client::jobs::readable;

use crate::http::problem::HttpProblem;
use crate::http::request::Request;

/// How a response shows the values of records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Decoding(bool);

impl Decoding {
    pub(super) fn of(request: &Request) -> Result<Self, HttpProblem> {
        request.query()?.flag("decode").map(Self)
    }

    /// Returns the value, or with `decode` the JSON of a payload in MessagePack.
    pub(super) fn apply(self, value: &Bytes) -> Bytes {
        if self.0 { readable(value) } else { value.clone() }
    }

    /// The parameter for the link to the next page.
    pub(super) const fn query(self) -> &'static str {
        if self.0 { "&decode" } else { "" }
    }
}
