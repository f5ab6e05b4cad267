//! The parsers of the HTTP port behind one entry point, for fuzzing. hyper parses the framing.
//!
//! Pure.

use bytes::Bytes;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Uri, Version};
use zmesh_protocol::payload::{self, Format};

use super::access;
use super::conditions::Preconditions;
use super::input::{self, HttpPayload};
use super::output::ReplyBudget;
use super::request::Request;
use super::routes::{HttpRoute, contract};
use super::site::PublicSite;

use crate::memory::{Budget, Priority};
use crate::port::charge::FREE_BYTES;
use crate::port::credentials::Credentials;

/// Runs every parser on `METHOD URI`, lines of `name:value`, an empty line and a body.
///
/// # Panics
///
/// If a parsed form is larger than its reservation, or a reservation is not released.
pub fn parse_request(data: &[u8], budget_bytes: usize) {
    let budget = Budget::new(budget_bytes);
    if let Some(request) = request(data, &budget) {
        parse_head(&request);
        parse_body(&request, &ReplyBudget::new(budget.clone()));
    }
    assert!(Priority::ALL.iter().all(|priority| budget.usage(*priority).used == 0));
}

fn request(data: &[u8], budget: &Budget) -> Option<Request> {
    let end = data.windows(2).position(|pair| pair == b"\n\n")?;
    let mut lines = data[..end].split(|byte| *byte == b'\n');
    let (method, uri) = split(lines.next()?, b' ')?;
    let headers = lines.filter_map(|line| {
        let (name, value) = split(line, b':')?;
        HeaderName::from_bytes(name).ok().zip(HeaderValue::from_bytes(value).ok())
    });
    Some(Request {
        method: Method::from_bytes(method).ok()?,
        uri: Uri::try_from(uri).ok()?,
        headers: headers.collect::<HeaderMap>(),
        body: Bytes::copy_from_slice(&data[end + 2..]),
        prefix: None,
        credentials: Credentials::default(),
        memory: budget.try_reserve(0, Priority::Request).ok()?.into(),
    })
}

fn split(line: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = line.iter().position(|byte| *byte == separator)?;
    Some((&line[..at], &line[at + 1..]))
}

fn parse_head(request: &Request) {
    let Request { method, uri, headers, .. } = request;
    let _ = HttpRoute::of(uri.path()).and_then(|route| contract::check(route, request));
    let _ = (access::check_host(Version::HTTP_11, headers), access::token(headers));
    let _ = (access::check_site(&PublicSite::default(), method, headers, true), request.form());
    let _ = Preconditions::of(request, None).and_then(|conditions| conditions.first_guess());
    let _ = request.query().map(|query| (query.wait("wait"), query.flag("keys_only")));
}

fn parse_body(request: &Request, replies: &ReplyBudget) {
    let fits = |bytes: usize| assert!(bytes <= request.memory.lock().bytes().max(FREE_BYTES));
    let _ = input::script(request);
    if let Ok(records) = input::records(request, request.forwarded_headers().unwrap_or_default()) {
        fits(records.iter().map(|it| it.record.bytes()).sum());
    }
    if let Ok(value) = input::value(request) {
        fits(value.len());
        if let Ok(output) = replies.write(|writer| writer.valued(serde_json::json!({}), &value)) {
            assert_eq!(output.bytes(), output.map(|chunk| chunk.len()).sum::<usize>());
        }
    }
    if let Ok(HttpPayload::Json(value)) = input::payload(request) {
        let packed = payload::encode(&value).expect("its depth and size were checked");
        fits(packed.len());
        let _ = replies.write(|writer| {
            writer.payload(Format::MessagePack, &packed).expect("JSON has a JSON form");
        });
    }
}
