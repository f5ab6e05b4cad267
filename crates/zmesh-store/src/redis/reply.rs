//! Replies and errors, and their RESP2 and RESP3 encodings.
//!
//! Errors use Redis's wording, because client libraries match on it. Pure.

use std::borrow::Cow;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::codec::Sink;

pub const OK: Reply = Reply::Status("OK");

/// The result of a command.
pub type Answer<T = Reply> = Result<T, Error>;

/// A reply, in the types of RESP3.
#[derive(Clone, Debug)]
pub enum Reply {
    Status(&'static str),
    Error(Error),
    Integer(i64),
    Double(f64),
    Bulk(Bytes),
    Null,
    NullArray,
    Array(Vec<Self>),
    Set(Vec<Self>),
    Push(Vec<Self>),
    /// A map; in RESP2 a flat array.
    Map(Vec<(Self, Self)>),
    /// An array of pairs; in RESP2 a flat array.
    Pairs(Vec<(Self, Self)>),
    /// A map; in RESP2 an array of pairs.
    Streams(Vec<(Self, Self)>),
    /// A reply that is already RESP-encoded.
    Encoded(Bytes),
    /// An array of this many elements, in runs that may each encode several of them.
    Runs(usize, Vec<Self>),
    /// The elements of a collection.
    Listed(ListForm, ListedStrings),
}

/// The type of a reply that consists of strings.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ListForm {
    Array,
    /// Like [`Reply::Map`]: fields alternate with their values.
    Map,
    /// Like [`Reply::Pairs`]: members alternate with their scores, as text.
    Scored,
    Set,
}

/// Strings in one buffer, each behind its length. A [`Reply`] for each would take several times the
/// memory of a short one.
#[derive(Clone, Debug, Default)]
pub struct ListedStrings {
    count: usize,
    bytes: Vec<u8>,
}

impl ListedStrings {
    pub(super) fn push(&mut self, string: &[u8]) {
        self.count += 1;
        self.bytes.put_u32_le(u32::try_from(string.len()).expect("the size of a row is checked"));
        self.bytes.extend_from_slice(string);
    }

    fn emit<S: Sink + ?Sized>(&self, listing: ListForm, is_resp3: bool, out: &mut S) {
        let (kind, count) = match (listing, is_resp3) {
            (ListForm::Map, true) => (b"%", self.count / 2),
            (ListForm::Scored, true) => (b"*", self.count / 2),
            (ListForm::Set, true) => (b"~", self.count),
            (ListForm::Array, true) | (_, false) => (b"*", self.count),
        };
        number_line(out, kind, count as u64);
        let has_pairs = is_resp3 && listing == ListForm::Scored;
        let mut rest = &self.bytes[..];
        for number in 0..self.count {
            let length = rest.get_u32_le();
            match (has_pairs, number % 2) {
                (true, 0) => number_line(out, b"*2\r\n$", length.into()),
                (true, _) => out.copy(b","),
                (false, _) => number_line(out, b"$", length.into()),
            }
            out.copy(rest.split_off(..length as usize).unwrap_or_default());
            out.copy(b"\r\n");
        }
    }
}

/// An error reply: an uppercase error code followed by a message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Error(Cow<'static, str>, ErrorClass);

/// What an error says about its command. A port decides by this, and never by the text.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ErrorClass {
    /// The command was not applied, because its caller lacks a right.
    Denied,
    /// The command is wrong, or has reached a limit.
    Refused,
    /// The command was not applied, and may succeed later.
    Unavailable,
    /// The command may have been applied, or may still be.
    Uncertain,
}

impl Error {
    pub const SYNTAX: Self = Self::new("ERR syntax error");
    pub(crate) const NO_KEY: Self = Self::new("ERR no such key");
    pub(crate) const EXPIRED: Self = Self::classified(
        ErrorClass::Unavailable,
        "TRYAGAIN the command took too long to arrive (nothing was done)",
    );
    pub(super) const NO_BUDGET: Self = Self::new(
        "BUSY the leader has no free memory for the script: retry, do less at a time, or raise \
         --memory-max (nothing was changed)",
    );

    pub const fn new(text: &'static str) -> Self {
        Self::classified(ErrorClass::Refused, text)
    }

    pub const fn classified(class: ErrorClass, text: &'static str) -> Self {
        Self(Cow::Borrowed(text), class)
    }

    pub fn formatted(class: ErrorClass, text: String) -> Self {
        Self(text.into(), class)
    }

    pub const fn class(&self) -> ErrorClass {
        self.1
    }

    pub fn text(&self) -> &str {
        &self.0
    }
}

/// Fails with an error unless a condition holds.
pub fn require(holds: bool, error: impl Into<Error>) -> Answer<()> {
    if holds { Ok(()) } else { Err(error.into()) }
}

/// Truncates a client-supplied word for use in an error message.
pub fn shown(word: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&word[..word.len().min(128)])
}

impl Reply {
    pub fn array<T: Into<Self>>(items: impl IntoIterator<Item = T>) -> Self {
        Self::Array(items.into_iter().map(Into::into).collect())
    }

    pub fn pair(first: impl Into<Self>, second: impl Into<Self>) -> Self {
        Self::Array(vec![first.into(), second.into()])
    }

