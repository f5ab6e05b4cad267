//! The dialers of a node, one for each address that it dials, and their timers.
//!
//! Pure. Invariant: once a dialer's outputs are drained, `timeouts` holds exactly its next timeout.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use zmesh_base::Time;
use zmesh_transport::transport::{Address, LinkId};

use super::dialer::{self, Dialer};
use super::identity::PeerInfo;

/// How long a link stays open so that its goodbye can be sent.
const GOODBYE_GRACE: Duration = Duration::from_millis(50);

/// The outbound links of a node.
#[derive(Default)]
pub(crate) struct Dialers {
    by_link: BTreeMap<LinkId, DialedAddress>,
    timeouts: BTreeSet<(Time, LinkId)>,
    /// Links to close once their goodbye grace period has passed.
    hang_ups: VecDeque<(Time, LinkId)>,
    /// Links are numbered from 1.
    last_link: u64,
}

struct DialedAddress {
    dialer: Dialer,
    address: Address,
    timeout: Option<Time>,
    is_connected: bool,
}

impl Dialers {
    /// Adds a dialer, under a link id that has never been used.
    pub(crate) fn insert(&mut self, address: Address, dialer: Dialer) -> LinkId {
        self.last_link += 1;
        let link = LinkId(self.last_link);
        let entry = DialedAddress { dialer, address, timeout: None, is_connected: false };
        self.by_link.insert(link, entry);
        link
    }

    /// Removes a dialer and its timer, and returns its address.
    pub(crate) fn remove(&mut self, link: LinkId) -> Option<Address> {
        let entry = self.by_link.remove(&link)?;
        if let Some(timeout) = entry.timeout {
            self.timeouts.remove(&(timeout, link));
        }
        Some(entry.address)
    }

    /// Records whether the transport is connected; returns whether it was before.
    pub(crate) fn set_connected(&mut self, link: LinkId, is_connected: bool) -> bool {
        let entry = self.by_link.get_mut(&link);
        entry.is_some_and(|entry| std::mem::replace(&mut entry.is_connected, is_connected))
    }

    /// Passes an input to a dialer. The caller then drains [`poll_output`](Self::poll_output).
    pub(crate) fn handle(&mut self, now: Time, link: LinkId, input: dialer::Input) {
        self.update(link, |dialer| dialer.handle(now, input));
    }

    /// Like [`handle`](Self::handle), for any other change.
    pub(crate) fn update(&mut self, link: LinkId, change: impl FnOnce(&mut Dialer)) {
        if let Some(entry) = self.by_link.get_mut(&link) {
            change(&mut entry.dialer);
        }
    }

    /// The next output of a dialer. If there is none, its timer is brought up to date.
    pub(crate) fn poll_output(&mut self, link: LinkId) -> Option<dialer::Output> {
        let entry = self.by_link.get_mut(&link)?;
        if let Some(output) = entry.dialer.poll_output() {
            return Some(output);
        }
        let timeout = entry.dialer.poll_timeout();
        if timeout != entry.timeout {
            if let Some(old) = std::mem::replace(&mut entry.timeout, timeout) {
                self.timeouts.remove(&(old, link));
            }
            if let Some(new) = timeout {
                self.timeouts.insert((new, link));
            }
            debug_assert!(self.timeouts.len() <= self.by_link.len(), "one timeout for each dialer");
        }
        None
    }

    /// The next dialer whose timer has expired.
    pub(crate) fn poll_expired(&mut self, now: Time) -> Option<LinkId> {
        self.timeouts.first().filter(|(due, _)| *due <= now)?;
        self.timeouts.pop_first().map(|(_, link)| link)
    }

    /// Schedules the closing of a link whose goodbye has been queued.
    pub(crate) fn hang_up_soon(&mut self, now: Time, link: LinkId) {
        self.hang_ups.push_back((now + GOODBYE_GRACE, link));
    }

    /// The next link that is due to be closed.
    pub(crate) fn poll_hang_up(&mut self, now: Time) -> Option<LinkId> {
        self.hang_ups.front().filter(|(due, _)| *due <= now)?;
        self.hang_ups.pop_front().map(|(_, link)| link)
    }

    /// When the next timer of a dialer expires.
    pub(crate) fn next_timeout(&self) -> Option<Time> {
        self.timeouts.first().map(|(due, _)| *due)
    }

    /// When the next link is to be closed.
    pub(crate) fn next_hang_up(&self) -> Option<Time> {
        self.hang_ups.front().map(|(due, _)| *due)
    }

    pub(crate) fn address(&self, link: LinkId) -> Option<&Address> {
        self.by_link.get(&link).map(|entry| &entry.address)
    }

    /// The node at the other end of a link whose handshake has completed.
    pub(crate) fn listener(&self, link: LinkId) -> Option<&PeerInfo> {
        self.by_link.get(&link)?.dialer.listener()
    }

    /// Every link with its address, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (LinkId, &Address)> {
        self.by_link.iter().map(|(link, entry)| (*link, &entry.address))
    }

    /// Whether the peer on this link has been active recently.
    pub(crate) fn is_active(&self, now: Time, link: LinkId) -> bool {
        self.by_link.get(&link).is_some_and(|entry| !entry.dialer.is_silent(now))
    }
}
