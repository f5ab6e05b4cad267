//! Maps between the errors of calls and the error headers of the NATS services API.
//!
//! A NATS code `n` is the application code `0x8000 + n`. Other errors get the nearest HTTP status,
//! as is customary in NATS.
//!
//! Pure.

use zmesh_mesh::HandlerError;

use super::headers;
use crate::error::{Effect, ErrorCode};
use crate::port::problem::Problem;

const MESSAGE: &str = "Nats-Service-Error";
const CODE: &str = "Nats-Service-Error-Code";
/// The first code that belongs to applications.
const APPLICATION: u16 = 0x8000;

/// Returns the header block of an error reply.
pub(super) fn block(Problem { code, effect, message }: &Problem) -> Vec<u8> {
    let status = code.number().checked_sub(APPLICATION).unwrap_or_else(|| status(*code));
    let effect = match effect {
        Effect::None => "none",
        Effect::Unknown => "unknown",
    };
    headers::render([
        (MESSAGE, if message.is_empty() { code.name() } else { message.as_str() }),
        (CODE, status.to_string().as_str()),
        ("Zmesh-Error", code.name()),
        ("Zmesh-Effect", effect),
    ])
}

/// Returns the error that the header block of a reply reports, if any. It may have taken effect.
pub(super) fn check(block: &[u8]) -> Result<(), HandlerError> {
    let get = |wanted| headers::pairs(block).find(|it| it.0.eq_ignore_ascii_case(wanted));
    let message = get(MESSAGE).map(|it| it.1);
    let code = get(CODE).map(|it| it.1);
    if message.is_none() && code.is_none() {
        return headers::status(block).map_or(Ok(()), |status| Err(of_status(status)));
    }
    let code = code.and_then(|code| APPLICATION.checked_add(code.parse().ok()?));
    let code = code.map_or(ErrorCode::HandlerError, ErrorCode::from_number);
    Err(HandlerError::new(code, message.unwrap_or_default()))
}

/// Returns the error for a status. Even after "no responders", a client has had the request.
fn of_status(status: &[u8]) -> HandlerError {
    let status = String::from_utf8_lossy(status);
    let hint =
        if status == "503" { ": it was forwarded to a subject without responders" } else { "" };
    let message = format!("the request got the NATS status {status:.255}{hint}");
    HandlerError::new(ErrorCode::HandlerError, message)
}

fn status(code: ErrorCode) -> u16 {
    let known = [
        (ErrorCode::InvalidPayload, 400),
        (ErrorCode::InvalidSubject, 400),
        (ErrorCode::NotFound, 404),
        (ErrorCode::PayloadTooLarge, 413),
        (ErrorCode::Refused, 422),
        (ErrorCode::RequestTimeout, 504),
    ];
    let other = if code.is_retryable() { 503 } else { 500 };
    known.iter().find(|it| it.0 == code).map_or(other, |it| it.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_application_error_keeps_its_code_and_message() {
        let code = ErrorCode::Other(APPLICATION + 409);
        let block = block(&Problem::new(code, Effect::Unknown, "sold\r\nout"));
        assert!(headers::pairs(&block).any(|pair| pair == (CODE, "409")));
        let error = check(&block).unwrap_err();
        assert_eq!((error.code, error.message.as_str()), (code, "sold  out"));
        assert!(check(b"NATS/1.0\r\nTenant: a\r\n\r\n").is_ok());
    }

    #[test]
    fn a_status_is_never_a_successful_reply() {
        for status in ["503", "408 Request Timeout", "100 Idle Heartbeat"] {
            let error = check(format!("NATS/1.0 {status}\r\n\r\n").as_bytes()).unwrap_err();
            assert!(error.code.effect() == Effect::Unknown && error.message.contains(status));
        }
        assert!(check(b"").is_ok() && check(b"NATS/1.0 \r\n\r\n").is_ok());
    }
}
