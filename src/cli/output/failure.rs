//! Command failures: a message, a suggested next step and an exit code.
//!
//! Exit codes are a stable interface for scripts: 0 success, 1 refused or not found, 2 invalid
//! usage or configuration, 3 unreachable or timed out, 4 outcome unknown, 5 data corrupt.

use std::error::Error;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use anstyle::{AnsiColor, Style};
use serde_json::json;
use zmesh::config::ConfigError;
use zmesh::keys::KeyFileError;
use zmesh::serve::{self, ErrorKind};
use zmesh::{Effect, ErrorCode};

use super::terminal::{self, escaped};

/// Whether a step of this process's command has changed something, or may have.
static HAS_CHANGED: AtomicBool = AtomicBool::new(false);

/// Records that a step has changed something, or may have. Whatever fails later, the command then
/// does not exit with 3: see [`Failure::concluded`].
pub(crate) fn note_change() {
    HAS_CHANGED.store(true, Ordering::Relaxed);
}

/// The error of a failed command.
#[derive(Debug)]
pub(crate) struct Failure {
    exit: Exit,
    /// The exit code of a child program, which overrides `exit`.
    status: Option<u8>,
    code: Option<ErrorCode>,
    message: String,
    next: Option<String>,
}

/// The exit codes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Exit {
    /// The command succeeded.
    Done = 0,
    /// The request was refused, or its target was not found.
    Refused = 1,
    /// The command line or the configuration is invalid.
    Usage = 2,
    /// No node responded in time. Nothing was changed.
    Unreachable = 3,
    /// The change may have taken effect, or may still take effect.
    Unknown = 4,
    /// Data on disk is corrupt.
    Corrupt = 5,
}

impl Exit {
    /// Maps an error code to an exit code.
    ///
    /// `effect` is normally [`ErrorCode::effect`]. Read-only operations pass [`Effect::None`],
    /// because a read that timed out changed nothing.
    pub(crate) fn of(code: ErrorCode, effect: Effect) -> Self {
        // An invalid subject is a usage error, whichever node rejects it.
        const CONFIGURATION: [ErrorCode; 4] = [
            ErrorCode::AlreadyBound,
            ErrorCode::BindFailed,
            ErrorCode::InvalidAddress,
            ErrorCode::InvalidSubject,
        ];
        // These codes are retryable, but they mean "not found" rather than "unreachable".
        const NOT_FOUND: [ErrorCode; 2] = [ErrorCode::NodeNotFound, ErrorCode::NoNodesMatchFilter];

        if code == ErrorCode::Corrupt {
            Self::Corrupt
        } else if CONFIGURATION.contains(&code) {
            Self::Usage
        } else if effect == Effect::Unknown {
            Self::Unknown
        } else if code.is_retryable() && !NOT_FOUND.contains(&code) {
            Self::Unreachable
        } else {
            Self::Refused
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

impl Failure {
    /// Creates a failure. The message is lower case and has no full stop.
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, status: None, code: None, message: message.into(), next: None }
    }

    /// Creates a failure from `error` and its chain of causes, without duplicates.
    pub(crate) fn from_error(exit: Exit, error: &dyn Error) -> Self {
        Self::new(exit, chain(error))
    }

    /// Creates a failure whose exit code is derived from `code` and `effect`.
    pub(crate) fn from_code(code: ErrorCode, effect: Effect, error: &dyn Error) -> Self {
        // The code is printed in front of the message, and some errors begin with it.
        let text = chain(error);
        let message = text.strip_prefix(&format!("{code}: ")).unwrap_or(&text);
        Self::coded(Exit::of(code, effect), code, message)
    }

    /// Creates a failure with an error code and an explicit exit code.
    pub(crate) fn coded(exit: Exit, code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code: Some(code), ..Self::new(exit, message) }
    }

