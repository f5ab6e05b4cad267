//! Decides whether a link that has gone silent is broken, long before the ghost timeout.
//!
//! Silence alone proves nothing: the peer may pause, or the link may be slow. So the node first asks
//! for an echo on the link. If none comes, it asks the peer through relays, or on a second link. A peer
//! that answers there runs, sends the echo again, and says when it last heard this node. The link is
//! broken if two such answers in a row show that one of its directions carries nothing.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use zmesh_base::SmallMap;

use crate::time::Time;
use crate::transport::Route;

/// The time between two looks at the links, while messages are sent.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// The time between two steps, which is longer than a retransmission of TCP takes.
const STEP: Duration = Duration::from_millis(400);
/// How long relays are given for an answer before they are asked again.
const RELAYED_RETRY: Duration = Duration::from_secs(2);
/// The number of answers that must show the fault.
const STRIKES_MAX: u8 = 2;

/// The links that have carried a message, and have been silent since.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    suspects: SmallMap<Route, Suspect>,
    scan_at: Option<Time>,
}

#[derive(Debug)]
struct Suspect {
    since: Time,
    step_at: Time,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Stage {
    Waiting,
    /// An echo was requested on the link.
    Probed,
    /// Relays were asked, and this many answers have shown the fault.
    Relayed {
        strikes: u8,
    },
}

/// What to send about a silent link.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SilenceCheck {
    Direct,
    /// The answer repeats the round.
    Relayed {
        round: u8,
    },
}

impl Silence {
    /// Records that a request or tick was sent.
    #[inline]
    pub(crate) fn sent(&mut self, now: Time) {
        if self.scan_at.is_none() {
            self.scan_at = Some(now + SCAN_INTERVAL);
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.scan_at
    }

    pub(crate) fn is_due(&mut self, now: Time) -> bool {
        self.scan_at.take_if(|at| *at <= now).is_some()
    }

    /// Returns the checks that are due. Nothing has arrived on the `unanswered` links since their
    /// last message. `heard` returns when a link last carried anything; `None` if it has ended.
    pub(crate) fn scan(
        &mut self,
        now: Time,
        unanswered: impl Iterator<Item = Route>,
        heard: impl Fn(Route) -> Option<Time>,
    ) -> Vec<(Route, SilenceCheck)> {
        // Once the peer has answered a relay, only its next answer shows that both directions work.
        self.suspects.retain(|route, it| {
            let has_strikes = matches!(it.stage, Stage::Relayed { strikes: 1.. });
            heard(*route).is_some_and(|heard| heard < it.since || has_strikes)
        });
        for route in unanswered {
            let suspect = Suspect { since: now, step_at: now + STEP, stage: Stage::Waiting };
            self.suspects.entry(route).or_insert(suspect);
        }
        self.scan_at = (!self.suspects.is_empty()).then_some(now + SCAN_INTERVAL);
        let due = self.suspects.iter_mut().filter(|(_, it)| it.step_at <= now);
        due.map(|(route, suspect)| (*route, suspect.step(now))).collect()
    }

    /// Handles the answer through a relay of a peer that has not heard this node for `silent_for`.
    /// Returns whether the link, which last carried anything at `heard`, is broken.
    pub(crate) fn answered(
        &mut self,
        now: Time,
        route: Route,
        round: u8,
        silent_for: Duration,
        heard: Time,
    ) -> bool {
        let suspect = self.suspects.get_mut(&route);
        let Some(suspect) = suspect.filter(|it| it.stage == Stage::Relayed { strikes: round })
        else {
            return false;
        };
        let works = heard >= suspect.since && silent_for < now.saturating_since(suspect.since);
        let strikes = round + 1;
        suspect.stage = Stage::Relayed { strikes };
        suspect.step_at = now + SCAN_INTERVAL;
        if works || strikes == STRIKES_MAX {
            self.suspects.remove(&route);
        }
        !works && strikes == STRIKES_MAX
    }
}

impl Suspect {
    fn step(&mut self, now: Time) -> SilenceCheck {
        let round = match self.stage {
            Stage::Waiting => {
                self.stage = Stage::Probed;
                self.step_at = now + STEP;
                return SilenceCheck::Direct;
            }
            Stage::Probed => 0,
            Stage::Relayed { strikes } => strikes,
        };
        self.stage = Stage::Relayed { strikes: round };
        self.step_at = now + RELAYED_RETRY;
        SilenceCheck::Relayed { round }
    }
}
