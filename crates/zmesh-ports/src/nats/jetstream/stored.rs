//! Converts between the messages of a stream and the records of its topic.
//!
//! A native producer may have written any key and any headers, so neither reaches a client
//! unchecked.
//!
//! Pure.

use std::fmt::Display;

use bytes::Bytes;
use zmesh_base::limit::NATS_STORED_HEADER_BYTES;
use zmesh_node::__private::kept_payload;
use zmesh_protocol::headers::{Headers, InvalidHeader};
use zmesh_protocol::payload::Format;

use super::error::{ApiError, ApiResult, reject};
use crate::log::subjects::{HEADER_BYTES_HEADER, ID_HEADER};
use crate::log::{Record, WithHeaders};
use crate::nats::decoder::Message;
use crate::nats::headers;
use crate::nats::trie::is_subject;
use crate::port::subject::escape;

/// The prefix of the record headers that zmesh interprets. No client's header becomes one.
const RESERVED: &str = "zmesh-";
/// The record header with the size of a header block that precedes the payload, because the record's
/// headers cannot hold it.
const PREFIX_HEADER: &str = "zmesh-nats-prefix";

/// A message without a reply subject.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct StreamMessage {
    pub(super) subject: Bytes,
    /// The header block, or nothing.
    pub(super) headers: Vec<u8>,
    pub(super) payload: Bytes,
}

impl StreamMessage {
    pub(super) fn copy_of(message: &Message<'_>) -> Self {
        let [subject, payload] = [message.subject, message.payload].map(Bytes::copy_from_slice);
        Self { subject, headers: message.headers.to_vec(), payload }
    }

    /// Returns the message of a record, and the format of its payload. A kept publication is unwrapped.
    pub(super) fn of_record(stored: WithHeaders, default_subject: &Bytes) -> (Format, Self) {
        let WithHeaders { record: Record { key, mut value }, headers } = stored;
        let prefix = headers.get(PREFIX_HEADER).and_then(|it| it.parse::<usize>().ok());
        let prefix = prefix.filter(|it| *it <= value.len()).map(|it| value.split_to(it).to_vec());
        let mut subject = key.unwrap_or_else(|| default_subject.clone());
        let kept =
            kept_payload(&subject, &value).filter(|_| headers.get(HEADER_BYTES_HEADER).is_none());
        let (format, payload) = kept.unwrap_or((Format::Raw, value));
        if !is_subject(&subject) || subject.iter().any(u8::is_ascii_whitespace) {
            subject = escape(&subject).into_owned().into();
        }
        let block = prefix
            .or_else(|| headers::original(&headers))
            .filter(|it| is_block(it))
            .unwrap_or_else(|| {
                let id = headers.get(ID_HEADER).map(|id| ("Nats-Msg-Id", id));
                headers::render(headers.iter().filter(|(name, _)| !is_reserved(name)).chain(id))
            });
        (format, Self { subject, headers: block, payload })
    }

    /// Adds a header at the end.
    pub(super) fn add_header(&mut self, name: &str, value: impl Display) {
        if !is_block(&self.headers) {
            self.headers = b"NATS/1.0\r\n\r\n".to_vec();
        }
        self.headers.truncate(self.headers.len() - 2);
        self.headers.extend(format!("{name}: {value}\r\n\r\n").bytes());
    }

    pub(super) fn remove_headers(&mut self, is_removed: impl Fn(&str) -> bool) {
        self.headers =
            headers::render(headers::pairs(&self.headers).filter(|(name, _)| !is_removed(name)));
    }

    /// Returns the first value of a header, unless that is empty.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.headers.split(|byte| *byte == b'\n');
        let value =
            lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":"))?;
        str::from_utf8(value.trim_ascii()).ok().filter(|it| !it.is_empty())
    }

    pub(super) fn bytes(&self) -> usize {
        self.subject.len() + self.headers.len() + self.payload.len()
    }

    pub(super) fn with_reply<'a>(&'a self, reply: &'a [u8]) -> Message<'a> {
        Message { subject: &self.subject, reply, headers: &self.headers, payload: &self.payload }
    }

    /// Returns the record, with the headers `reserved` for the log. Native readers get a copy of
    /// each other header that fits.
    pub(super) fn to_record(
        &self,
        header_bytes: usize,
        reserved: &[(&str, String)],
    ) -> ApiResult<WithHeaders> {
        let mut record = Record::with_key(self.subject.clone(), self.payload.clone());
        // A payload that resembles a kept publication is told from one by its headers.
        if self.headers.is_empty() && kept_payload(&self.subject, &self.payload).is_none() {
            return Ok(record.into());
        }
        reject(
            self.headers.len() > NATS_STORED_HEADER_BYTES,
            10097,
            "header size exceeds maximum allowed of 64k",
        )?;
        let complete = |mut headers: Headers, counted: usize| {
            headers.insert(HEADER_BYTES_HEADER, &counted.to_string())?;
            for (name, value) in reserved {
                headers.insert(name, value)?;
            }
            Ok::<_, InvalidHeader>(headers)
        };
        let headers = headers::carrying(&self.headers)
            .and_then(|it| complete(it, header_bytes))
            .or_else(|_| {
                record.value = [&self.headers[..], &self.payload].concat().into();
                let headers =
                    Headers::from_pairs([(PREFIX_HEADER, self.headers.len().to_string())])?;
                complete(headers, header_bytes.saturating_sub(self.headers.len()))
            });
        let mut headers = headers.map_err(|error| ApiError::new(400, 10097, error))?;
        for (name, value) in headers::pairs(&self.headers) {
            if !is_reserved(name) && !name.starts_with("Nats-Expected-") {
                let _invalid_or_full = headers.insert(name, value);
            }
        }
        Ok(record.with_headers(headers))
    }
}

/// Returns the header block of a status message.
pub(super) fn status(code: u16, description: &str, fields: &[(&str, &dyn Display)]) -> Vec<u8> {
    let description = description.replace(char::is_control, " ");
    let headers = format!("NATS/1.0 {code} {description}\r\n\r\n").into_bytes();
    let mut message = StreamMessage { headers, ..StreamMessage::default() };
    fields.iter().for_each(|(name, value)| message.add_header(name, value));
    message.headers
}

fn is_block(block: &[u8]) -> bool {
    block.starts_with(b"NATS/1.0") && block.ends_with(b"\r\n\r\n")
}

fn is_reserved(name: &str) -> bool {
    name.get(..RESERVED.len()).is_some_and(|it| it.eq_ignore_ascii_case(RESERVED))
}