    pub fn map<'a>(fields: impl IntoIterator<Item = (&'a str, Self)>) -> Self {
        Self::Map(fields.into_iter().map(|(name, value)| (name.into(), value)).collect())
    }

    pub fn write(&self, is_resp3: bool, out: &mut BytesMut) {
        if let Self::Listed(_, ListedStrings { count, bytes }) = self {
            // Growing in steps would leave as much memory behind as the reply takes.
            out.reserve(bytes.len() + 6 * (count + 1));
        }
        self.emit(is_resp3, out);
    }

    /// Like [`write`](Self::write), but lets the sink keep strings instead of copying them.
    pub fn emit<S: Sink + ?Sized>(&self, is_resp3: bool, out: &mut S) {
        let either = |resp2: u8, resp3: u8| if is_resp3 { resp3 } else { resp2 };
        let all = |out: &mut S, kind: u8, items: &[Self]| {
            number_line(out, &[kind], items.len() as u64);
            items.iter().for_each(|item| item.emit(is_resp3, out));
        };
        let pairs = |out: &mut S, kind: u8, count: usize, before: &[u8], pairs: &[(Self, Self)]| {
            number_line(out, &[kind], count as u64);
            for (first, second) in pairs {
                out.copy(before);
                first.emit(is_resp3, out);
                second.emit(is_resp3, out);
            }
        };
        match (self, is_resp3) {
            (Self::Status(text), _) => line(out, b'+', text),
            // Prevent client input from injecting another reply.
            (Self::Error(error), _) => line(out, b'-', &error.0.replace(['\r', '\n'], " ")),
            (Self::Integer(number @ 0..), _) => number_line(out, b":", number.unsigned_abs()),
            (Self::Integer(number), _) => number_line(out, b":-", number.unsigned_abs()),
            (Self::Double(number), true) => line(out, b',', &double(*number)),
            (Self::Double(number), false) => Self::from(double(*number)).emit(false, out),
            (Self::Bulk(bytes), _) => {
                number_line(out, b"$", bytes.len() as u64);
                out.share(bytes);
                out.copy(b"\r\n");
            }
            (Self::Null | Self::NullArray, true) => out.copy(b"_\r\n"),
            (Self::Null, false) => out.copy(b"$-1\r\n"),
            (Self::NullArray, false) => out.copy(b"*-1\r\n"),
            (Self::Array(items), _) => all(out, b'*', items),
            (Self::Set(items), _) => all(out, either(b'*', b'~'), items),
            (Self::Push(items), _) => all(out, either(b'*', b'>'), items),
            (Self::Map(it) | Self::Streams(it), true) => pairs(out, b'%', it.len(), b"", it),
            (Self::Map(it) | Self::Pairs(it), false) => pairs(out, b'*', 2 * it.len(), b"", it),
            (Self::Pairs(it), true) | (Self::Streams(it), false) => {
                pairs(out, b'*', it.len(), b"*2\r\n", it)
            }
            (Self::Encoded(bytes), _) => out.share(bytes),
            (Self::Listed(listing, strings), _) => strings.emit(*listing, is_resp3, out),
            (Self::Runs(count, runs), _) => {
                number_line(out, b"*", *count as u64);
                runs.iter().for_each(|run| run.emit(is_resp3, out));
            }
        }
    }
}

fn line<S: Sink + ?Sized>(out: &mut S, kind: u8, text: &str) {
    out.copy(&[kind]);
    out.copy(text.as_bytes());
    out.copy(b"\r\n");
}

/// Writes a line with a number behind its `kind`. It is in almost every reply, so it avoids `fmt`.
fn number_line<S: Sink + ?Sized>(out: &mut S, kind: &[u8], mut number: u64) {
    let mut line = *b".....01234567890123456789\r\n";
    let mut start = line.len() - 2;
    loop {
        start -= 1;
        line[start] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            break;
        }
    }
    line[start - kind.len()..start].copy_from_slice(kind);
    out.copy(&line[start - kind.len()..]);
}

/// Formats a double as the shortest text that round-trips.
pub(super) fn double(number: f64) -> String {
    match number.abs() {
        0.0 | 1e-6..1e21 => number.to_string(),
        1e21.. => format!("{number:e}").replace('e', "e+"),
        _ => format!("{number:e}"),
    }
}

macro_rules! from {
    ($to:ty { $($it:ident: $from:ty => $made:expr,)* }) => {$(
        impl From<$from> for $to {
            fn from($it: $from) -> Self {
                $made
            }
        }
    )*};
}

from!(Error {
    text: &'static str => Self::new(text),
    text: String => Self::formatted(ErrorClass::Refused, text),
});

from!(Reply {
    error: Error => Self::Error(error),
    number: i64 => Self::Integer(number),
    number: u64 => Self::Integer(number.try_into().unwrap_or(i64::MAX)),
    number: usize => (number as u64).into(),
    number: f64 => Self::Double(number),
    holds: bool => Self::Integer(holds.into()),
    bytes: Bytes => Self::Bulk(bytes),
    bytes: &Bytes => Self::Bulk(bytes.clone()),
    bytes: &[u8] => Self::Bulk(Bytes::copy_from_slice(bytes)),
    text: &str => text.as_bytes().into(),
    text: String => Self::Bulk(text.into()),
});

impl<T: Into<Self>> From<Option<T>> for Reply {
    fn from(found: Option<T>) -> Self {
        found.map_or(Self::Null, Into::into)
    }
}
