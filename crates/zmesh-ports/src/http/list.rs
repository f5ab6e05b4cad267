//! Responses with a list of any length.
//!
//! A list is complete unless the request asks for a page. Its items are written as they arrive,
//! within the budget for replies. So a list that does not fit is an error, and never a shorter list.

use hyper::Response;
use serde_json::Value;

use super::output::{ReplyBudget, Writer};
use super::problem::HttpProblem;
use super::request::Parameters;
use super::response::{self, Body};
use crate::error::ErrorCode;

/// The items of a response, as far as they have been read.
pub(super) struct ListBody<'a> {
    replies: &'a ReplyBudget,
    items: Writer<'a>,
    count: usize,
}

impl<'a> ListBody<'a> {
    pub(super) fn new(replies: &'a ReplyBudget) -> Result<Self, HttpProblem> {
        Ok(Self { replies, items: replies.writer()?, count: 0 })
    }

    /// Converts the error of a page, which needs memory from the same budget as the list.
    pub(super) fn problem(&self, error: impl Into<HttpProblem>) -> HttpProblem {
        let problem = error.into();
        if problem.code == ErrorCode::Busy && self.count > 0 { too_long(problem) } else { problem }
    }

    /// Adds the items of a page, each with `write`.
    pub(super) fn extend<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Writer<'a>, T),
    ) -> Result<(), HttpProblem> {
        for item in items {
            self.items.text(if self.count == 0 { "" } else { "," });
            write(&mut self.items, item);
            self.count += 1;
        }
        self.items.status().map_err(too_long)
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn bytes(&self) -> usize {
        self.items.bytes()
    }

    /// Responds with the object `fields`, and the list as its field `name`.
    pub(super) fn respond(self, name: &str, fields: &Value) -> Result<Response<Body>, HttpProblem> {
        let items = self.items.finish().map_err(too_long)?;
        let response = response::written(self.replies, |writer| {
            writer.object(fields, name, |writer| {
                writer.text("[");
                writer.append(&items);
                writer.text("]");
            });
        });
        response.map_err(too_long)
    }
}

/// The page that a request asks for, if any.
#[derive(Clone, Copy, Debug)]
pub(super) struct PageLimits {
    /// The parameter `limit`.
    pub(super) items: Option<usize>,
    bytes: Option<usize>,
}

impl PageLimits {
    pub(super) fn of(parameters: &Parameters) -> Result<Self, HttpProblem> {
        Ok(Self { items: parameters.positive("limit")?, bytes: parameters.positive("bytes")? })
    }

    /// Whether a page that has this many bytes may grow.
    pub(super) fn allows(self, bytes: usize) -> bool {
        self.bytes.is_none_or(|bytes_max| bytes < bytes_max)
    }

    /// The parameters for the link to the next page, each after an `&`.
    pub(super) fn query(self) -> String {
        let given = [("limit", self.items), ("bytes", self.bytes)].into_iter();
        given.filter_map(|(name, limit)| Some(format!("&{name}={}", limit?))).collect()
    }
}

fn too_long(error: impl Into<HttpProblem>) -> HttpProblem {
    error.into().of_read().next("retry, or read the list in pages with a lower ?limit=")
}
