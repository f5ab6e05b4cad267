//! The signals that a command handles itself while it runs other programs.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

use super::is_ignored;

/// Signals that terminate the command.
const TERMINATING: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
/// Non-terminating signals to forward: Ctrl-Z and the user-defined signals.
const OTHERS: [Signal; 3] = [Signal::TSTP, Signal::USR1, Signal::USR2];

/// The signals that this process handles instead of being terminated by them.
#[derive(Debug)]
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs handlers for the terminating signals.
    pub(crate) fn listen() -> io::Result<Self> {
        let mut signals = Self(Vec::new());
        // Under `nohup`, SIGHUP must stay ignored.
        signals
            .install(TERMINATING.into_iter().filter(|it| *it != Signal::HUP || !is_ignored(*it)))?;
        Ok(signals)
    }

    /// Also installs handlers for the signals that only matter to a running command.
    pub(crate) fn listen_for_command(&mut self) -> io::Result<()> {
        self.install(OTHERS)
    }

    fn install(&mut self, signals: impl IntoIterator<Item = Signal>) -> io::Result<()> {
        for number in signals {
            self.0.push((number, signal(SignalKind::from_raw(number.as_raw()))?));
        }
        Ok(())
    }

    /// Returns the next signal.
    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let received = |(number, stream): &mut (Signal, unix::Signal)| {
                stream.poll_recv(cx).is_ready().then_some(*number)
            };
            self.0.iter_mut().find_map(received).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Discards pending repeats of this signal.
    pub(crate) async fn forget(&mut self, signal: Signal) {
        let Some((_, stream)) = self.0.iter_mut().find(|(number, _)| *number == signal) else {
            return;
        };
        poll_fn(|cx| {
            while stream.poll_recv(cx).is_ready() {}
            Poll::Ready(())
        })
        .await;
    }
}

/// Whether a signal requests termination.
pub(crate) fn is_terminating(signal: Signal) -> bool {
    TERMINATING.contains(&signal)
}
