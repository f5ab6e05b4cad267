//! Request bodies as values, records, transactions and payloads.
//!
//! Each function reserves the memory of the parsed form before it parses, including the copies that
//! the node makes to send it. Counts are checked while reading, so a body that breaks a limit costs
//! little. Errors quote only excerpts of the body.
//!
//! Pure, except that it reserves memory.

use std::fmt;

use bytes::Bytes;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Unexpected, Visitor};
use zmesh_protocol::headers::{HEADERS_MAX, Headers};
use zmesh_protocol::internals::*;
use zmesh_protocol::json::{Checked, Coding, InvalidJson, Shape, excerpt, parse_with};
use zmesh_protocol::payload::{ELEMENTS_MAX, PayloadError};

use super::problem::HttpProblem;
use super::request::Request;
use crate::kv::script::{InvalidScript, Script};
use crate::log::{self, BATCH_BYTES_MAX, BATCH_RECORDS_MAX, InvalidRecord, Record, WithHeaders};
use zmesh_commands::internals::*;

/// The copies of a value on its way to another node: in a command, and in an envelope.
pub(super) const COPIES: usize = 2;
/// The memory of a record besides its content, in two lists that have grown by doubling.
const RECORD_BYTES: usize = 3 * size_of::<WithHeaders>();
/// The length of the shortest record in JSON.
const RECORD_TEXT_BYTES_MIN: usize = r#"{"value":""}"#.len();

const VALUE_FIELDS: &[&str] = &["value", "encoding"];
const RECORD_FIELDS: &[&str] = &["key", "key_encoding", "value", "encoding", "headers"];

/// The payload of a request, a tick or a publication.
pub(super) enum HttpPayload<'a> {
    Json(Checked<'a>),
    Raw(Bytes),
}

/// Returns the body as a payload. An empty JSON body is `null`.
pub(super) fn payload(request: &Request) -> Result<HttpPayload<'_>, HttpProblem> {
    if request.is_bytes() {
        return raw(request).map(HttpPayload::Raw);
    }
    let advise = |problem: HttpProblem| {
        problem.next(format!(
            "send JSON ({}), or raw bytes with `Content-Type: application/octet-stream`",
            InvalidJson::ADVICE
        ))
    };
    let text = if request.body.is_empty() { b"null" } else { text(request) };
    let shape = Shape::of(text, usize::try_from(ELEMENTS_MAX).unwrap_or(usize::MAX));
    let shape = shape.ok_or_else(|| advise(invalid(PayloadError::Elements)))?;
    request.reserve(shape.parser_bytes() + COPIES * shape.packed_bytes())?;
    Checked::new(text).map(HttpPayload::Json).map_err(|error| advise(invalid(error)))
}

/// Returns the body as the value of a key.
pub(super) fn value(request: &Request) -> Result<Bytes, HttpProblem> {
    if !request.is_json() {
        return raw(request);
    }
    // First the parser's buffer, the string and its decoded bytes; then those and their copies.
    request.reserve((1 + COPIES) * request.body.len())?;
    let fields = RecordVisitor { known: VALUE_FIELDS, headers: &Headers::new() };
    Ok(parse_with(fields, text(request)).map_err(invalid_json)?.record.value)
}

/// Returns the body as a transaction.
pub(super) fn script(request: &Request) -> Result<Script, HttpProblem> {
    let invalid =
        |error: InvalidScript| HttpProblem::invalid(format!("invalid transaction: {error}"));
    request.reserve(Script::bytes_needed(&request.body).map_err(invalid)?)?;
    Script::parse(&request.body).map_err(invalid)
}

