//! Shell: Lets another thread end the running script, and learn how it ended.
//!
//! A script is repeated until the record of one run is applied, possibly by another leader. So
//! `SCRIPT KILL` names a script by an id that all its runs share, and tells every replica.
//! Telling one twice does no more than telling it once. None of this is replicated state,
//! so the spool carries the kills to a replica that starts from a snapshot.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::reply::Error;
use super::spool::ENDING_TTL;
use crate::rows::layout::mixed;

pub(crate) const KILLED: Error =
    Error::new("ERR Script killed by user with SCRIPT KILL... (nothing was changed)");

#[derive(Debug, Default)]
pub(crate) struct Switch {
    /// Whether the running script must end.
    is_off: AtomicBool,
    scripts: Mutex<KnownScripts>,
}

#[derive(Debug, Default)]
struct KnownScripts {
    running: Option<u64>,
    /// At most one for each `SCRIPT KILL`, with the time of its last change.
    endings: BTreeMap<u64, (ScriptEnding, Instant)>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ScriptEnding {
    /// `SCRIPT KILL` has found it, and will ask again.
    Found,
    /// Each of its runs on this replica is ended.
    Cancelled,
    /// It is cancelled, and one run has been ended.
    Killed,
    /// The record of a run that ended by itself is applied.
    Finished,
}

/// The id of a script, from the seed of its batch and its position among the batch's records.
pub(crate) fn script_id(seed: u64, position: usize) -> u64 {
    mixed(seed).wrapping_add(position as u64)
}

impl Switch {
    /// Returns the running script, and starts to track it.
    pub(crate) fn find(&self) -> Option<u64> {
        let mut scripts = self.scripts.lock();
        let script = scripts.running?;
        if scripts.ending(script).is_none() {
            scripts.remember(script, ScriptEnding::Found);
        }
        Some(script)
    }

    /// Ends this script whenever it runs. Returns whether it was killed, once that is known.
    pub(crate) fn kill(&self, script: u64) -> Option<bool> {
        let mut scripts = self.scripts.lock();
        if let Some(ending @ (ScriptEnding::Killed | ScriptEnding::Finished)) =
            scripts.ending(script)
        {
            return Some(ending == ScriptEnding::Killed);
        }
        scripts.remember(script, ScriptEnding::Cancelled);
        self.is_off.fetch_or(scripts.running == Some(script), Ordering::Relaxed);
        None
    }

    /// Ends the present run, but no later one. Returns whether there is one.
    pub(crate) fn interrupt(&self) -> bool {
        let scripts = self.scripts.lock();
        self.is_off.store(true, Ordering::Relaxed);
        scripts.running.is_some()
    }

    /// Notes that the record of a script is applied. Every replica remembers a killed one, because
    /// it may be the next leader.
    pub(crate) fn applied(&self, script: u64, was_killed: bool) {
        let mut scripts = self.scripts.lock();
        if was_killed || scripts.ending(script).is_some() {
            let ending = if was_killed { ScriptEnding::Killed } else { ScriptEnding::Finished };
            scripts.remember(script, ending);
        }
    }
}

#[cfg(feature = "lua")]
impl Switch {
    pub(crate) fn begin(&self, script: u64) {
        let mut scripts = self.scripts.lock();
        scripts.running = Some(script);
        let is_off =
            matches!(scripts.ending(script), Some(ScriptEnding::Cancelled | ScriptEnding::Killed));
        self.is_off.store(is_off, Ordering::Relaxed);
    }

    pub(crate) fn end(&self) {
        self.scripts.lock().running = None;
    }

    /// Whether the running script must end. If so, the caller ends it.
    pub(crate) fn ends_run(&self) -> bool {
        if !self.is_off.load(Ordering::Relaxed) {
            return false;
        }
        let mut scripts = self.scripts.lock();
        let is_cancelled = |script: &u64| scripts.ending(*script) == Some(ScriptEnding::Cancelled);
        if let Some(script) = scripts.running.filter(is_cancelled) {
            scripts.remember(script, ScriptEnding::Killed);
        }
        true
    }
}

impl KnownScripts {
    fn ending(&self, script: u64) -> Option<ScriptEnding> {
        self.endings.get(&script).map(|(ending, _)| *ending)
    }

    fn remember(&mut self, script: u64, ending: ScriptEnding) {
        let now = Instant::now();
        if self.endings.insert(script, (ending, now)).is_none() {
            self.endings.retain(|_, (_, since)| now - *since < ENDING_TTL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn killed_script_is_forgotten_with_time_and_not_by_other_kills() {
        let switch = Switch::default();
        (0..1_000).for_each(|script| switch.applied(script, true));
        assert_eq!(switch.kill(0), Some(true));
        tokio::time::advance(ENDING_TTL).await;
        switch.applied(1_000, true);
        assert_eq!(switch.scripts.lock().endings.len(), 1);
    }
}
