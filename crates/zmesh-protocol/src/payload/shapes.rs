//! Every shape that serde can derive either round-trips or is rejected by the sender.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{ELEMENTS_MAX, PayloadError, check, decode, encode};

/// Asserts that a value passes `check` and round-trips.
fn round_trip<T: Debug + DeserializeOwned + PartialEq + Serialize>(value: &T) {
    let bytes = encode(value).unwrap_or_else(|error| panic!("{value:?}: {error}"));
    check(&bytes).unwrap_or_else(|error| panic!("{value:?}: {error}"));
    let read: T = decode(&bytes).unwrap_or_else(|error| panic!("{value:?}: {error}"));
    assert_eq!(read, *value);
}

/// Like [`round_trip`], and also decodes the positional encoding of the released encoder.
fn round_trip_both<T: Debug + DeserializeOwned + PartialEq + Serialize>(value: &T) {
    round_trip(value);
    let by_position = rmp_serde::to_vec(value).unwrap();
    let read: T = decode(&by_position).unwrap_or_else(|error| panic!("{value:?}: {error}"));
    assert_eq!(read, *value, "by position");
}

fn refused<T: Serialize>(value: &T, reason: &str) {
    let error = encode(value).unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
struct Plain {
    number: i64,
    text: String,
    maybe: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct LeftOut {
    #[serde(skip_serializing_if = "Option::is_none")]
    nick_name: Option<String>,
    #[serde(rename = "town", skip_serializing_if = "Option::is_none")]
    city: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<u8>,
    #[serde(skip)]
    cached: u8,
    last: i64,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Unit;

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Newtype(u8);

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(transparent)]
struct Transparent {
    inner: Option<u16>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Tuple(i64, Option<String>, Newtype, Unit);

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(tag = "type")]
struct TaggedStruct {
    first: i64,
    second: String,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
enum External {
    Unit,
    Newtype(Plain),
    Option(Option<u8>),
    Tuple(i64, String),
    Struct { left: i64, right: LeftOut },
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Internal {
    Unit,
    Newtype(Plain),
    Struct { right: String, left: i64 },
    Within(Untagged),
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(tag = "type", content = "content")]
enum Adjacent {
    Unit,
    Newtype(Plain),
    Tuple(i64, String),
    Struct { left: i64, right: Option<String> },
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(untagged)]
enum Untagged {
    Pair { left: i64, right: i64 },
    Number(i64),
    Text(String),
    List(Vec<i64>),
    Map(BTreeMap<String, i64>),
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Flattened {
    query: String,
    #[serde(flatten)]
    page: Plain,
    #[serde(flatten)]
    kind: External,
    #[serde(flatten)]
    rest: BTreeMap<String, Untagged>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Collections {
    by_number: BTreeMap<i32, Vec<Plain>>,
    by_text: HashMap<String, Internal>,
    by_pair: BTreeMap<(char, bool), External>,
    set: HashSet<u64>,
    array: [Option<Newtype>; 2],
    nested: Vec<Vec<Option<Unit>>>,
    result: Result<Plain, String>,
    boxed: Box<[Cow<'static, str>]>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Known {
    lasts: Duration,
    host: IpAddr,
    wide: i128,
    wider: u128,
    small: f32,
    large: f64,
    letter: char,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Origin {
    id: Uuid,
    host: IpAddr,
    at: SocketAddr,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(tag = "type")]
enum Tagged {
    From(Origin),
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(untagged)]
enum Either {
    Id(Uuid),
    Host(IpAddr),
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Located {
    tagged: Tagged,
    either: Either,
    by_id: BTreeMap<Uuid, IpAddr>,
    #[serde(flatten)]
    origin: Origin,
}

prop_compose! {
    fn plains()(
        number: i64,
        text in "\\PC{0,40}",
        maybe in prop::option::of("[a-z]{0,3}"),
    ) -> Plain {
        Plain { number, text, maybe }
    }
}

prop_compose! {
    fn left_outs()(
        nick_name in prop::option::of("[a-z]{0,3}"),
        city in prop::option::of("[a-z]{0,3}"),
        tags: Vec<u8>,
        last: i64,
    ) -> LeftOut {
        LeftOut { nick_name, city, tags, cached: 0, last }
    }
}

fn externals() -> impl Strategy<Value = External> {
    prop_oneof![
        Just(External::Unit),
        plains().prop_map(External::Newtype),
        any::<Option<u8>>().prop_map(External::Option),
        any::<(i64, String)>().prop_map(|(left, right)| External::Tuple(left, right)),
        (any::<i64>(), left_outs()).prop_map(|(left, right)| External::Struct { left, right }),
    ]
}

fn untagged() -> impl Strategy<Value = Untagged> {
    prop_oneof![
        any::<(i64, i64)>().prop_map(|(left, right)| Untagged::Pair { left, right }),
        any::<i64>().prop_map(Untagged::Number),
        any::<String>().prop_map(Untagged::Text),
        any::<Vec<i64>>().prop_map(Untagged::List),
        prop::collection::btree_map("[a-k]{1,5}", any::<i64>(), 0..5).prop_map(Untagged::Map),
    ]
}

fn internals() -> impl Strategy<Value = Internal> {
    prop_oneof![
        Just(Internal::Unit),
        plains().prop_map(Internal::Newtype),
        any::<(String, i64)>().prop_map(|(right, left)| Internal::Struct { right, left }),
        any::<(i64, i64)>()
            .prop_map(|(left, right)| Internal::Within(Untagged::Pair { left, right })),
    ]
}

fn adjacents() -> impl Strategy<Value = Adjacent> {
    prop_oneof![
        Just(Adjacent::Unit),
        plains().prop_map(Adjacent::Newtype),
        any::<(i64, String)>().prop_map(|(left, right)| Adjacent::Tuple(left, right)),
        any::<(i64, Option<String>)>().prop_map(|(left, right)| Adjacent::Struct { left, right }),
    ]
}

prop_compose! {
    fn collections()(
        plain in plains(),
        external in externals(),
        internal in internals(),
        (number, letter, flag) in any::<(i32, char, bool)>(),
        set: HashSet<u64>,
        array: [Option<u8>; 2],
        nested: Vec<Vec<bool>>,
        texts: Vec<String>,
    ) -> Collections {
        Collections {
            by_number: [(number, vec![plain.clone()])].into(),
            by_text: [(plain.text.clone(), internal)].into(),
            by_pair: [((letter, flag), external)].into(),
            set,
            array: array.map(|byte| byte.map(Newtype)),
            nested: nested.iter().map(|row| row.iter().map(|some| some.then_some(Unit)).collect()).collect(),
            result: if flag { Ok(plain) } else { Err(plain.text) },
            boxed: texts.into_iter().map(Cow::Owned).collect(),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(32, 256)))]

    #[test]
    fn structs_round_trip(
        plain in plains(),
        left_out in left_outs(),
        (first, byte, inner) in any::<(i64, u8, Option<u16>)>(),
    ) {
        round_trip_both(&plain);
        round_trip(&left_out);
        round_trip_both(&(Unit, Newtype(byte), Transparent { inner }));
        round_trip_both(&Tuple(first, plain.maybe.clone(), Newtype(byte), Unit));
        round_trip(&TaggedStruct { first, second: plain.text });
    }

    #[test]
    fn enums_round_trip(
        external in externals(),
        internal in internals(),
        adjacent in adjacents(),
        untagged in untagged(),
    ) {
        round_trip(&external);
        round_trip(&internal);
        round_trip(&adjacent);
        round_trip(&untagged);
    }

    #[test]
    fn flattened_parts_round_trip(
        query: String,
        page in plains(),
        kind in externals(),
        rest in prop::collection::btree_map("[a-k]{1,5}", untagged(), 0..5),
    ) {
        round_trip(&Flattened { query, page, kind, rest });
    }

    #[test]
    fn collections_round_trip(value in collections()) {
        round_trip(&value);
    }

    #[test]
    fn types_of_the_standard_library_round_trip(
        (lasts, host, wide, wider, letter) in any::<(Duration, IpAddr, i128, u128, char)>(),
        small in prop::num::f32::ANY.prop_filter("equal to itself", |number| !number.is_nan()),
        large in prop::num::f64::ANY.prop_filter("equal to itself", |number| !number.is_nan()),
    ) {
        round_trip_both(&Known { lasts, host, wide, wider, small, large, letter });
    }

    #[test]
    fn wide_numbers_are_integers_where_they_fit(signed: i64, unsigned: u64) {
        let wide = (i128::from(signed), i128::from(unsigned), u128::from(unsigned));
        round_trip(&wide);
        prop_assert_eq!(encode(&wide), encode(&(signed, unsigned, unsigned)));
    }

    /// What a client of JSON receives is what `serde_json` writes, and it can be sent back.
    #[test]
    fn ids_and_addresses_are_text_in_every_shape(id: u128, host: IpAddr, port: u16) {
        let origin = Origin { id: Uuid::from_u128(id), host, at: SocketAddr::new(host, port) };
        let located = Located {
            tagged: Tagged::From(origin.clone()),
            either: Either::Host(host),
            by_id: [(origin.id, host)].into(),
            origin,
        };
        round_trip(&located);
        let text = serde_json::to_value(&located).unwrap();
        let received: serde_json::Value = decode(&encode(&located).unwrap()).unwrap();
        prop_assert_eq!(&received, &text);
        prop_assert_eq!(decode(&encode(&text).unwrap()), Ok(located));
    }

    /// Other languages and payload hashes depend on a single encoding for each value.
    #[test]
    fn values_are_written_as_rmp_serde_writes_them(value in collections(), number: i64) {
        prop_assert_eq!(encode(&value).unwrap(), rmp_serde::to_vec_named(&value).unwrap());
        prop_assert_eq!(encode(&number).unwrap(), rmp_serde::to_vec(&number).unwrap());
    }
}

/// A new release of a service may reorder, add and remove fields.
#[test]
fn releases_of_a_type_read_each_other() {
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    struct Old {
        to: String,
        from: String,
        dropped: u8,
    }
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    struct New {
        from: String,
        #[serde(alias = "to")]
        receiver: String,
        #[serde(default)]
        added: Option<u8>,
    }
    let old = Old { to: "bob".into(), from: "ada".into(), dropped: 1 };
    let new: New = decode(&encode(&old).unwrap()).unwrap();
    assert_eq!(new, New { from: "ada".into(), receiver: "bob".into(), added: None });
}

/// Encodes borrowed data, and decodes into slices of the input buffer.
#[test]
fn borrowed_data_is_sent_and_read() {
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    struct Borrowed<'a> {
        text: &'a str,
        #[serde(borrow)]
        maybe: Cow<'a, str>,
        bytes: &'a [u8],
    }
    struct Octets<'a>(&'a [u8]);
    impl Serialize for Octets<'_> {
        fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            to.serialize_bytes(self.0)
        }
    }
    let sent = encode(&("name", "other", Octets(&[1, 200]))).unwrap();
    let read: Borrowed<'_> = decode(&sent).unwrap();
    assert_eq!(read, Borrowed { text: "name", maybe: "other".into(), bytes: &[1, 200] });
}

/// Such values would be decoded as `None`.
#[test]
fn a_some_without_content_is_refused_by_the_sender() {
    #[derive(Serialize)]
    struct Wrapper(Option<u8>);
    refused(&Some(None::<u8>), "would arrive as None");
    refused(&vec![Some(())], "would arrive as None");
    refused(&Some(serde_json::Value::Null), "would arrive as None");
    refused(&(1, Some(Wrapper(None))), "would arrive as None");
    round_trip(&Some(Some(3)));
    round_trip(&None::<Option<u8>>);
    round_trip(&Some(Unit));
}

/// The reason for an encoder of our own. In an update, `Some(None)` clears a field and `None` keeps it.
#[test]
fn rmp_serde_would_change_a_some_without_content_silently() {
    let clear_the_field = Some(None::<u8>);
    let sent = rmp_serde::to_vec_named(&clear_the_field).unwrap();
    assert_eq!(decode::<Option<Option<u8>>>(&sent), Ok(None));
}

/// serde buffers flattened fields before it knows their types, and that buffer cannot hold 128-bit
/// numbers.
#[test]
fn wide_numbers_of_flattened_fields_are_refused_by_the_sender() {
    #[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
    struct Total {
        total: u128,
    }
    #[derive(Debug, Deserialize, PartialEq, Serialize)]
    struct Order<T> {
        price: u128,
        items: Vec<Total>,
        #[serde(flatten)]
        rest: T,
    }
    let price = u128::MAX;
    let items = vec![Total { total: 1 << 70 }];
    refused(&Order { price, items: items.clone(), rest: Total { total: 1 } }, "128-bit number");
    let rest: BTreeMap<String, i128> = [("a".to_owned(), 1)].into();
    refused(&Order { price, items: items.clone(), rest }, "128-bit number");
    round_trip(&Order { price, items, rest: Plain::default() });
}

/// A `u8` costs the receiver one byte, so it does not count as an element. Wider types still do.
#[test]
fn bytes_are_sent_up_to_the_limit_of_payloads() {
    let over = usize::try_from(ELEMENTS_MAX).unwrap() + 1;
    let bytes: Vec<u8> = (0..8 << 20).map(|index: u32| index.to_le_bytes()[0]).collect();
    let sent = encode(&(1, &bytes)).unwrap();
    assert_eq!(sent.len(), bytes.len() + 7);
    assert!(decode::<(u8, Vec<u8>)>(&sent).unwrap() == (1, bytes));
    round_trip(&(vec![vec![Some(7_u8); 2]; 3], vec![7_u8; over]));
    assert_eq!(encode(&vec![7_u16; over]), Err(PayloadError::Elements));
    assert_eq!(encode(&vec![Newtype(7); over]), Err(PayloadError::Elements));
    assert_eq!(encode(&vec![Some(7_u8); over]), Err(PayloadError::Elements));
}
