//! What the bank's clients share: names, records, and the outcomes that the tellers saw.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use zmesh::log::Record;
use zmesh_testkit::trace::Trace;

pub(super) const TRANSFERS: &str = "transfers";
pub(super) const RECEIPTS: &str = "receipts";
/// A bank that moves also schedules one record for each receipt.
pub(super) const REMINDERS: &str = "reminders";
/// The feed of the balances, and its topic.
pub(super) const STATEMENTS: &str = "statements";
pub(super) const GROUP: &str = "workers";
pub(super) const PREFIX: &str = "balance/";
pub(super) const ACCOUNTS: u8 = 8;
/// How far an account may be overdrawn.
const CREDIT: i64 = 30;

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Transfer {
    pub(super) id: usize,
    pub(super) from: u8,
    pub(super) to: u8,
    pub(super) amount: i64,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Receipt {
    pub(super) transfer: Transfer,
    /// The offset of the transfer.
    pub(super) offset: u64,
    /// The payer's balance before the transfer.
    pub(super) balance: i64,
}

/// What a teller knows about a transfer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Promise {
    Kept,
    Void,
    Unknown,
}

/// A deliberate bug in the members or the workers, which the audit must detect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[cfg_attr(not(feature = "__mutants"), allow(dead_code, reason = "no test makes a mistake"))]
pub(super) enum Mistake {
    /// A worker acknowledges after its transaction instead of within it.
    AckAfterwards,
    /// A worker appends the receipt after its transaction instead of within it.
    AppendAfterwards,
    LogAppendsDuplicates,
    RelayTrimsUnconfirmed,
    StoreForgetsProcessed,
    /// The consumer group is not ordered by key.
    Unordered,
}

/// What a run exercised.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Counts {
    pub(super) transfers: usize,
    pub(super) scheduled: usize,
    pub(super) cancelled: usize,
    pub(super) dead_letters: usize,
    pub(super) unknown: usize,
    pub(super) repeated: usize,
}

#[derive(Clone)]
pub(crate) struct Bank {
    pub(super) mistake: Option<Mistake>,
    /// Whether it moves between clusters, which may lose the latest transfers and renumber others.
    pub(super) moves: bool,
    pub(super) trace: Trace,
    /// By the id of the transfer.
    pub(super) promises: Arc<Mutex<BTreeMap<usize, Promise>>>,
    counts: Arc<Mutex<Counts>>,
}

impl Bank {
    pub(super) fn new(mistake: Option<Mistake>, trace: Trace) -> Self {
        Self { mistake, moves: false, trace, promises: Arc::default(), counts: Arc::default() }
    }

    pub(super) fn that_moves(trace: Trace) -> Self {
        Self { moves: true, ..Self::new(None, trace) }
    }

    pub(super) fn count(&self, add: impl FnOnce(&mut Counts)) {
        add(&mut self.counts.lock());
    }

    pub(super) fn counts(&self) -> Counts {
        *self.counts.lock()
    }
}

impl Transfer {
    pub(super) fn record(&self) -> Record {
        Record::with_key(account(self.from), serde_json::to_vec(self).unwrap())
    }
}

impl Receipt {
    pub(super) fn record(&self) -> Record {
        Record::new(serde_json::to_vec(self).unwrap())
    }

    /// The amounts that are added to balances: none if the transfer is declined.
    pub(super) fn postings(&self) -> Vec<(String, i64)> {
        let Transfer { from, to, amount, .. } = self.transfer;
        if self.balance + CREDIT >= amount {
            vec![(account(from), -amount), (account(to), amount)]
        } else {
            Vec::new()
        }
    }
}

#[cfg(feature = "__mutants")]
impl Mistake {
    pub(super) const ALL: [Self; 6] = [
        Self::AckAfterwards,
        Self::AppendAfterwards,
        Self::LogAppendsDuplicates,
        Self::RelayTrimsUnconfirmed,
        Self::StoreForgetsProcessed,
        Self::Unordered,
    ];

    /// Affects the members that this thread simulates.
    pub(super) fn plant_in_members(mistake: Option<Self>) {
        use zmesh_server::mutant;
        mutant::log_appends_duplicates::plant(mistake == Some(Self::LogAppendsDuplicates));
        mutant::relay_trims_unconfirmed::plant(mistake == Some(Self::RelayTrimsUnconfirmed));
        mutant::store_forgets_processed::plant(mistake == Some(Self::StoreForgetsProcessed));
    }
}

/// The key of an account's balance.
pub(super) fn account(number: u8) -> String {
    format!("{PREFIX}{number}")
}

pub(super) fn amount(value: &[u8]) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}