/// Returns the body as records. The own headers of a record override `headers`.
pub(super) fn records(
    request: &Request,
    headers: Headers,
) -> Result<Vec<WithHeaders>, HttpProblem> {
    let key = request.query()?.bytes("key");
    if !request.is_json() {
        return Ok(vec![Record { key, value: raw(request)? }.with_headers(headers)]);
    }
    if key.is_some() {
        return Err(HttpProblem::invalid("with a JSON body, put the key in the record"));
    }
    let bytes = request.body.len();
    let count = BATCH_RECORDS_MAX.min(bytes / RECORD_TEXT_BYTES_MIN + 1);
    let inherited = BATCH_BYTES_MAX.min(count * headers.as_bytes().len());
    request.reserve(2 * bytes + inherited + count * size_of::<WithHeaders>())?;
    let fields = RecordVisitor { known: RECORD_FIELDS, headers: &headers };
    let mut batch = BatchVisitor { fields, records: Vec::new(), bytes: 0, refusal: None };
    let parsed = parse_with(&mut batch, text(request));
    if let Some(refusal) = batch.refusal {
        return Err(log::Error::from(refusal).into());
    }
    parsed.map_err(invalid_json)?;
    request.reserve((1 + COPIES) * batch.bytes + batch.records.len() * RECORD_BYTES)?;
    Ok(batch.records)
}

pub(super) fn raw(request: &Request) -> Result<Bytes, HttpProblem> {
    request.reserve(COPIES * request.body.len())?;
    Ok(request.body.clone())
}

pub(super) fn text(request: &Request) -> &[u8] {
    // Some editors prepend a byte order mark, which is meaningless in UTF-8.
    request.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&request.body)
}

pub(super) fn invalid(error: impl fmt::Display) -> HttpProblem {
    HttpProblem::invalid(format!("invalid request body: {error}"))
}

fn invalid_json(error: InvalidJson) -> HttpProblem {
    invalid(error).next(
        "send {\"value\": \"TEXT\"}; to store the body as it is, use another Content-Type \
         than application/json",
    )
}

/// Implements the parts that the readers below have in common. By default, serde's error for a
/// misplaced string quotes all of it.
macro_rules! reader {
    ($reader:ty, $value:ty, $expected:literal, $($visit:item)+) => {
        impl<'de> DeserializeSeed<'de> for $reader {
            type Value = $value;

            fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<$value, D::Error> {
                from.deserialize_any(self)
            }
        }

        impl<'de> Visitor<'de> for $reader {
            type Value = $value;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str($expected)
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<$value, E> {
                Err(E::invalid_type(Unexpected::Str(&excerpt(text)), &self))
            }

            $($visit)+
        }
    };
}

/// Reads one record, or a list of them, and stops at the limits of a batch.
struct BatchVisitor<'a> {
    fields: RecordVisitor<'a>,
    records: Vec<WithHeaders>,
    /// The encoded size of `records`.
    bytes: usize,
    refusal: Option<InvalidRecord>,
}

impl BatchVisitor<'_> {
    fn push<E: Error>(&mut self, record: WithHeaders) -> Result<(), E> {
        self.bytes += record.encoded_bytes();
        if self.records.len() == BATCH_RECORDS_MAX {
            self.refusal = Some(InvalidRecord::Count);
        } else if self.bytes > BATCH_BYTES_MAX {
            self.refusal = Some(InvalidRecord::TooLarge);
        } else {
            self.records.push(record);
        }
        self.refusal.map_or(Ok(()), |refusal| Err(E::custom(refusal)))
    }
}

reader! {
    &mut BatchVisitor<'_>, (), "a record or a list of records",

    fn visit_map<A: MapAccess<'de>>(self, from: A) -> Result<(), A::Error> {
        self.push(self.fields.visit_map(from)?)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<(), A::Error> {
        while let Some(record) = from.next_element_seed(self.fields)? {
            self.push(record)?;
        }
        Ok(())
    }
}

/// Reads a record, or the value of a key, which has fewer fields.
#[derive(Clone, Copy)]
struct RecordVisitor<'a> {
    known: &'static [&'static str],
    headers: &'a Headers,
}

reader! {
    RecordVisitor<'_>, WithHeaders, "an object with a value",

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<WithHeaders, A::Error> {
        let mut key = None;
        let mut value = None;
        let mut headers = None;
        let mut key_coding = Coding::Utf8;
        let mut coding = Coding::Utf8;
        while let Some(name) = from.next_key::<String>()? {
            match self.known.iter().find(|known| **known == name).copied() {
                Some("encoding") => coding = coding_named(&from.next_value::<String>()?)?,
                Some("headers") if headers.is_some() => {
                    return Err(Error::duplicate_field("headers"));
                }
                Some("headers") => headers = Some(from.next_value_seed(OwnHeaders(self.headers))?),
                Some("key") => key = from.next_value::<Option<String>>()?,
                Some("key_encoding") => key_coding = coding_named(&from.next_value::<String>()?)?,
                Some("value") => value = Some(from.next_value::<String>()?),
                Some(_) | None => return Err(Error::unknown_field(&excerpt(&name), self.known)),
            }
        }
        let value = decode(coding, value.ok_or_else(|| Error::missing_field("value"))?)?;
        let key = key.map(|key| decode(key_coding, key)).transpose()?;
        Ok(Record { key, value }.with_headers(headers.unwrap_or_else(|| self.headers.clone())))
    }
}

