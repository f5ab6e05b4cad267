//! An interactive shell at a real terminal, for commands that behave differently there.

use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::{self, Receiver};

use super::{COMMAND_TIMEOUT, without_settings};

/// The shell's prompt.
pub(crate) const PROMPT: &str = "ready ";

/// A terminal session. Dropping it terminates the shell and its jobs.
pub(crate) struct Terminal {
    process: Child,
    keyboard: ChildStdin,
    output: Receiver<Vec<u8>>,
    screen: String,
    /// Length of the screen prefix that `wait_for` has consumed.
    seen: usize,
}

impl Terminal {
    /// Starts a shell in `dir`, in which `$BINARY` is zmesh.
    pub(crate) fn open(dir: &Path) -> Self {
        // The line editor would wrap and redraw what is typed.
        let shell = format!("PS1='{PROMPT}' bash --norc --noprofile --noediting -i");
        let mut script = without_settings("script", dir);
        script.args(["-qfc", &shell, "/dev/null"]).env("BINARY", env!("CARGO_BIN_EXE_zmesh"));
        let mut process = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let keyboard = process.stdin.take().unwrap();
        let mut stdout = process.stdout.take().unwrap();
        let (show, output) = mpsc::channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 1_024];
            while let Ok(bytes @ 1..) = stdout.read(&mut buffer)
                && show.send(buffer[..bytes].to_vec()).is_ok()
            {}
        });
        let mut terminal = Self { process, keyboard, output, screen: String::new(), seen: 0 };
        terminal.wait_for(PROMPT);
        terminal
    }

    pub(crate) fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for the next prompt, and returns what was shown since the previous match.
    pub(crate) fn until_prompt(&mut self) -> String {
        let start = self.seen;
        self.wait_for(&format!("\n{PROMPT}"));
        self.screen[start..self.seen].to_owned()
    }

    /// Waits until `text` appears after the previous match.
    pub(crate) fn wait_for(&mut self, text: &str) {
        loop {
            if let Some(at) = self.screen[self.seen..].find(text) {
                self.seen += at + text.len();
                return;
            }
            let more = self.output.recv_timeout(COMMAND_TIMEOUT);
            let more = more.unwrap_or_else(|_| panic!("no {text:?} in:\n{}", self.screen));
            self.screen += &String::from_utf8_lossy(&more);
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        drop((self.process.kill(), self.process.wait()));
    }
}
