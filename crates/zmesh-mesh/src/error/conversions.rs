//! Shell: Conversions that let handlers use `?` on errors of the standard library and tokio.

use zmesh_protocol::payload::PayloadError;

use super::{HandlerError, RequestError, TickError};

/// Implements `From` for each listed error. A blanket conversion is impossible, because
/// [`HandlerError`] is an error type itself.
macro_rules! failures {
    ($($error:ty),+ $(,)?) => {
        $(impl From<$error> for HandlerError {
            fn from(error: $error) -> Self {
                Self::caused(&error)
            }
        })+
    };
}

failures![
    std::array::TryFromSliceError,
    std::char::ParseCharError,
    std::env::VarError,
    std::fmt::Error,
    std::io::Error,
    std::net::AddrParseError,
    std::num::ParseFloatError,
    std::num::ParseIntError,
    std::num::TryFromIntError,
    std::str::ParseBoolError,
    std::str::Utf8Error,
    std::string::FromUtf8Error,
    std::sync::mpsc::RecvError,
    std::time::SystemTimeError,
    serde_json::Error,
    tokio::sync::oneshot::error::RecvError,
    tokio::task::JoinError,
    tokio::time::error::Elapsed,
    uuid::Error,
    PayloadError,
    RequestError,
    TickError,
];
