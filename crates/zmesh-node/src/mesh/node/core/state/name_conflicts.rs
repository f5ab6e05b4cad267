//! The processes that gossip reports under a name that another process uses. The reporter is linked
//! to such a process, or has not yet noticed its exit, so only a lasting report is a conflict.
//!
//! Pure.

use std::time::Duration;

use zmesh_base::SmallMap;

use crate::id::{Incarnation, NodeId};
use crate::protocol::system::KnownPeer;
use crate::time::Time;
use crate::transport::Address;

/// How long a gossip mention of a conflicting process stays valid.
const MENTION_TTL: Duration = Duration::from_secs(90);

/// The recent mentions of conflicting processes.
#[derive(Debug)]
pub(crate) struct NameConflicts {
    /// For how long a process must be mentioned.
    lasting: Duration,
    mentioned: SmallMap<NodeId, Mention>,
    /// When another process with our name was last gossiped, and its address.
    namesake: Option<(Time, Address)>,
    /// Until when this node leaves its name to a process that has replaced it.
    yields_until: Time,
    /// The address of the peer that said so.
    refuser: Option<Address>,
}

#[derive(Debug)]
struct Mention {
    incarnation: Incarnation,
    first: Time,
    last: Time,
}

impl NameConflicts {
    pub(crate) const fn new(lasting: Duration) -> Self {
        Self {
            lasting,
            mentioned: SmallMap::new(),
            namesake: None,
            yields_until: Time::ZERO,
            refuser: None,
        }
    }

    pub(crate) fn yield_until(&mut self, time: Time, refuser: Option<Address>) {
        self.yields_until = time;
        self.refuser = refuser;
    }

    /// Whether this node stays away from the peer at `address`. The refuser may link: it closes the
    /// link itself, and reports which process has the name.
    pub(crate) fn stays_away_from(&self, now: Time, address: Option<&Address>) -> bool {
        now < self.yields_until && (address.is_none() || address != self.refuser.as_ref())
    }

    /// Records a mention; returns whether it has lasted long enough to be a conflict.
    pub(crate) fn mention(&mut self, now: Time, peer: &KnownPeer) -> bool {
        self.mentioned.retain(|_, old| now.saturating_since(old.last) < MENTION_TTL);
        let new = || Mention { incarnation: peer.incarnation, first: now, last: now };
        let mention = self.mentioned.entry(peer.node.clone()).or_insert_with(new);
        if mention.incarnation != peer.incarnation {
            *mention = new();
        }
        mention.last = now;
        now.saturating_since(mention.first) >= self.lasting
    }

    /// Like [`mention`](Self::mention), for another process with our own name.
    pub(crate) fn mention_namesake(&mut self, now: Time, peer: &KnownPeer) -> bool {
        let is_conflict = self.mention(now, peer);
        if is_conflict {
            self.namesake = Some((now, peer.address.clone()));
        }
        is_conflict
    }

    /// The address of another process with our name, if one was gossiped recently.
    pub(crate) fn namesake(&self, now: Time) -> Option<&Address> {
        let (at, address) = self.namesake.as_ref()?;
        (now.saturating_since(*at) < MENTION_TTL).then_some(address)
    }

    /// The address of the last process with our name, however long ago it was gossiped.
    pub(crate) fn last_namesake(&self) -> Option<&Address> {
        self.namesake.as_ref().map(|(_, address)| address)
    }
}
