//! Tests of two TLS sessions that are connected through their buffers.

use std::sync::Arc;

use bytes::BytesMut;
use rustls::crypto::ring::cipher_suite;
use rustls::crypto::{CipherSuiteCommon, CryptoProvider};
use rustls::{SupportedCipherSuite, Tls13CipherSuite};

use super::*;

/// A dialer and a listener. The end `misled`, if any, expects a key that its peer does not have.
fn sessions(misled: Option<usize>) -> [Session; 2] {
    let [dialer, listener, other] = [(); 3].map(|()| TlsKeys::generate().unwrap());
    let mut expected = [listener.key().to_vec(), dialer.key().to_vec()];
    if let Some(end) = misled {
        expected[end] = other.key().to_vec();
    }
    [
        dialer.accept(TlsEnd::Client, &expected[0]).unwrap(),
        listener.accept(TlsEnd::Server, &expected[1]).unwrap(),
    ]
}

/// Passes the output of `from` to `to`, `chunk` bytes at a time. Returns the plaintext.
fn deliver(from: &mut Session, to: &mut Session, chunk: usize) -> Result<BytesMut, Failure> {
    let mut received = BytesMut::new();
    for bytes in from.outgoing().split().chunks(chunk) {
        to.incoming().extend_from_slice(bytes);
        to.process(&[], &mut received)?;
    }
    Ok(received)
}

fn handshake([dialer, listener]: &mut [Session; 2], chunk: usize) -> Result<(), Failure> {
    dialer.process(&[], &mut BytesMut::new())?;
    deliver(dialer, listener, chunk)?;
    assert!(!listener.is_ready(), "the dialer has not proved its key");
    deliver(listener, dialer, chunk)?;
    deliver(dialer, listener, chunk).map(drop)
}

#[test]
fn data_arrives_however_the_stream_is_split() {
    for chunk in [1, 7, 20_000, usize::MAX] {
        let mut ends = sessions(None);
        handshake(&mut ends, chunk).unwrap();
        assert!(ends.iter().all(Session::is_ready));
        let data: Vec<u8> = (0..=255).cycle().take(40_000).collect();
        for _ in 0..2 {
            ends.reverse();
            let [from, to] = &mut ends;
            from.process(&data, &mut BytesMut::new()).unwrap();
            assert!(deliver(from, to, chunk).unwrap() == data, "chunks of {chunk}");
        }
    }
}

#[test]
fn either_end_refuses_a_key_that_was_not_offered() {
    for misled in [0, 1] {
        let mut ends = sessions(Some(misled));
        assert!(handshake(&mut ends, usize::MAX).is_err());
        assert!(!ends[misled].is_ready());
    }
}

#[test]
fn replayed_record_is_refused() {
    let mut ends = sessions(None);
    handshake(&mut ends, usize::MAX).unwrap();
    let [dialer, listener] = &mut ends;
    dialer.process(b"pay", &mut BytesMut::new()).unwrap();
    let record = dialer.outgoing().clone();
    assert_eq!(deliver(dialer, listener, usize::MAX).unwrap(), b"pay"[..]);
    *dialer.outgoing() = record;
    assert!(deliver(dialer, listener, usize::MAX).is_err());
}

/// Completes the handshake of a dialer that has only `suite` with an ordinary listener.
fn connect_with(suite: SupportedCipherSuite) -> [Session; 2] {
    let provider =
        Arc::new(CryptoProvider { cipher_suites: vec![suite], ..(**offer::PROVIDER).clone() });
    let [dialer, listener] = [(); 2].map(|()| TlsKeys::generate().unwrap());
    let dialer_key = dialer.key().to_vec();
    let mut ends = [
        dialer.accept_with(provider, TlsEnd::Client, listener.key()).unwrap(),
        listener.accept(TlsEnd::Server, &dialer_key).unwrap(),
    ];
    handshake(&mut ends, usize::MAX).unwrap();
    ends
}

/// A busy link reaches the real limit of AES-GCM, 2^24 records, within minutes. The dialer has the
/// only cipher of a processor without AES instructions.
#[test]
fn traffic_keys_are_updated_when_they_reach_their_limit() {
    let chacha = cipher_suite::TLS13_CHACHA20_POLY1305_SHA256.tls13().unwrap();
    let common = CipherSuiteCommon { confidentiality_limit: 5, ..chacha.common };
    let suite = Box::leak(Box::new(Tls13CipherSuite { common, ..*chacha }));
    let [mut dialer, mut listener] = connect_with(SupportedCipherSuite::Tls13(suite));
    let mut sizes = std::collections::BTreeSet::new();
    for number in 0..100_u8 {
        dialer.process(&[number], &mut BytesMut::new()).unwrap();
        sizes.insert(dialer.outgoing().len());
        assert_eq!(deliver(&mut dialer, &mut listener, usize::MAX).unwrap(), [number][..]);
        listener.process(&[number], &mut BytesMut::new()).unwrap();
        assert_eq!(deliver(&mut listener, &mut dialer, usize::MAX).unwrap(), [number][..]);
    }
    assert_eq!(sizes.len(), 2, "some records are preceded by a key update");
}