/// Reads the headers of a record, and adds them to those of the request.
struct OwnHeaders<'a>(&'a Headers);

reader! {
    OwnHeaders<'_>, Headers, "an object with headers",

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Headers, A::Error> {
        let mut headers = self.0.clone();
        for _ in 0..=HEADERS_MAX {
            let Some((name, value)) = from.next_entry::<String, String>()? else {
                return Ok(headers);
            };
            // A longer name is invalid whatever follows, and the error quotes it.
            let name = name.char_indices().nth(256).map_or(&*name, |(end, _)| &name[..end]);
            headers.insert(name, &value).map_err(Error::custom)?;
        }
        Err(Error::custom(format_args!("a record has at most {HEADERS_MAX} headers")))
    }
}

fn coding_named<E: Error>(name: &str) -> Result<Coding, E> {
    match name {
        "base64" => Ok(Coding::Base64),
        "utf-8" => Ok(Coding::Utf8),
        _ => Err(E::unknown_variant(&excerpt(name), &["utf-8", "base64"])),
    }
}

fn decode<E: Error>(coding: Coding, text: String) -> Result<Bytes, E> {
    match coding {
        Coding::Base64 => coding.decode(&text).map(Bytes::from).map_err(E::custom),
        Coding::Utf8 => Ok(text.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorCode;

    fn json(body: impl Into<Bytes>) -> Request {
        let mut request = Request::example("/", &[("content-type", "application/json")]);
        request.body = body.into();
        request
    }

    fn list(item: &str, count: usize) -> Request {
        json(format!("[{}]", vec![item; count].join(",")))
    }

    #[test]
    fn own_headers_override_those_of_the_request() {
        let headers = |pairs: &[(&str, &str)]| Headers::from_pairs(pairs.iter().copied()).unwrap();
        let body = r#"[{"value":"a","key":null},
            {"key":"/w==","key_encoding":"base64","value":"b","headers":{"B":"3"}}]"#;
        let found = records(&json(body), headers(&[("a", "1"), ("b", "2")])).unwrap();
        let expected = [
            Record::new("a").with_headers(headers(&[("a", "1"), ("b", "2")])),
            Record::with_key(&b"\xff"[..], "b").with_headers(headers(&[("a", "1"), ("b", "3")])),
        ];
        assert_eq!(found, expected);
    }

    /// Each body is invalid at its end, which the parser therefore must not have reached.
    #[test]
    fn batch_stops_at_its_limits() {
        let cut = |mut request: Request| {
            request.body.truncate(request.body.len() - 1);
            request
        };
        let many = records(&cut(list(r#"{"value":""}"#, 70_000)), Headers::new()).unwrap_err();
        assert!(many.message.contains("65536 records"), "{many:?}");
        let baggage = Headers::from_pairs([("baggage", "b".repeat(8_000))]).unwrap();
        let large = records(&cut(list(r#"{"value":""}"#, 2_000)), baggage).unwrap_err();
        assert_eq!(large.code, ErrorCode::PayloadTooLarge);
    }

    #[test]
    fn errors_do_not_quote_the_whole_body() {
        let long = "\u{7f}".repeat(10_000);
        for template in [
            r#""@""#,
            r#"["@"]"#,
            r#"{"@":1}"#,
            r#"{"encoding":"@"}"#,
            r#"{"headers":"@"}"#,
            r#"{"headers":{"@":""}}"#,
        ] {
            let request = json(template.replace('@', &long));
            for problem in [records(&request, Headers::new()).err(), value(&request).err()] {
                assert!(problem.unwrap().message.len() < 2_000, "{template}");
            }
        }
    }
}
