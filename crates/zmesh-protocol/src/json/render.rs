//! Passes a value from a deserializer to a serializer, and refuses what JSON cannot express.
//!
//! No tree is built, so a conversion needs little more memory than its output. Map entries keep
//! their order.
//!
//! Pure. Invariant: the size of the JSON is linear in the size of the payload.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::{fmt, io};

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::ser::{self, Serialize, SerializeMap, SerializeSeq, Serializer};

use super::excerpt;
use crate::payload::{self, Format, typed_text};

/// The maximum size of the JSON text of a map key that is not a string.
const KEY_TEXT_BYTES_MAX: usize = 64 << 10;

/// Why a MessagePack value cannot be converted to JSON, and which part of it is the cause.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{reason}{}{}", if path.is_empty() { "" } else { " at " }, excerpt(path))]
pub struct NoJsonForm {
    reason: String,
    /// A JSON Pointer.
    path: String,
}

/// Converts a payload. Bytes that claim to be MessagePack but are not are written in base64. The
/// error is `None` if the serializer failed.
pub(super) fn render<S: Serializer>(
    format: Format,
    bytes: &[u8],
    to: S,
) -> Result<S::Ok, Option<NoJsonForm>> {
    let refusal = RefCell::new(None);
    let rendered = match format {
        Format::MessagePack if payload::check(bytes).is_ok() => {
            let place = RenderPlace {
                refusal: &refusal,
                packed: bytes,
                is_in_key: false,
                checks_keys: true,
            };
            place.next(&mut rmp_serde::Deserializer::from_read_ref(bytes)).serialize(to)
        }
        Format::MessagePack => Base64Object { bytes, extension: None }.serialize(to),
        Format::Raw => text_or_binary(bytes, to),
    };
    rendered.map_err(|_| refusal.take())
}

/// Converts JSON text that has passed [`parse`](super::parse()).
pub(super) fn transcode<S: Serializer>(text: &[u8], to: S) -> Result<S::Ok, S::Error> {
    let refusal = RefCell::new(None);
    let place =
        RenderPlace { refusal: &refusal, packed: &[], is_in_key: false, checks_keys: false };
    place.next(&mut serde_json::Deserializer::from_slice(text)).serialize(to)
}

/// Where a conversion is.
#[derive(Clone, Copy)]
struct RenderPlace<'a> {
    /// Holds the refusal while the conversion unwinds, because serde's errors are only text.
    refusal: &'a RefCell<Option<NoJsonForm>>,
    /// The whole input, if it is MessagePack.
    packed: &'a [u8],
    /// Whether the value is a map key, or a part of one.
    is_in_key: bool,
    /// Whether two keys of a map may have the same text.
    checks_keys: bool,
}

impl<'a> RenderPlace<'a> {
    fn next<D>(self, from: D) -> NextValue<'a, D> {
        NextValue { from: Cell::new(Some(from)), place: self }
    }

    /// Records why the conversion fails, unless a part of the value has already done so.
    fn refuse<E: de::Error>(self, reason: String) -> E {
        let error = E::custom(&reason);
        self.refusal.borrow_mut().get_or_insert_with(|| NoJsonForm { reason, path: String::new() });
        error
    }

    /// Records that the refused value is inside the element `name`. A key has no path of its own.
    fn locate(self, name: &str) {
        if let Some(refusal) = self.refusal.borrow_mut().as_mut().filter(|_| !self.is_in_key) {
            let name = excerpt(name).replace('~', "~0").replace('/', "~1");
            refusal.path = format!("/{name}{}", refusal.path);
        }
    }
}

/// The next value of a deserializer. It is read when it is serialized.
struct NextValue<'a, D> {
    from: Cell<Option<D>>,
    place: RenderPlace<'a>,
}

impl<'de, D: Deserializer<'de>> Serialize for NextValue<'_, D> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let from = self.from.take().expect("a serializer writes each element once");
        from.deserialize_any(Render { to, place: self.place }).map_err(ser::Error::custom)
    }
}

/// Writes what it visits.
struct Render<'a, S> {
    to: S,
    place: RenderPlace<'a>,
}

