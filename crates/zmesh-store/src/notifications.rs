//! Keyspace notifications: the setting that selects them, and their encoding.
//!
//! The notifications of a revision are written to [rows](crate::rows::layout::NOTIFICATIONS) in that
//! revision. A Redis port watches those rows, and so gets each once and in order.
//!
//! ```text
//! row             flags: name | notification...
//! notification    database u8 | event: name | key
//! ```
//!
//! A name begins with its length (1 byte), and so does a key (2 bytes). Pure.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::{Malformed, Reader, Writer};
use crate::kv::command::Kind;

/// The letters of the flags, in the order in which Redis prints them.
const LETTERS: &[u8] = b"g$lshzxetdnKE";
/// The classes that the letter `A` stands for: all before `n`.
const ALL: u16 = (1 << 10) - 1;

pub(crate) const GENERIC: Flags = Flags::of(b'g');
pub(crate) const EXPIRED: Flags = Flags::of(b'x');
pub(crate) const EVICTED: Flags = Flags::of(b'e');
pub(crate) const NEW: Flags = Flags::of(b'n');
const KEYSPACE: Flags = Flags::of(b'K');
const KEYEVENT: Flags = Flags::of(b'E');

/// A value of `notify-keyspace-events`, or one class of events.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Flags(u16);

/// An event of a key.
#[derive(Clone, Debug)]
pub(crate) struct Notification {
    pub(crate) database: u8,
    pub(crate) event: &'static str,
    pub(crate) key: Bytes,
}

impl Flags {
    /// Parses the setting, or returns `None` if it has an unsupported letter.
    pub fn parse(letters: &[u8]) -> Option<Self> {
        let mut bits = letters.iter().map(|letter| match letter {
            b'A' => Some(ALL),
            letter => LETTERS.contains(letter).then(|| Self::of(*letter).0),
        });
        bits.try_fold(0, |all, bits| Some(all | bits?)).map(Self)
    }

    /// The class of the commands for a type.
    pub(crate) const fn of_kind(kind: Kind) -> Self {
        Self::of(b"$hlszt"[kind as usize])
    }

    const fn of(letter: u8) -> Self {
        let mut bit = 0;
        while LETTERS[bit] != letter {
            bit += 1;
        }
        Self(1 << bit)
    }

    /// Whether anything is published.
    pub(crate) const fn is_on(self) -> bool {
        self.has(KEYSPACE) || self.has(KEYEVENT)
    }

    pub(crate) const fn has(self, flag: Self) -> bool {
        self.0 & flag.0 != 0
    }

    /// Starts a row of notifications.
    pub(crate) fn start_row(self) -> BytesMut {
        let mut row = BytesMut::new();
        row.put_name(self.to_string().as_bytes());
        row
    }
}

impl fmt::Display for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (all, rest) =
            if self.0 & ALL == ALL { ("A", Self(self.0 & !ALL)) } else { ("", *self) };
        f.write_str(all)?;
        let mut letters = LETTERS.iter().filter(|letter| rest.has(Self::of(**letter)));
        letters.try_for_each(|letter| write!(f, "{}", char::from(*letter)))
    }
}

impl Notification {
    pub(crate) fn write(&self, row: &mut BytesMut) {
        row.put_u8(self.database);
        row.put_name(self.event.as_bytes());
        row.put_key(&self.key);
    }
}

/// A row of notifications with only those of the keys for which `is_kept` holds.
pub(crate) fn retain(mut row: &[u8], is_kept: impl Fn(&[u8]) -> bool) -> Result<Bytes, Malformed> {
    let mut out = BytesMut::new();
    out.put_name(&row.name()?);
    while !row.is_empty() {
        let start = row;
        let _kind = row.u8()?;
        let _name = row.name()?;
        let key = row.key()?;
        if is_kept(&key) {
            out.put_slice(&start[..start.len() - row.len()]);
        }
    }
    Ok(out.freeze())
}

/// Decodes a row of notifications into channels and payloads.
///
/// # Errors
///
/// [`Malformed`] if the row is corrupt.
pub fn messages(mut row: Bytes) -> Result<Vec<(Bytes, Bytes)>, Malformed> {
    let flags = Flags::parse(&row.name()?).ok_or(Malformed)?;
    let mut messages = Vec::new();
    while !row.is_empty() {
        let database = row.u8()?;
        let event = row.name()?;
        let key = row.key()?;
        for (flag, kind, name, payload) in
            [(KEYSPACE, "space", &key, &event), (KEYEVENT, "event", &event, &key)]
        {
            if flags.has(flag) {
                let channel = [format!("__key{kind}@{database}__:").as_bytes(), name].concat();
                messages.push((channel.into(), payload.clone()));
            }
        }
    }
    Ok(messages)
}
