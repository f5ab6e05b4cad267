//! The plain TCP protocols, checked against `docs/reference/tcp.md`.

use bytes::{Bytes, BytesMut};
use zmesh::log::Record;
use zmesh_ports::tcp::{Decode, Decoded, kv, log};

const DOCUMENT: &str = include_str!("../../../docs/reference/tcp.md");
/// Number of test vectors in the document, all of which are checked below.
const VECTORS: usize = 18;

fn vector(name: &str) -> Bytes {
    super::vector_of(DOCUMENT, name)
}

fn decoded<D: Decode>(name: &str) -> D::Request {
    let mut input = BytesMut::from(&vector(name)[..]);
    match D::default().decode(&mut input) {
        Ok(Decoded::Request(request)) if input.is_empty() => request,
        Ok(_) => panic!("{name} is not one request"),
        Err(error) => panic!("{name}: {error}"),
    }
}

#[test]
fn every_vector_is_checked() {
    assert_eq!(DOCUMENT.matches("\n```hex ").count(), VECTORS);
}

#[test]
fn commands_of_both_lengths_match_the_document() {
    let key = Bytes::from_static(b"colour");
    for (name, request) in [
        ("kv-get", kv::Request::Get { key: key.clone() }),
        ("kv-set", kv::Request::Set { key: key.clone(), value: Bytes::from_static(b"green") }),
        ("kv-clear", kv::Request::Clear { key }),
        ("kv-ping", kv::Request::Ping { text: Bytes::new() }),
    ] {
        assert_eq!(decoded::<kv::Decoder>(name), request, "{name}");
        assert_eq!(decoded::<kv::Decoder>(&format!("{name}-short")), request, "{name}-short");
    }
    for (name, replies, answer) in [
        ("kv-done-blog", kv::Replies::Blog, Ok(&b"green"[..])),
        ("kv-done-code", kv::Replies::Code, Ok(b"green")),
        ("kv-failed-blog", kv::Replies::Blog, Err(&b"Key not found"[..])),
        ("kv-failed-code", kv::Replies::Code, Err(b"Key not found")),
    ] {
        let mut out = BytesMut::new();
        replies.put(&mut out, answer);
        assert_eq!(out, vector(name), "{name}");
    }
}

#[test]
fn packets_match_the_document() {
    let record = Record::with_key("k", "v");
    for (name, request) in [
        ("log-append", log::Request::Append(record.clone())),
        ("log-append-without-key", log::Request::Append(Record::new("v"))),
        ("log-read", log::Request::Read { offset: 7 }),
    ] {
        assert_eq!(decoded::<log::Decoder>(name), request, "{name}");
    }
    let leader = "10.0.0.2:9000".to_owned();
    for (name, answer) in [
        ("log-appended", log::Answer::Appended { offset: 7 }),
        ("log-found", log::Answer::Found(record)),
        ("log-not-leader", log::Answer::Error { code: log::Code::NotLeader, message: leader }),
    ] {
        let mut out = BytesMut::new();
        answer.put(&mut out);
        assert_eq!(out, vector(name), "{name}");
    }
}