impl<'de, S: Serializer> Visitor<'de> for Render<'_, S> {
    type Value = S::Ok;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<S::Ok, E> {
        self.to.serialize_bool(value).map_err(E::custom)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<S::Ok, E> {
        self.to.serialize_i64(value).map_err(E::custom)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<S::Ok, E> {
        self.to.serialize_u64(value).map_err(E::custom)
    }

    /// Also receives a 32-bit float, as the double of the same value.
    fn visit_f64<E: de::Error>(self, value: f64) -> Result<S::Ok, E> {
        if value.is_finite() {
            self.to.serialize_f64(value).map_err(E::custom)
        } else {
            Err(self.place.refuse(format!("JSON cannot express the number {value}")))
        }
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<S::Ok, E> {
        self.to.serialize_str(typed_text::without_zone(self.place.packed, value)).map_err(E::custom)
    }

    fn visit_bytes<E: de::Error>(self, value: &[u8]) -> Result<S::Ok, E> {
        text_or_binary(value, self.to).map_err(E::custom)
    }

    fn visit_unit<E: de::Error>(self) -> Result<S::Ok, E> {
        self.to.serialize_unit().map_err(E::custom)
    }

    /// `rmp_serde` presents an extension as a newtype around its type and data.
    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<S::Ok, D::Error> {
        let (kind, bytes) = <(i8, &[u8])>::deserialize(from)?;
        Base64Object { bytes, extension: Some(kind) }.serialize(self.to).map_err(de::Error::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<S::Ok, A::Error> {
        let Self { to, place } = self;
        let mut to = to.serialize_seq(from.size_hint()).map_err(de::Error::custom)?;
        let mut index = 0_usize;
        while from
            .next_element_seed(ElementSeed(&mut to, place))
            .inspect_err(|_| place.locate(&index.to_string()))?
            .is_some()
        {
            index += 1;
        }
        to.end().map_err(de::Error::custom)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<S::Ok, A::Error> {
        let Self { to, place } = self;
        let mut to = to.serialize_map(from.size_hint()).map_err(de::Error::custom)?;
        let mut seen = BTreeSet::new();
        while let Some(key) = from.next_key_seed(Key(place))? {
            if place.checks_keys && !seen.insert(fingerprint(&key)) {
                let key = excerpt(&key);
                return Err(place.refuse(format!("two map keys are both {key:?} in JSON")));
            }
            to.serialize_key(&*key).map_err(de::Error::custom)?;
            from.next_value_seed(FieldSeed(&mut to, place)).inspect_err(|_| place.locate(&key))?;
        }
        to.end().map_err(de::Error::custom)
    }
}

/// Writes the next element of an array.
struct ElementSeed<'a, S>(&'a mut S, RenderPlace<'a>);

impl<'de, S: SerializeSeq> DeserializeSeed<'de> for ElementSeed<'_, S> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        self.0.serialize_element(&self.1.next(from)).map_err(de::Error::custom)
    }
}

/// Writes the next value of a map.
struct FieldSeed<'a, S>(&'a mut S, RenderPlace<'a>);

impl<'de, S: SerializeMap> DeserializeSeed<'de> for FieldSeed<'_, S> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        self.0.serialize_value(&self.1.next(from)).map_err(de::Error::custom)
    }
}

/// Reads the next key of a map: a string as it is, and anything else as its JSON text.
struct Key<'a>(RenderPlace<'a>);

type KeyWriter = serde_json::Serializer<KeyText>;

impl Key<'_> {
    fn scalar<'de, E: de::Error>(
        self,
        write: impl FnOnce(Render<'_, &mut KeyWriter>) -> Result<(), E>,
    ) -> Result<Cow<'de, str>, E> {
        let mut to = serde_json::Serializer::new(KeyText(Vec::new()));
        let written =
            write(Render { to: &mut to, place: RenderPlace { is_in_key: true, ..self.0 } });
        written.map_err(|_| {
            self.0.refuse::<E>(format!("a map key is more than {KEY_TEXT_BYTES_MAX} bytes of JSON"))
        })?;
        String::from_utf8(to.into_inner().0).map(Cow::Owned).map_err(E::custom)
    }

    fn compound<'de, E: de::Error>(
        self,
        write: impl FnOnce(Render<'_, &mut KeyWriter>) -> Result<(), E>,
    ) -> Result<Cow<'de, str>, E> {
        // Each level of keys within keys would double the backslashes of the text.
        let reason = "JSON cannot express a compound key within a map key";
        if self.0.is_in_key { Err(self.0.refuse(reason.to_owned())) } else { self.scalar(write) }
    }
}

