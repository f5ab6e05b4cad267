//! Why a server did not start, or stopped by itself.

use std::error::Error as StdError;
use std::path::Path;
use std::{fmt, io};

use zmesh_node::join::ApplyError;
use zmesh_server::host::GroupsDisagree;
use zmesh_transport::__private::bind_error_kind;

use crate::config::ConfigError;
use crate::host::HostError;
use crate::keys::KeyFileError;
use crate::replica::{StopCause, Stopped};
use crate::{ErrorCode, StartError};

/// Why a [`Server`](super::Server) did not start, or stopped by itself.
///
/// The message and the [hint](Self::hint) are those of `zmesh serve`, so they may name a setting by
/// its flag.
#[derive(Debug)]
pub struct Error {
    kind: ErrorKind,
    code: Option<ErrorCode>,
    hint: Option<String>,
    is_transient: bool,
    inner: Box<dyn StdError + Send + Sync>,
}

/// What has failed.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The node or one of its ports cannot listen on its address.
    Bind,
    /// Files in the data directory are damaged or missing. They were not changed.
    Corrupt,
    /// A key, an allow-list, a token, the cluster secret or the node's record of its cluster is
    /// invalid, or its file is unusable.
    Credentials,
    /// The disk has failed. Acknowledged writes are on the disks of a quorum.
    Disk,
    /// The new cluster did not accept its first identities or its first token. Starting again
    /// resumes its creation.
    Founding,
    /// The cluster has refused the join token.
    Refused,
    /// The settings are invalid, or contradict the data directory or the cluster.
    Settings,
    /// A part of the server did not start for another reason, such as a limit on threads.
    Start,
    /// No route leads to the cluster, or a new cluster did not elect its leaders in time.
    Unreachable,
}

impl Error {
    /// Returns what has failed.
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the error code, if a replica has stopped or the cluster has refused the node.
    pub const fn code(&self) -> Option<ErrorCode> {
        self.code
    }

    /// Returns what an operator can do about the error, if that is known.
    pub fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// Returns whether the same settings may work later, because an address is not configured or
    /// resolvable yet, its port is still in use, or the cluster is unreachable.
    pub const fn is_transient(&self) -> bool {
        self.is_transient
    }

    /// Returns the underlying error if it is an `E`, such as a [`ConfigError`], a [`StartError`] or
    /// a [`HostError`].
    pub fn downcast_ref<E: StdError + 'static>(&self) -> Option<&E> {
        self.inner.downcast_ref()
    }

    pub(super) fn new(kind: ErrorKind, inner: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        let is_transient = kind == ErrorKind::Unreachable;
        Self { kind, code: None, hint: None, is_transient, inner: inner.into() }
    }

    /// The error for an address that could not be bound, because of `cause`.
    pub(super) fn bind(inner: impl StdError + Send + Sync + 'static, cause: io::ErrorKind) -> Self {
        let lasts = matches!(cause, io::ErrorKind::InvalidInput | io::ErrorKind::PermissionDenied);
        Self { is_transient: !lasts, ..Self::new(ErrorKind::Bind, inner) }
    }

    pub(super) fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    fn with_code(self, code: ErrorCode) -> Self {
        Self { code: Some(code), ..self }
    }

    /// The error for a replica in `dir` that has stopped by itself.
    pub(super) fn stopped(Stopped { cause, reason }: Stopped, dir: &Path) -> Self {
        let error = Self::new(kind_of(cause), reason);
        let dir = dir.display();
        match cause {
            StopCause::Asked | StopCause::Failed => error
                .with_code(ErrorCode::IoError)
                .with_hint(format!("check the disk of {dir}, then restart the node")),
            StopCause::Configuration => {
                error.with_hint(format!("check --id, --members and --data-dir ({dir})"))
            }
            StopCause::Corrupt => error
                .with_code(ErrorCode::Corrupt)
                .with_hint(format!("list the damage and the repair options: zmesh repair {dir}")),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.inner.source()
    }
}

impl From<ApplyError> for Error {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Refused(_) => Self::new(ErrorKind::Refused, error)
                .with_code(ErrorCode::Refused)
                .with_hint("on a member, see `zmesh token list` and `zmesh access list`"),
            ApplyError::Unanswered(_) => Self::new(ErrorKind::Unreachable, error)
                .with_hint("check that the members are up, and try again with the same key"),
        }
    }
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        Self::new(ErrorKind::Settings, error)
    }
}

impl From<GroupsDisagree> for Error {
    fn from(error: GroupsDisagree) -> Self {
        let hint = format!("use --log-groups {} with a new --data-dir", error.theirs);
        Self::new(ErrorKind::Settings, error).with_hint(hint)
    }
}

impl From<HostError> for Error {
    fn from(error: HostError) -> Self {
        let hint = if let HostError::GroupsDiffer { found, .. } = &error {
            Some(format!("use --log-groups {found}, or another --data-dir"))
        } else if let HostError::Io { .. } = &error {
            let hint = "the node needs write access to its --data-dir: check the owner and \
                        permissions";
            Some(hint.to_owned())
        } else {
            None
        };
        Self { hint, ..Self::new(kind_of(error.cause()), error) }
    }
}

impl From<KeyFileError> for Error {
    fn from(error: KeyFileError) -> Self {
        Self::new(ErrorKind::Credentials, error)
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        let cause =
            if let StartError::Bind(error) = &error { bind_error_kind(error) } else { None };
        let Some(cause) = cause else { return Self::new(ErrorKind::Settings, error) };
        let hint = if cause == io::ErrorKind::AddrInUse {
            "stop the process that listens there, or choose another address with --bind"
        } else if cause == io::ErrorKind::PermissionDenied {
            "ports below 1024 need privileges: choose another with --bind"
        } else {
            "listen on an address of this machine: choose one with --bind"
        };
        Self::bind(error, cause).with_hint(hint)
    }
}

const fn kind_of(cause: StopCause) -> ErrorKind {
    match cause {
        StopCause::Asked | StopCause::Failed => ErrorKind::Disk,
        StopCause::Configuration => ErrorKind::Settings,
        StopCause::Corrupt => ErrorKind::Corrupt,
    }
}
