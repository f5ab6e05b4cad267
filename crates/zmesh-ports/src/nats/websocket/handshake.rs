//! The HTTP request that opens a WebSocket connection, and which web pages may send it.
//!
//! Browsers let any page open a WebSocket to any address, so only the port can keep pages out.
//!
//! Pure.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use httparse::{EMPTY_HEADER, Request, Status};
use zmesh_base::limit::{WEBSOCKET_HEADERS, WEBSOCKET_REQUEST_BYTES};

use crate::port::origins::{AllowedOrigins, is_safe_host};

/// RFC 6455 appends this to the client's key.
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct HandshakeRefusal {
    status: &'static str,
    pub(super) reason: String,
}

impl HandshakeRefusal {
    fn new(status: &'static str, reason: impl Into<String>) -> Self {
        Self { status, reason: reason.into() }
    }

    pub(super) fn response(&self) -> String {
        let Self { status, reason } = self;
        let length = reason.len() + 1;
        format!(
            "HTTP/1.1 {status}\r\nConnection: close\r\nSec-WebSocket-Version: 13\r\n\
             Content-Type: text/plain; charset=utf-8\r\nX-Content-Type-Options: nosniff\r\n\
             Content-Length: {length}\r\n\r\n{reason}\n"
        )
    }
}

/// Returns the response that accepts a request, or its refusal. `None` means that more must arrive.
pub(super) fn answer(
    received: &[u8],
    origins: &AllowedOrigins,
    needs_token: bool,
) -> Option<Result<String, HandshakeRefusal>> {
    let mut headers = [EMPTY_HEADER; WEBSOCKET_HEADERS];
    let mut request = Request::new(&mut headers);
    Some(match request.parse(received) {
        Ok(Status::Partial) if received.len() < WEBSOCKET_REQUEST_BYTES => return None,
        Ok(Status::Partial) | Err(httparse::Error::TooManyHeaders) => Err(HandshakeRefusal::new(
            "431 Request Header Fields Too Large",
            format!(
                "the request exceeds {WEBSOCKET_REQUEST_BYTES} bytes or {WEBSOCKET_HEADERS} headers"
            ),
        )),
        Ok(Status::Complete(size)) if size == received.len() => {
            accept(&request, origins, needs_token)
        }
        Ok(Status::Complete(_)) | Err(_) => Err(no_handshake()),
    })
}

fn accept(
    request: &Request<'_, '_>,
    origins: &AllowedOrigins,
    needs_token: bool,
) -> Result<String, HandshakeRefusal> {
    let values = |name: &'static str| {
        let named = request.headers.iter().filter(move |it| it.name.eq_ignore_ascii_case(name));
        named.map(|it| str::from_utf8(it.value).unwrap_or("?").trim())
    };
    let lists = |name, token: &str| {
        values(name).flat_map(|it| it.split(',')).any(|it| it.trim().eq_ignore_ascii_case(token))
    };
    let is_handshake = request.method == Some("GET")
        && lists("connection", "upgrade")
        && lists("upgrade", "websocket")
        && lists("sec-websocket-version", "13");
    let key =
        values("sec-websocket-key").next().filter(|_| is_handshake).ok_or_else(no_handshake)?;
    // Some libraries name the address that they dial, and a proxy may serve a page there. Without
    // tokens, a host name proves nothing, because a page can rebind its own to this machine.
    let own = values("host").next().filter(|host| needs_token || is_safe_host(host));
    let is_own = |origin: &str| origin.split_once("://").is_some_and(|it| Some(it.1) == own);
    if let Some(origin) = values("origin").find(|it| !origins.contains(it) && !is_own(it)) {
        let reason = format!(
            "pages from {origin:?} may not connect: add the origin to ports.nats_origins (--nats-origin)"
        );
        return Err(HandshakeRefusal::new("403 Forbidden", reason));
    }
    let proof =
        BASE64_STANDARD.encode(sha1_smol::Sha1::from([key, KEY_SUFFIX].concat()).digest().bytes());
    Ok(format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {proof}\r\n\r\n"
    ))
}

fn no_handshake() -> HandshakeRefusal {
    let reason = "this address serves NATS clients over WebSocket, version 13: connect with a ws:// or wss:// URL";
    HandshakeRefusal::new("400 Bad Request", reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(host: &str, origin: Option<&str>) -> String {
        let origin = origin.map(|it| format!("Origin: {it}\r\n")).unwrap_or_default();
        format!(
            "GET / HTTP/1.1\r\nHost: {host}\r\nconnection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\n\
             {origin}Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        )
    }

    /// The key and its proof are those of RFC 6455.
    #[test]
    fn only_a_whole_request_is_accepted() {
        let request = request("a", None);
        let answer = |text: &str| answer(text.as_bytes(), &AllowedOrigins::default(), false);
        assert!(answer(&request).unwrap().unwrap().contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
        assert!((0..request.len()).all(|end| answer(&request[..end]).is_none()));
        assert_eq!(answer("CONNECT {}\r\n"), Some(Err(no_handshake())));
        let endless = format!("GET / HTTP/1.1\r\nCookie: {}", "a".repeat(WEBSOCKET_REQUEST_BYTES));
        assert!(answer(&endless).unwrap().unwrap_err().status.starts_with("431"));
    }

    #[test]
    fn page_of_another_origin_needs_the_setting() {
        let origins = AllowedOrigins::new(&["https://app.example".to_owned()], false).unwrap();
        for (host, origin, without_tokens, with_tokens) in [
            ("127.0.0.1:4280", "https://app.example", true, true),
            ("127.0.0.1:4280", "http://127.0.0.1:4280", true, true),
            ("127.0.0.1:4280", "http://127.0.0.1:8000", false, false),
            ("localhost:4280", "null", false, false),
            ("rebound.example:4280", "http://rebound.example:4280", false, true),
        ] {
            let request = request(host, Some(origin));
            let accepts = |tokens| answer(request.as_bytes(), &origins, tokens).unwrap().is_ok();
            assert_eq!((accepts(false), accepts(true)), (without_tokens, with_tokens), "{origin}");
        }
    }
}
