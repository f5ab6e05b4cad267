//! Tests of the field functions, the derive and the table.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Invalid {
    Malformed,
    Name,
    Unknown,
    Zero,
}

impl From<Malformed> for Invalid {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

#[derive(Clone, Debug, PartialEq, Wire)]
#[wire(tag = 9, ensure = |it: &Self| it.small < 100)]
struct Fields {
    small: u8,
    delay: Duration,
    #[wire(with = Key)]
    text: String,
    #[wire(with = List<(Name, Plain), u8>)]
    pairs: Vec<(Bytes, u16)>,
    optional: Option<bool>,
    #[wire(with = Padded)]
    padded: Option<u8>,
    #[wire(with = NonDefault)]
    non_zero: Option<u8>,
    #[wire(skip)]
    local: u64,
}

#[derive(Clone, Debug, PartialEq, Wire)]
#[wire(error = Invalid, unknown = Invalid::Unknown)]
enum Choice {
    #[wire(tag = 1)]
    Unit,
    #[wire(tag = [2, 0], order(number, rest))]
    Reordered {
        #[wire(with = Rest)]
        rest: Bytes,
        number: u16,
    },
    #[wire(tag = [2, 1])]
    Named(#[wire(with = Name, invalid = Invalid::Name)] String),
}

crate::table! {
    /// Commands.
    enum Command: Invalid;

    /// Declared here.
    #[wire(check = |it: &Self| if it.amount == 0 { Err(Invalid::Zero) } else { Ok(()) })]
    [1] Initial => Add { name: Bytes as Name, amount: u8 } -> u16 as Tagged<7>;
    /// Declared above.
    [2, 5] Outbox => Choice -> ();
}

/// Asserts the bytes of a value in both directions, and that no shorter input is accepted.
fn assert_encoding<T: Wire + PartialEq + std::fmt::Debug>(value: &T, bytes: &'static [u8]) {
    assert_eq!((&value.to_bytes()[..], value.size()), (bytes, bytes.len()));
    assert_eq!(T::from_bytes(bytes.into()).ok().as_ref(), Some(value));
    assert!((0..bytes.len()).all(|end| T::from_bytes(bytes[..end].into()).is_err()));
}

#[test]
fn struct_is_its_tag_and_its_fields() {
    let fields = Fields {
        small: 1,
        delay: Duration::from_millis(2),
        text: "t".to_owned(),
        pairs: vec![("n".into(), 3)],
        optional: Some(true),
        padded: None,
        non_zero: None,
        local: 0,
    };
    assert_encoding(&fields, b"\x09\x01\x02\0\0\0\0\0\0\0\x01\0t\x01\x01n\x03\0\x01\x01\0\0\0");
    assert_eq!(Fields::from_bytes([&fields.to_bytes()[..], b"x"].concat().into()), Err(Malformed));
    assert_eq!(Fields::from_bytes(Fields { small: 100, ..fields }.to_bytes()), Err(Malformed));
}

#[test]
fn enum_reports_what_is_wrong() {
    assert_encoding(&Choice::Unit, &[1]);
    assert_encoding(&Choice::Reordered { rest: Bytes::new(), number: 3 }, &[2, 0, 3, 0]);
    assert_encoding(&Choice::Named("n".to_owned()), b"\x02\x01\x01n");
    let error = |bytes: &'static [u8]| Choice::from_bytes(bytes.into()).unwrap_err();
    assert_eq!([error(&[]), error(&[2]), error(&[1, 0])], [Invalid::Malformed; 3]);
    assert_eq!([error(&[3]), error(&[2, 2])], [Invalid::Unknown; 2]);
    assert_eq!(error(&[2, 1, 1, 0xff]), Invalid::Name);
}

#[test]
fn table_decodes_the_rows_of_agreed_features() {
    let add = Add { name: "n".into(), amount: 2 };
    let bytes = add.request().unwrap();
    assert_eq!(&bytes[..], b"\x01\x01n\x02");
    assert_eq!(Command::decode(&bytes, |_| true), Some(Ok(Command::Add(add.clone()))));
    assert_eq!(Add { amount: 0, ..add.clone() }.request(), Err(Invalid::Zero));
    assert_eq!(Command::decode(&b"\x01\0\0"[..].into(), |_| true), Some(Err(Invalid::Zero)));

    let choice = Choice::Unit.request().unwrap();
    let at = |level| Command::decode(&choice, |feature| feature.is_enabled_at(level));
    assert_eq!((at(3), at(4)), (None, Some(Ok(Command::Choice(Choice::Unit)))));

    let response = add.answer(|add| Ok::<_, Invalid>(add.amount.into())).unwrap();
    assert_eq!((&response[..], Add::response(&response)), (&[7, 2, 0][..], Some(2)));
    assert_eq!(Add::response(&b"\x08\x02\0"[..].into()), None);
}

/// Every field round-trips, and no declared length reads past the end.
#[test]
fn fields_are_read_as_written_and_never_beyond_the_end() {
    let mut out = BytesMut::new();
    out.put_name(b"n");
    out.put_key(b"key");
    out.put_value(b"value");
    out.put_list(&[1_u8, 2], |out, item| out.put_u8(*item));
    let whole = out.freeze();
    let read = |mut input: Bytes| {
        let fields = (input.text()?, input.key()?, input.value()?, input.list(Bytes::u8)?);
        input.end().map(|()| fields)
    };
    let name = "n".to_owned();
    let key = Bytes::from("key");
    let value = Bytes::from("value");
    assert_eq!(read(whole.clone()), Ok((name, key, value, vec![1, 2])));
    for end in 0..whole.len() {
        assert_eq!(read(whole.slice(..end)), Err(Malformed), "{end} bytes");
    }
    assert_eq!(read([&whole[..], b"x"].concat().into()), Err(Malformed));
}
