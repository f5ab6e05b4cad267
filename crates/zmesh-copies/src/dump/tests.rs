//! Dumps round-trip, and invalid input is rejected.

use std::time::Duration;

use proptest::prelude::*;
use zmesh_protocol::headers::Headers;

use super::line::{Blob, Line, Pair};
use super::*;

mod typed;

fn header() -> Header {
    Header { version: VERSION, cluster: "zmesh".to_owned(), revision: 7 }
}

fn items() -> Vec<Item> {
    let options = TopicOptions { age: Some(Duration::from_secs(60)), ..TopicOptions::default() };
    vec![
        Item::Key { key: Bytes::from_static(b"a"), value: Bytes::from_static(b"text \"\n") },
        Item::Key { key: Bytes::from_static(b"\xff\0"), value: Bytes::new() },
        Item::Topic { name: "orders".to_owned(), options },
        Item::Record { key: None, value: Bytes::from_static(b"\x80") },
        Item::Record { key: Some(Bytes::from_static(b"k")), value: Bytes::from_static(b"v") },
    ]
}

fn written(items: &[Item]) -> Vec<u8> {
    let mut writer = Writer::new(Vec::new(), &header()).unwrap();
    items.iter().for_each(|item| writer.write(item).unwrap());
    writer.leave_out();
    writer.end().unwrap().0
}

fn read(bytes: &[u8]) -> Result<Vec<Item>, DumpError> {
    let mut reader = Reader::new(bytes)?;
    let mut items = Vec::new();
    while let Some(item) = reader.next()? {
        items.push(item);
    }
    Ok(items)
}

/// Only records have headers, and a dump without headers matches the format of earlier releases.
#[test]
fn headers_of_records_are_kept() {
    let headers = Headers::from_pairs([("tenant", "a")]).unwrap();
    let mut writer = Writer::new(Vec::new(), &header()).unwrap();
    items().iter().for_each(|item| writer.write(item).unwrap());
    writer.write_with(&items()[4], &headers).unwrap();
    let text = writer.end().unwrap().0;
    let line = r#"{"record":{"key":"k","value":"v","headers":{"tenant":"a"}}}"#;
    assert!(String::from_utf8_lossy(&text).contains(line));
    let mut reader = Reader::new(&text[..]).unwrap();
    let mut found = Vec::new();
    while reader.next().unwrap().is_some() {
        found.push(reader.headers().clone());
    }
    assert_eq!(found.pop(), Some(headers));
    assert!(found.iter().all(Headers::is_empty));
}

/// The format is a contract with other programs and with old dumps.
#[test]
fn dump_has_these_lines() {
    let text = String::from_utf8(written(&items())).unwrap();
    let lines: Vec<_> = text.lines().collect();
    assert_eq!(
        lines[..6],
        [
            r#"{"zmesh":{"version":1,"cluster":"zmesh","revision":7}}"#,
            r#"{"key":{"key":"a","value":"text \"\n"}}"#,
            r#"{"key":{"key":{"base64":"/wA="},"value":""}}"#,
            r#"{"topic":{"name":"orders","age_seconds":60,"record_bytes_max":1048576}}"#,
            r#"{"record":{"value":{"base64":"gA=="}}}"#,
            r#"{"record":{"key":"k","value":"v"}}"#,
        ]
    );
    let before = text.rfind(",\"crc32c\"").unwrap();
    let sum = crc32c::crc32c(&text.as_bytes()[..before]);
    let end = format!(
        r#"{{"end":{{"counts":{{"keys":2,"leased":1,"topics":1,"records":2}},"crc32c":"{sum:08x}"}}}}"#
    );
    assert_eq!(lines[6..], [end]);
}

/// Truncation at any point, or a change to any byte, is detected.
#[test]
fn every_cut_and_every_changed_byte_is_noticed() {
    let bytes = written(&items());
    assert_eq!(read(&bytes).unwrap(), items());
    for cut in 0..bytes.len() - 1 {
        assert!(read(&bytes[..cut]).is_err(), "truncated at {cut}");
    }
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(read(&changed).is_err(), "changed at {at}");
    }
    assert!(read(&[&bytes[..], b"x"].concat()).is_err(), "trailing data");
    let lines: Vec<&[u8]> = bytes.split_inclusive(|byte| *byte == b'\n').collect();
    let without: Vec<u8> = [&lines[..2], &lines[3..]].concat().concat();
    assert!(matches!(read(&without), Err(DumpError::Damaged { .. })), "a line is missing");
}

