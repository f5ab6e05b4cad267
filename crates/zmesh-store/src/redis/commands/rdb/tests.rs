//! Tests of the payload format. payloads.txt holds the replies to `DUMP` of several servers.

use std::cell::Cell;

use proptest::prelude::*;

use super::super::stream_id::Id;
use super::*;

const ELEMENTS: [&str; 5] = ["7", "-100", "5000", "-70000", "3000000000"];
const BUDGET: usize = 1 << 20;

/// Each payload, after the name of its content and its origin.
fn payloads() -> impl Iterator<Item = (&'static str, &'static str, Vec<u8>)> {
    include_str!("payloads.txt").lines().map(|line| {
        let [name, origin, hex] = line.split(" | ").collect::<Vec<_>>().try_into().unwrap();
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (name, origin, (0..hex.len()).step_by(2).map(byte).collect())
    })
}

fn decode(payload: impl Into<Bytes>) -> Answer<RdbValue> {
    let spent = Cell::new(0_usize);
    RdbValue::decode(&payload.into(), &|work| {
        spent.set(spent.get().saturating_add(work));
        spent.get() <= BUDGET
    })
}

fn sorted(mut all: Vec<Bytes>) -> Vec<Bytes> {
    all.sort();
    all
}

#[test]
fn every_encoding_yields_its_content() {
    let long = Bytes::from("ab".repeat(40));
    let integers = ELEMENTS.map(Bytes::from).to_vec();
    let elements = [&integers[..], std::slice::from_ref(&long)].concat();
    for (name, origin, payload) in payloads() {
        match (name, decode(payload)) {
            ("string", Ok(RdbValue::String(value))) => assert_eq!(value, long),
            ("list", Ok(RdbValue::List(all))) => assert_eq!(all, elements, "{origin}"),
            ("set", Ok(RdbValue::Set(all))) => assert_eq!(sorted(all), sorted(elements.clone())),
            ("integers", Ok(RdbValue::Set(all))) => {
                assert_eq!(sorted(all), sorted(integers.clone()))
            }
            ("hash", Ok(RdbValue::Hash(mut all))) => {
                all.sort();
                assert_eq!(all, [("a".into(), "1".into()), ("b".into(), "x".into())], "{origin}");
            }
            ("sorted", Ok(RdbValue::SortedSet(mut all))) => {
                all.sort_by_key(|(member, _)| member.clone());
                assert_eq!(all, [("a".into(), 1.0), ("b".into(), 2.5)], "{origin}");
            }
            ("stream" | "released", Ok(RdbValue::Stream(stream))) => {
                let first = Id { time: 5, sequence: 1 };
                let group = &stream.groups[0];
                assert_eq!(stream.entries[0], (first, vec!["f".into(), "a".into()]), "{origin}");
                assert_eq!(stream.entries[1].1, ["g", "c"], "{origin}");
                assert_eq!((group.last, group.pending[0].id), (first, first), "{origin}");
                assert_eq!(group.pending[0].consumer, if name == "stream" { "ada" } else { "" });
            }
            ("expiring", Err(error)) => assert_eq!(error, FIELD_EXPIRY, "{origin}"),
            (_, other) => panic!("{name} of {origin}: {other:?}"),
        }
    }
}

#[test]
fn encoded_value_decodes_to_itself() {
    for value in payloads().filter_map(|(_, _, payload)| decode(payload).ok()) {
        assert_eq!(decode(value.encode()), Ok(value));
    }
}

#[test]
fn wrong_checksum_is_refused() {
    for (_, _, mut payload) in payloads() {
        payload[1] ^= 1;
        assert_eq!(decode(payload), Err(DAMAGED));
    }
}

/// Each of these would abort the process if its length were allocated.
#[test]
fn declared_lengths_are_not_allocated() {
    let huge = [0x81, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff];
    for start in [&[STRING][..], &[STRING, 0xc3, 1], &[LIST], &[HASH], &[STREAM_3]] {
        assert_eq!(decode(sealed([start, &huge, &[0, 9, 0]].concat())), Err(BAD));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(64, 2_048)))]

    /// A panic would crash every replica.
    #[test]
    fn damaged_payload_is_refused_or_yields_a_valid_value(seed: u64) {
        let mut rng = fastrand::Rng::with_seed(seed);
        for (_, _, mut payload) in payloads() {
            payload.truncate(payload.len() - 8);
            for _ in 0..rng.usize(1..4) {
                let at = rng.usize(..payload.len());
                payload[at] = [0, 0x7f, 0x81, 0xff].get(rng.usize(..8)).copied().unwrap_or_else(|| rng.u8(..));
            }
            if let Ok(value) = decode(sealed(payload)) {
                prop_assert_eq!(decode(value.encode()), Ok(value));
            }
        }
    }
}
