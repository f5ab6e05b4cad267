//! Shell: the errors on which handlers may use `?`: those of the standard library and of tokio.

use super::error::{HandlerError, RequestError, TickError};

/// Lets handlers use `?` on these errors. A type that is an error itself, as [`HandlerError`] is, cannot be made
/// of all others at once.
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
    RequestError,
    TickError,
];
