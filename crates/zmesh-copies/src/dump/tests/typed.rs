//! Collections and expiry times, as the lines of version 2 and as the rows of version 1.

use super::super::elements::line_of;
use super::super::piece::Piece;
use super::super::rows::WholeKeys;
use super::*;
use crate::kv::Kind;
use crate::kv::layout::{self, element_row, header_row, member_part, trim_row};

/// One line of each kind.
const LINES: &str = r#"{"key":{"key":"token","value":"t","expires_at":1767225600000}}
{"collection":{"key":"user","type":"hash","expires_at":1767225600001}}
{"field":{"name":"name","value":{"base64":"/w=="}}}
{"collection":{"key":"jobs","type":"list"}}
{"item":{"value":"b"}}
{"item":{"value":"a"}}
{"collection":{"key":"admins","type":"set"}}
{"member":{"name":"ann"}}
{"collection":{"key":"board","type":"zset"}}
{"member":{"name":"ann","score":"-inf"}}
{"collection":{"key":"events","type":"stream"}}
{"consumer":{"group":"g","name":"c","seen_at":5,"active_at":4}}
{"group":{"name":"g","last_delivered":"1-2"}}
{"pending":{"group":"g","id":"1-2","consumer":"c","delivered_at":4,"deliveries":1}}
{"entry":{"id":"1-2","fields":["f","v"]}}
{"ids":{"last":"18446744073709551615-3","max_deleted":"1-1","added":3}}"#;

fn dump(version: u32, lines: &str) -> Vec<u8> {
    let mut writer = Writer::new(Vec::new(), &Header { version, ..header() }).unwrap();
    for line in lines.lines().map(|line| serde_json::from_str(line).unwrap()) {
        writer.tally.counts.keys += u64::from(matches!(line, Line::Collection(_) | Line::Key(_)));
        writer.line(&line).unwrap();
    }
    writer.end().unwrap().0
}

fn pieces(dump: &[u8]) -> Vec<Piece> {
    let mut keys = WholeKeys::new(Reader::new(dump).unwrap());
    std::iter::from_fn(|| keys.next().unwrap()).collect()
}

/// The element lines that a dump of these pieces would have, with the length of each collection.
fn element_lines(pieces: &[Piece]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut elements = Vec::new();
    for piece in pieces {
        if let Piece::Element(element) = piece {
            elements.push(element);
        } else if let Piece::Collection { shape, .. } = piece {
            let kind = shape.kind;
            let length = shape.length.try_into().unwrap();
            let head = shape.head;
            let header = layout::Header { kind, length, head, ..Default::default() };
            let found = elements.drain(..).filter_map(|element| line_of(&header, element).unwrap());
            lines.extend(found.map(|line| serde_json::to_string(&line).unwrap()));
        }
    }
    lines
}

#[test]
fn every_kind_of_element_is_stored_and_written_again_unchanged() {
    let is_element = |line: &&str| !line.starts_with(r#"{"key"#) && !line.starts_with(r#"{"coll"#);
    let expected: Vec<_> = LINES.lines().filter(is_element).collect();
    assert_eq!(element_lines(&pieces(&dump(2, LINES))), expected);
}

/// Programs written for earlier releases know only `Item`.
#[test]
fn copying_all_items_keeps_types_and_expiry() {
    let original = dump(2, LINES);
    let copy = written(&read(&original).unwrap());
    let counts = |dump: &[u8]| Reader::new(dump).unwrap().check(&mut |_| {}).unwrap().keys;
    assert_eq!((counts(&original), counts(&copy)), (6, 6));
    let before = pieces(&original);
    let after = pieces(&copy);
    let expiry = Piece::Expiry { key: "token".into(), expires_at: 1_767_225_600_000 };
    assert!(after.contains(&expiry) && after.len() == before.len() + 1);
    assert!(before[1..].iter().all(|piece| after.contains(piece)), "{after:?}");
}

#[test]
fn rows_that_a_merge_corrupted_become_a_consistent_collection() {
    let row = |key, value: &[u8]| Item::Key { key, value: value.to_vec().into() };
    let member = |id, name: &[u8], score: f64| {
        row(element_row(id, &member_part(name)), &(score.to_bits() | 1 << 63).to_be_bytes())
    };
    let header = layout::Header { kind: Kind::SortedSet, id: 7, length: 9, ..Default::default() };
    let dump = written(&[
        member(7, b"ann", 10.0),
        member(7, b"trimmed", 1.0),
        row(element_row(7, b"s-stale-index"), b""),
        member(8, b"garbage", 10.0),
        row(header_row(b"board"), &header.encode()),
        row(trim_row(7, b"s"), b"s\xc0"),
    ]);
    let found = pieces(&dump);
    assert_eq!(element_lines(&found), [r#"{"member":{"name":"ann","score":10.0}}"#]);
    assert!(matches!(&found[..], [_, _, Piece::Collection { shape, .. }] if shape.length == 1));
}

#[test]
fn inconsistent_collection_is_refused_by_line() {
    let set = r#"{"collection":{"key":"k","type":"set"}}"#;
    let member = r#"{"member":{"name":"m"}}"#;
    for (version, lines) in [
        (1, &[set][..]),
        (2, &[member]),
        (2, &[set, member, member]),
        (2, &[set, r#"{"member":{"name":"m","score":1}}"#]),
        (2, &[r#"{"collection":{"key":"k","type":"string"}}"#]),
        (2, &[r#"{"collection":{"key":{"base64":"/3JlZGlzL3g="},"type":"set"}}"#]),
    ] {
        let error = read(&dump(version, &lines.join("\n"))).unwrap_err();
        let last = lines.len() as u64 + 1;
        assert!(matches!(error, DumpError::Line { line, .. } if line == last), "{error}");
    }
}

proptest! {
    #[test]
    fn every_score_is_exact(bits in any::<u64>()) {
        let score = f64::from_bits(bits) + 0.0;
        prop_assume!(!score.is_nan());
        let line = Line::Member { name: Blob::of(b"m"), score: Some(score.into()) };
        let line = serde_json::to_string(&line).unwrap();
        let lines = format!("{}\n{line}", r#"{"collection":{"key":"k","type":"zset"}}"#);
        prop_assert_eq!(element_lines(&pieces(&dump(2, &lines))), [line]);
    }
}