    /// Appends further details to the message.
    pub(crate) fn adding(mut self, text: &str) -> Self {
        self.message = format!("{}; {text}", self.message);
        self
    }

    /// Appends what earlier steps of the command have changed. Neither the message nor the exit
    /// code may then claim that nothing was changed.
    pub(crate) fn after_changes(mut self, changes: &str) -> Self {
        if self.exit == Exit::Unreachable {
            self.exit = Exit::Unknown;
        }
        if let Some(reason) = self.message.strip_suffix("; nothing was changed") {
            self.message.truncate(reason.len());
        }
        self.adding(changes)
    }

    /// Turns the failure of a command's last step into that of the whole command.
    pub(crate) fn concluded(self) -> Self {
        if self.exit == Exit::Unreachable && HAS_CHANGED.load(Ordering::Relaxed) {
            self.after_changes("earlier steps of the command may have taken effect")
        } else {
            self
        }
    }

    /// Sets the suggested next step.
    pub(crate) fn next(mut self, step: impl Into<String>) -> Self {
        self.next = Some(step.into());
        self
    }

    /// Propagates the exit code of a child program, which has printed its own error.
    pub(crate) fn status(code: i32) -> Self {
        let status = u8::try_from(code).unwrap_or(u8::MAX);
        Self { status: Some(status), ..Self::new(Exit::Refused, String::new()) }
    }

    /// Overrides the exit code with the one that a shell would use.
    pub(crate) fn with_status(self, status: u8) -> Self {
        Self { status: Some(status), ..self }
    }

    /// Returns the exit category.
    pub(crate) fn exit(&self) -> Exit {
        self.exit
    }

    /// Whether the failure has this error code.
    pub(crate) fn is(&self, code: ErrorCode) -> bool {
        self.code == Some(code)
    }

    /// The exit code of the process.
    pub(crate) fn exit_code(&self) -> ExitCode {
        self.status.map_or_else(|| self.exit.into(), ExitCode::from)
    }

    /// Creates the silent, successful exit that is used when the reader has closed standard output.
    fn broken_pipe() -> Self {
        Self::new(Exit::Done, String::new())
    }

    /// Turns a broken pipe into a silent non-zero exit. For commands that output data, scripts must
    /// be able to tell that some of it was not read.
    pub(crate) fn unread(mut self) -> Self {
        if self.exit == Exit::Done {
            self.exit = Exit::Refused;
        }
        self
    }

    /// Writes the failure to standard error, as two lines of text or one JSON object.
    pub(crate) fn report(&self, json: bool, color: anstream::ColorChoice) {
        if self.message.is_empty() {
            return;
        }
        let mut stream = terminal::styled_stderr(color);
        // There is nowhere to report a failure to write to standard error.
        let _ignored = if json {
            writeln!(stream, "{}", escaped(&self.to_json().to_string()))
        } else {
            self.write_text(&mut stream)
        };
    }

    fn write_text(&self, to: &mut impl Write) -> io::Result<()> {
        let red = Style::new().bold().fg_color(Some(AnsiColor::Red.into()));
        let bold = Style::new();
        let code = self.code.map(|code| format!("{code}: ")).unwrap_or_default();
        writeln!(to, "{red}error:{red:#} {code}{}", escaped(&self.message))?;
        match &self.next {
            Some(step) => writeln!(to, "  {bold}next:{bold:#} {}", escaped(step)),
            None => Ok(()),
        }
    }

    fn to_json(&self) -> serde_json::Value {
        json!({ "error": {
            "message": self.message,
            "next": self.next,
            "code": self.code,
            "exit": self.status.unwrap_or(self.exit as u8),
        } })
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        let failure = Self::from_error(Exit::Usage, &error);
        if let ConfigError::UnknownKey { nearest: None, .. } = error {
            return failure.next("see `zmesh config print` for all keys");
        }
        failure
    }
}

impl From<KeyFileError> for Failure {
    fn from(error: KeyFileError) -> Self {
        Self::from_error(Exit::Usage, &error)
    }
}