/// Editors, mail and other systems change line endings and add byte order marks, but leave the
/// content intact.
#[test]
fn dump_is_whole_whatever_its_lines_end_with() {
    let text = String::from_utf8(written(&items())).unwrap();
    for changed in [
        text.trim_end().to_owned(),
        format!("{text}\r\n\n"),
        text.replace('\n', "\r\n"),
        text.replace('\n', "\r\n").trim_end().to_owned(),
        format!("\u{feff}{text}"),
    ] {
        assert_eq!(read(changed.as_bytes()).unwrap(), items(), "{changed:?}");
    }
    assert!(matches!(read(&text.as_bytes()[..80]), Err(DumpError::Cut)));
}

/// A compressed dump is not reported as damaged, and the error names the command that unpacks it.
#[test]
fn packed_dump_is_not_called_damaged() {
    let utf16: Vec<u8> = "\u{feff}{".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (bytes, command) in
        [(&b"\x1f\x8b\x08\0"[..], "zcat"), (&utf16[..], "iconv -f UTF-16 -t UTF-8")]
    {
        let error = read(bytes).unwrap_err();
        let DumpError::Packed { unpack, .. } = error else { panic!("{error}") };
        assert_eq!(unpack, command);
    }
}

/// Control characters take six bytes each in JSON. A value full of them is written as base64 if its
/// line would exceed the limit of the earliest readers. Both forms can be read.
#[test]
fn line_has_room_for_any_value() {
    const FIRST_LINE_BYTES_MAX: usize = 16 << 20;
    let value = |byte: &[u8]| Bytes::from(byte.repeat(VALUE_BYTES_MAX / byte.len()));
    for byte in [&b"\0"[..], b"\"", b"x", b"\xff", "\u{1f980}".as_bytes()] {
        let items = [Item::Key { key: vec![1; KEY_BYTES_MAX].into(), value: value(byte) }];
        let text = written(&items);
        let longest = text.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::len).max();
        assert!(longest.unwrap() < FIRST_LINE_BYTES_MAX, "{byte:?}");
        assert!(read(&text).unwrap() == items, "{byte:?}");
    }
    let pair = |text: &str| Pair {
        writer: None,
        key: Blob::Text("k".into()),
        value: Blob::Text(text.into()),
        expires_at: None,
    };
    let mut writer = Writer::new(Vec::new(), &header()).unwrap();
    writer.tally.counts.keys += 1;
    writer.line(&Line::Key(pair(&"\0".repeat(VALUE_BYTES_MAX)))).unwrap();
    let (text, _) = writer.end().unwrap();
    assert!(read(&text).unwrap() == [Item::Key { key: "k".into(), value: value(b"\0") }]);
}

/// An item that no cluster accepts is reported with its line number, before anything is written.
#[test]
fn what_no_cluster_takes_is_refused_by_line() {
    let key = Bytes::from_static(b"k");
    let value = Bytes::from_static(b"v");
    let long = |bytes: usize| Bytes::from(vec![b'x'; bytes + 1]);
    for item in [
        Item::Key { key: Bytes::new(), value: value.clone() },
        Item::Key { key: long(KEY_BYTES_MAX), value },
        Item::Key { key, value: long(VALUE_BYTES_MAX) },
        Item::Topic { name: "no name".to_owned(), options: TopicOptions::default() },
    ] {
        let error = read(&written(&[item])).unwrap_err();
        assert!(matches!(error, DumpError::Line { line: 2, .. }), "{error}");
    }
}

/// A newer dump may contain data that this version would lose. An overlong line is not read into
/// memory.
#[test]
fn newer_and_endless_dumps_are_refused() {
    let newer = br#"{"zmesh":{"version":7,"cluster":"zmesh","revision":7}}"#;
    let newer = [&newer[..], b"\n"].concat();
    assert!(matches!(read(&newer), Err(DumpError::Newer { version: 7 })));
    let mut endless = io::BufReader::new(io::repeat(b'x'));
    let error = Reader::new(&mut endless).unwrap_err();
    assert!(matches!(error, DumpError::Line { line: 1, .. }), "{error}");
}

proptest! {
    /// Arbitrary bytes round-trip.
    #[test]
    fn any_items_come_back(
        pairs in prop::collection::vec((prop::collection::vec(any::<u8>(), 1..40), any::<Vec<u8>>()), 0..8),
    ) {
        let item = |(key, value): (Vec<u8>, Vec<u8>)| Item::Key { key: key.into(), value: value.into() };
        let items: Vec<_> = pairs.into_iter().map(item).collect();
        prop_assert_eq!(read(&written(&items)).unwrap(), items);
    }

    /// Reading arbitrary input never panics.
    #[test]
    fn any_text_is_read_without_panic(bytes in any::<Vec<u8>>()) {
        let _ = read(&bytes);
        let _ = read(&[&written(&items())[..60], &bytes[..]].concat());
    }
}
