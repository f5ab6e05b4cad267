//! Preconditions and other guards: each is honored or rejected, and never ignored.

use super::*;

const KEY: &str = "/v1/keys/k";

/// Sets the key and returns its ETag.
async fn reset(served: &Served) -> String {
    request(served, "PUT", KEY, &[], b"kept").await.header("etag").unwrap().to_owned()
}

/// Replaces the placeholders for the current tag, its revision, and that revision elsewhere.
fn filled(text: &str, tag: &str) -> String {
    let revision = tag.trim_matches('"').split('@').next().unwrap();
    let foreign = format!("\"{revision}@{}\"", uuid::Uuid::from_u128(1));
    text.replace("TAG", tag).replace("BARE", revision).replace("FOREIGN", &foreign)
}

#[tokio::test]
async fn preconditions_follow_rfc_9110() {
    let served = serve(None).await;
    for (name, text, read, write) in [
        ("If-Match", "TAG", 200, 200),
        ("If-Match", "\"BARE\"", 200, 200),
        ("If-Match", "BARE", 200, 200),
        ("If-Match", "\"99999\", \"x,y\", TAG, \"1\"", 200, 200),
        ("If-Match", "FOREIGN, TAG", 200, 200),
        ("If-Match", "\"99999\", \"1\"", 412, 412),
        ("If-Match", "W/TAG", 412, 412),
        ("If-Match", "FOREIGN", 412, 412),
        ("If-Match", "", 400, 400),
        ("If-Match", "\u{201c}BARE\u{201d}", 400, 400),
        ("If-Match", "*, TAG", 400, 400),
        ("If-None-Match", "*", 304, 412),
        ("If-None-Match", "\"1\", W/TAG", 304, 412),
        ("If-None-Match", "\"BARE\"", 304, 412),
        ("If-None-Match", "\"1\", FOREIGN", 200, 200),
        ("If-None-Match", "\"*\"", 200, 400),
        ("If-None-Match", "\u{a0}*", 400, 400),
    ] {
        for (method, status) in [("GET", read), ("PUT", write), ("DELETE", write)] {
            let tag = reset(&served).await;
            let answer = request(&served, method, KEY, &[(name, &filled(text, &tag))], b"").await;
            assert_eq!(answer.status, status, "{method} {name}: {text}: {answer:?}");
            let is_kept = get(&served, KEY).await.header("etag") == Some(&tag);
            assert_eq!(is_kept, method == "GET" || status != 200, "{method} {name}: {text}");
        }
    }
    for (second, status) in [("If-None-Match", 412), ("If-Match", 400)] {
        let tag = reset(&served).await;
        let answer = request(&served, "PUT", KEY, &[("If-Match", &tag), (second, "*")], b"").await;
        assert_eq!(answer.status, status, "{second}: {answer:?}");
    }
}

/// A list of tags can take several attempts, and a retry must repeat each of them.
#[tokio::test]
async fn write_with_a_list_of_tags_is_applied_once() {
    let served = serve(None).await;
    let tags = format!("{}, \"99999\"", reset(&served).await);
    let headers = [("If-Match", &*tags), ("Idempotency-Key", "once")];
    let first = request(&served, "PUT", KEY, &headers, b"new").await;
    let second = request(&served, "PUT", KEY, &headers, b"new").await;
    assert_eq!((first.status, first.json()), (200, second.json()));
}

#[tokio::test]
async fn every_write_rejects_the_guards_that_it_does_not_support() {
    let served = serve(None).await;
    let document = get(&served, "/openapi.json").await.json();
    let guards = [
        ("If-Match", "*", "IfMatch", 400),
        ("If-None-Match", "*", "IfNoneMatch", 400),
        ("Idempotency-Key", "1", "IdempotencyKey", 400),
        ("If-Unmodified-Since", "Sat, 01 Jan 2000 00:00:00 GMT", "-", 400),
        ("If_Match", "*", "-", 400),
        ("X-Idempotency-Key", "1", "-", 400),
        ("X-HTTP-Method-Override", "DELETE", "-", 400),
        ("Content-Range", "bytes 7-9/10", "-", 400),
        ("Zmesh-Ttl-Ms", "5", "-", 400),
        ("Content-Encoding", "identity, gzip", "-", 415),
    ];
    for (path, methods) in document["paths"].as_object().unwrap() {
        let path = path.replace(['{', '}'], "");
        for method in ["PUT", "POST", "DELETE"] {
            let Some(operation) = methods.get(method.to_lowercase()) else { continue };
            for (name, value, parameter, status) in guards {
                if operation["parameters"].to_string().contains(&format!("/{parameter}\"")) {
                    continue;
                }
                let answer = request(&served, method, &path, &[(name, value)], b"").await;
                let message = answer.json()["message"].to_string();
                assert_eq!(answer.status, status, "{method} {path} {name}: {message}");
                assert!(message.contains(&name.to_lowercase()), "{method} {path}: {message}");
            }
            let answer = request(&served, method, &format!("{path}?fence=1"), &[], b"").await;
            assert!(answer.json()["message"].to_string().contains("fence"), "{method} {path}");
        }
    }
}

#[tokio::test]
async fn guards_in_unusual_places_are_rejected() {
    let served = serve(None).await;
    let stream = ("Accept", "text/event-stream");
    for (method, path, headers, body) in [
        ("GET", "/v1/keys", &[("If-Match", "\"1\"")][..], ""),
        ("GET", "/v1/keys", &[("If-None-Match", "*")], ""),
        ("GET", KEY, &[stream, ("If-Match", "*")], ""),
        ("GET", KEY, &[stream, ("Last-Event-ID", "\u{a0}1")], ""),
        ("PUT", KEY, &[("Content-Type", "text/plain"), ("Content-Type", "application/json")], ""),
        ("PUT", "/v1/topics/t/groups/g", &[], "from=end"),
    ] {
        let answer = request(&served, method, path, headers, body.as_bytes()).await;
        assert_eq!(answer.status, 400, "{method} {path} {headers:?}: {answer:?}");
    }
    let harmless = [("If-None-Match", "\"x\""), ("If-Modified-Since", "0"), ("Range", "bytes=1-")];
    assert_eq!(request(&served, "GET", "/page.js?v=2", &harmless, b"").await.status, 200);

    for (coding, trailer, status) in
        [("chunked", "", 200), ("gzip, chunked", "", 501), ("chunked", "If-Match: \"1\"\r\n", 400)]
    {
        let text = format!(
            "PUT {KEY} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: {coding}\r\n\r\n\
             1\r\nx\r\n0\r\n{trailer}\r\n"
        );
        let address = served.address;
        let line = tokio::task::spawn_blocking(move || {
            BufReader::new(open(address, &text, b"")).lines().next().unwrap().unwrap()
        });
        let line = line.await.unwrap();
        assert!(line.contains(&format!(" {status} ")), "{coding} {trailer}: {line}");
    }
}
