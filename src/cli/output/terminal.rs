//! Standard output and standard error, through which no text can control a terminal.
//!
//! Keys, values, labels and error messages come from other people. On a terminal, everything that
//! is written here has its control characters and bidirectional overrides escaped, except line
//! feeds and tabs. Files and pipes get the exact bytes. Escapes have the syntax of JSON, so JSON
//! output stays valid.
//!
//! Invariant: no other module of the command line opens these streams; `tests/api/tidy.rs` checks
//! that. Colours are added after escaping, by [`styled_stderr`].

use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::LazyLock;

use anstream::{AutoStream, ColorChoice};
use tokio::net::unix::pipe;
use zmesh_base::platform::permissions;

/// Standard output.
pub(crate) fn stdout() -> EscapingStream<io::Stdout> {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    EscapingStream::new(io::stdout(), *IS_TERMINAL)
}

/// Call before printing a secret. If the shell has redirected standard output to a file, it has
/// created that file under the umask, which usually lets every user read it.
pub(crate) fn make_stdout_private() {
    let protect = || {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        if file.metadata()?.is_file() { permissions::make_private(&file) } else { Ok(()) }
    };
    if let Err(error) = protect() {
        tracing::warn!(%error, "other users may be able to read the file of standard output");
    }
}

/// Standard error.
pub(crate) fn stderr() -> EscapingStream<io::Stderr> {
    EscapingStream::new(io::stderr(), io::stderr().is_terminal())
}

/// Standard error for coloured text. The caller must pass other people's text through [`escaped`].
pub(crate) fn styled_stderr(color: ColorChoice) -> AutoStream<io::Stderr> {
    AutoStream::new(io::stderr(), color)
}

/// Waits until standard output and standard error accept more bytes.
pub(crate) async fn writable() {
    for copy in [io::stdout().as_fd(), io::stderr().as_fd()].map(|it| it.try_clone_to_owned()) {
        // The unchecked form also accepts sockets and terminals, and leaves the stream blocking. It
        // fails for a file, which is always writable.
        if let Ok(stream) = copy.and_then(pipe::Sender::from_owned_fd_unchecked) {
            drop(stream.writable().await);
        }
    }
}

/// A writer that escapes what a terminal would interpret, if it writes to one.
#[derive(Debug)]
pub(crate) struct EscapingStream<W> {
    inner: W,
    is_terminal: bool,
    /// The first bytes of a character that the next write may complete.
    incomplete: Vec<u8>,
}

impl<W> EscapingStream<W> {
    fn new(inner: W, is_terminal: bool) -> Self {
        Self { inner, is_terminal, incomplete: Vec::new() }
    }

    pub(crate) fn is_terminal(&self) -> bool {
        self.is_terminal
    }
}

impl<W: Write> Write for EscapingStream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.inner.write(bytes);
        }
        self.incomplete.extend_from_slice(bytes);
        let last = self.incomplete.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
        let may_continue = std::str::from_utf8(last).is_err_and(|it| it.error_len().is_none());
        let end = self.incomplete.len() - if may_continue { last.len() } else { 0 };
        let text = escaped(&self.incomplete[..end]).to_string();
        self.incomplete.drain(..end);
        self.inner.write_all(text.as_bytes()).map(|()| bytes.len())
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        // One call keeps the stream locked, so that threads do not mix their lines.
        if self.is_terminal { self.write(bytes).map(drop) } else { self.inner.write_all(bytes) }
    }

    fn flush(&mut self) -> io::Result<()> {
        write!(self.inner, "{}", escaped(&std::mem::take(&mut self.incomplete)))?;
        self.inner.flush()
    }
}

/// Bytes that display as harmless text. A byte that is not UTF-8 displays as `\xff`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Escaped<'a> {
    bytes: &'a [u8],
    keeps_layout: bool,
}

/// Escapes text that may have several lines.
pub(crate) fn escaped(text: &(impl AsRef<[u8]> + ?Sized)) -> Escaped<'_> {
    Escaped { bytes: text.as_ref(), keeps_layout: true }
}

/// Also escapes line feeds and tabs, for text that must not pass for another line or column.
pub(crate) fn one_line(text: &(impl AsRef<[u8]> + ?Sized)) -> Escaped<'_> {
    Escaped { bytes: text.as_ref(), keeps_layout: false }
}

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.bytes.utf8_chunks() {
            for character in chunk.valid().chars() {
                match character {
                    '\n' | '\t' if self.keeps_layout => f.write_char(character),
                    '\n' | '\t' | '\r' => write!(f, "{}", character.escape_default()),
                    _ if is_interpreted(character) => write!(f, "\\u{:04x}", u32::from(character)),
                    _ => f.write_char(character),
                }?;
            }
            chunk.invalid().iter().try_for_each(|byte| write!(f, "\\x{byte:02x}"))?;
        }
        Ok(())
    }
}

/// Whether a character is a C0 or C1 control, separates lines, or changes the direction of text.
fn is_interpreted(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(bytes: &[u8], step: usize, is_terminal: bool) -> Vec<u8> {
        let mut stream = EscapingStream::new(Vec::new(), is_terminal);
        bytes.chunks(step).for_each(|part| stream.write_all(part).unwrap());
        stream.flush().unwrap();
        stream.inner
    }

    #[test]
    fn controls_are_escaped_however_the_writes_are_split() {
        let text = "a\x1b[2J\x07\u{9b}\u{202e}\r\x7f\t\u{1f600}\n".as_bytes();
        let bytes = [text, b"\x9b\xe2\x80"].concat();
        let shown = "a\\u001b[2J\\u0007\\u009b\\u202e\\r\\u007f\t\u{1f600}\n\\x9b\\xe2\\x80";
        for step in 1..=bytes.len() {
            assert_eq!(String::from_utf8(written(&bytes, step, true)).unwrap(), shown);
            assert_eq!(written(&bytes, step, false), bytes);
        }
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let text = "\x1b\x7f\u{85}\u{9d}\u{2066}\n\\";
        let json = written(&serde_json::to_vec(text).unwrap(), 5, true);
        assert!(json.is_ascii());
        assert_eq!(serde_json::from_slice::<String>(&json).unwrap(), text);
    }
}