impl<'de> DeserializeSeed<'de> for Key<'_> {
    type Value = Cow<'de, str>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Key<'_> {
    type Value = Cow<'de, str>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Self::Value, E> {
        self.scalar(|to| to.visit_bool(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Self::Value, E> {
        self.scalar(|to| to.visit_i64(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Self::Value, E> {
        self.scalar(|to| to.visit_u64(value))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Self::Value, E> {
        self.scalar(|to| to.visit_f64(value))
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        self.scalar(|to| to.visit_unit())
    }

    fn visit_str<E>(self, value: &str) -> Result<Self::Value, E> {
        Ok(value.to_owned().into())
    }

    fn visit_borrowed_str<E>(self, value: &'de str) -> Result<Self::Value, E> {
        Ok(typed_text::without_zone(self.0.packed, value).into())
    }

    fn visit_borrowed_bytes<E: de::Error>(self, value: &'de [u8]) -> Result<Self::Value, E> {
        str::from_utf8(value).map(Cow::from).or_else(|_| self.compound(|to| to.visit_bytes(value)))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        self.compound(|to| to.visit_newtype_struct(from))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, from: A) -> Result<Self::Value, A::Error> {
        self.compound(|to| to.visit_seq(from))
    }

    fn visit_map<A: MapAccess<'de>>(self, from: A) -> Result<Self::Value, A::Error> {
        self.compound(|to| to.visit_map(from))
    }
}

/// The JSON text of a key, up to [`KEY_TEXT_BYTES_MAX`].
struct KeyText(Vec<u8>);

impl io::Write for KeyText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() <= KEY_TEXT_BYTES_MAX {
            self.0.write(bytes)
        } else {
            Err(io::ErrorKind::OutOfMemory.into())
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a 128-bit hash, which stands in for a key so that the keys of a map need not be kept.
fn fingerprint(key: &str) -> [u64; 2] {
    [0_u8, 1].map(|half| {
        let mut hasher = DefaultHasher::new();
        (half, key).hash(&mut hasher);
        hasher.finish()
    })
}

fn text_or_binary<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    match str::from_utf8(bytes) {
        Ok(text) => to.serialize_str(text),
        Err(_) => Base64Object { bytes, extension: None }.serialize(to),
    }
}

/// Bytes as an object with the field `base64`.
#[derive(serde::Serialize)]
struct Base64Object<'a> {
    #[serde(rename = "base64", serialize_with = "in_base64")]
    bytes: &'a [u8],
    #[serde(rename = "ext", skip_serializing_if = "Option::is_none")]
    extension: Option<i8>,
}

fn in_base64<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&Base64Display::new(bytes, &STANDARD))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;

    fn render(bytes: &[u8]) -> Result<Value, NoJsonForm> {
        super::super::try_to_json(Format::MessagePack, bytes)
    }

    fn rendered(value: &impl Serialize) -> Result<Value, String> {
        render(&payload::encode(value).unwrap()).map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn numbers_that_json_lacks_are_refused_with_their_path() {
        let nested = BTreeMap::from([("a/b", [1.0, f64::NAN])]);
        assert_eq!(rendered(&nested).unwrap_err(), "JSON cannot express the number NaN at /a~1b/1");
        assert_eq!(rendered(&f32::INFINITY).unwrap_err(), "JSON cannot express the number inf");
        assert!(rendered(&Some(f64::NEG_INFINITY)).is_err());
        // {NaN: 1}
        assert!(render(&[0x81, 0xca, 0x7f, 0xc0, 0, 0, 1]).is_err());
    }

    #[test]
    fn float_becomes_the_double_of_the_same_value() {
        assert_eq!(rendered(&0.1_f32), Ok(json!(f64::from(0.1_f32))));
    }

    #[test]
    fn keys_that_collide_are_refused() {
        // {1: "a", "1": "b"}, {"a": 1, "a": 1} and {"a": 1, bin("a"): 2}
        let refusal = render(b"\x82\x01\xa1a\xa11\xa1b").unwrap_err();
        assert_eq!(refusal.to_string(), "two map keys are both \"1\" in JSON");
        assert!(render(b"\x82\xa1a\x01\xa1a\x01").is_err());
        assert!(render(b"\x82\xa1a\x01\xc4\x01a\x02").is_err());
    }

    /// Thirty maps, each the key of the next, would be a gigabyte of backslashes.
    #[test]
    fn compound_keys_do_not_nest() {
        let by_pair = BTreeMap::from([((1, "a"), BTreeMap::from([([2], 3)]))]);
        assert_eq!(rendered(&by_pair), Ok(json!({ "[1,\"a\"]": { "[2]": 3 } })));
        let by_map = BTreeMap::from([(BTreeMap::from([(1, 2)]), 3)]);
        assert_eq!(rendered(&by_map), Ok(json!({ "{\"1\":2}": 3 })));
        // The next map is the key itself, an element of the key, or a value in the key.
        for level in [&b"\x81"[..], b"\x81\x91", b"\x81\x81\x00"] {
            let bytes = [level.repeat(30), b"\xa1\"".to_vec(), vec![0; 30]].concat();
            assert!(render(&bytes).unwrap_err().to_string().contains("compound key"));
        }
    }

    #[test]
    fn only_a_string_key_may_be_huge() {
        let huge = "k".repeat(KEY_TEXT_BYTES_MAX);
        assert!(rendered(&BTreeMap::from([(&huge, 1)])).is_ok());
        let refusal = rendered(&[BTreeMap::from([([&huge], 1)])]).unwrap_err();
        assert_eq!(refusal, "a map key is more than 65536 bytes of JSON at /0");
    }

    #[test]
    fn extension_keeps_its_type_and_bytes() {
        let timestamp = json!({ "base64": "YWJjZA==", "ext": -1 });
        assert_eq!(render(b"\x92\xd6\xffabcd\x01"), Ok(json!([timestamp, 1])));
        assert_eq!(render(b"\xc7\x00\x05"), Ok(json!({ "base64": "", "ext": 5 })));
    }
}