impl From<serve::Error> for Failure {
    fn from(error: serve::Error) -> Self {
        let exit = match error.kind() {
            _ if error.is_transient() => Exit::Unreachable,
            ErrorKind::Bind | ErrorKind::Credentials | ErrorKind::Settings => Exit::Usage,
            ErrorKind::Corrupt => Exit::Corrupt,
            ErrorKind::Disk | ErrorKind::Founding | ErrorKind::Refused | ErrorKind::Start | _ => {
                Exit::Refused
            }
        };
        let code = error.code();
        let next = error.hint().map(str::to_owned);
        Self { code, next, ..Self::from_error(exit, &error) }
    }
}

/// Converts an error from writing to standard output. Other I/O errors have specific messages.
pub(crate) fn stdout(error: &io::Error) -> Failure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return Failure::broken_pipe();
    }
    Failure::new(Exit::Refused, format!("cannot write the output: {error}"))
}

/// Joins the messages of an error and its causes, skipping causes that are already quoted.
fn chain(error: &dyn Error) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let text = error.to_string();
        if !message.contains(&text) {
            message.push_str(": ");
            message.push_str(&text);
        }
        cause = error.source();
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scripts use the exit code to decide whether to retry, check the outcome first, or abort.
    #[test]
    fn exit_code_follows_what_is_known() {
        for code in ErrorCode::ALL {
            let exit = Exit::of(*code, code.effect());
            let certain = code.effect() == Effect::None;
            assert_eq!(exit == Exit::Unknown, !certain, "{code} became {exit:?}");
            assert_ne!(exit, Exit::Done, "{code}");
        }
        for (code, exit) in [
            (ErrorCode::Corrupt, Exit::Corrupt),
            (ErrorCode::NotFound, Exit::Refused),
            (ErrorCode::NoNodesMatchFilter, Exit::Refused),
            (ErrorCode::NoQuorum, Exit::Unreachable),
            (ErrorCode::BindFailed, Exit::Usage),
            (ErrorCode::InvalidSubject, Exit::Usage),
        ] {
            assert_eq!(Exit::of(code, code.effect()), exit, "{code}");
        }
        let read = Exit::of(ErrorCode::RequestTimeout, Effect::None);
        assert_eq!(read, Exit::Unreachable, "a read has no uncertain outcome");
    }

    /// A script repeats a command that exits with 3.
    #[test]
    fn exit_code_3_is_not_used_after_a_change() {
        note_change();
        let failure = Failure::new(Exit::Unreachable, "no quorum; nothing was changed").concluded();
        assert!(
            failure.exit == Exit::Unknown && !failure.message.contains("nothing"),
            "{failure:?}"
        );
        assert_eq!(Failure::new(Exit::Refused, "not found").concluded().exit, Exit::Refused);
    }

    /// `thiserror` messages often quote their source, which must not be printed twice.
    #[test]
    fn causes_are_not_repeated() {
        #[derive(Debug, thiserror::Error)]
        #[error("outer")]
        struct Outer(#[source] Middle);
        #[derive(Debug, thiserror::Error)]
        #[error("middle: {0}")]
        struct Middle(#[source] io::Error);

        let error = Outer(Middle(io::Error::other("inner")));
        assert_eq!(chain(&error), "outer: middle: inner");
    }

    /// `zmesh peers | head -1` is not an error.
    #[test]
    fn broken_pipe_is_not_a_failure() {
        assert_eq!(stdout(&io::ErrorKind::BrokenPipe.into()).exit(), Exit::Done);
        assert_eq!(stdout(&io::ErrorKind::StorageFull.into()).exit(), Exit::Refused);
        let data = stdout(&io::ErrorKind::BrokenPipe.into()).unread();
        assert_eq!((data.exit(), data.message.as_str()), (Exit::Refused, ""));
    }
}
