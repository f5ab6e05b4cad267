//! Progress of long-running work: a bar on a terminal, periodic lines for a file or a pipe, and
//! nothing with `--json`. It always goes to standard error, so that standard output is unaffected.

use std::io::Write;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use zmesh_base::{Clock, Time};

use super::{Output, terminal};

/// Interval between progress lines when there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The progress of one task. Dropping it removes the bar.
#[derive(Debug)]
pub(crate) struct ProgressMeter {
    shown: Shown,
    clock: Clock,
}

#[derive(Debug)]
enum Shown {
    Bar(ProgressBar),
    Lines { last: String, next: Time },
    Nothing,
}

impl ProgressMeter {
    /// Selects the display mode from `--json` and from whether standard error is a terminal.
    pub(crate) fn new(out: Output) -> Self {
        let shown = match (out.is_json(), terminal::stderr().is_terminal()) {
            (true, _) => Shown::Nothing,
            (false, true) => Shown::Bar(bar()),
            (false, false) => Shown::Lines { last: String::new(), next: Time::ZERO },
        };
        Self { shown, clock: Clock::start() }
    }

    /// Like [`new`](Self::new), but silent without a terminal, for commands that run as scheduled
    /// jobs.
    pub(crate) fn at_terminal(out: Output) -> Self {
        let progress = Self::new(out);
        match progress.shown {
            Shown::Lines { .. } => Self { shown: Shown::Nothing, ..progress },
            Shown::Bar(_) | Shown::Nothing => progress,
        }
    }

    /// Updates the current activity and its progress.
    pub(crate) fn set(&mut self, what: &str, done: u64, total: u64) {
        match &mut self.shown {
            Shown::Nothing => {}
            Shown::Bar(bar) => {
                bar.set_length(total);
                bar.set_position(done);
                bar.set_message(terminal::one_line(what).to_string());
            }
            Shown::Lines { last, next } => {
                let now = self.clock.now();
                let line = format!("{what}: {done} of {total}");
                if now >= *next && line != *last {
                    // Progress output is best effort.
                    drop(writeln!(terminal::stderr(), "{line}"));
                    *last = line;
                    *next = now + LINE_INTERVAL;
                }
            }
        }
    }
}

impl Drop for ProgressMeter {
    fn drop(&mut self) {
        if let Shown::Bar(bar) = &self.shown {
            bar.finish_and_clear();
        }
    }
}

fn bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} [{bar:30}] {pos} of {len}");
    let style = style.expect("the template is valid").progress_chars("=> ");
    ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::stderr()).with_style(style)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The template is only parsed when a bar is created.
    #[test]
    fn bar_accepts_any_progress() {
        let mut progress = ProgressMeter { shown: Shown::Bar(bar()), clock: Clock::start() };
        for (done, total) in [(0, 0), (5, 3), (u64::MAX, u64::MAX)] {
            progress.set("work", done, total);
        }
        let Shown::Bar(bar) = &progress.shown else { panic!("expected a bar") };
        assert_eq!((bar.position(), bar.length()), (u64::MAX, Some(u64::MAX)));
    }
}
