//! The final check: reads the three topics and the balances, and replays the receipts.

use std::collections::BTreeMap;
use std::error::Error;

use zmesh::Node;
use zmesh::kv::Kv;
use zmesh::log::{Log, ReadLimits, Record, Topic};
use zmesh_testkit::plan::ms;

use super::books::{
    ACCOUNTS, Bank, GROUP, Promise, RECEIPTS, REMINDERS, Receipt, STATEMENTS, TRANSFERS, Transfer,
    account, amount,
};

type Failure = Box<dyn Error + Send + Sync>;
/// The successive balances of each account that has changed.
type Statements = BTreeMap<String, Vec<i64>>;

/// The contents of the cluster once all work is done.
struct Books {
    transfers: Vec<Transfer>,
    receipts: Vec<Receipt>,
    reminders: Vec<Receipt>,
    statements: Statements,
    balances: BTreeMap<String, i64>,
}

impl Bank {
    /// Waits until all transfers are processed, and checks the result.
    pub(crate) async fn audit(self, node: Node) -> Result<(), String> {
        let kv = Kv::new(&node).with_timeout(ms(500));
        let log = Log::new(&node).with_timeout(ms(500));
        let books = loop {
            match Books::read(&kv, &log).await {
                Ok(books) => break books,
                Err(error) => self.trace.line(format_args!("audit: {error}")),
            }
            tokio::time::sleep(ms(100)).await;
        };
        self.count(|it| it.transfers = books.transfers.len());
        if self.moves {
            books.check_remainder()?;
        } else {
            books.check_transfers(&self.promises.lock())?;
            books.check_receipts()?;
        }
        books.check_balances()
    }
}

impl Books {
    /// Fails while work remains. Each stage is checked after the one that feeds it.
    async fn read(kv: &Kv, log: &Log) -> Result<Self, Failure> {
        let transfers = log.topic(TRANSFERS);
        let scheduled = transfers.scheduled_count().await?;
        let group = transfers.group(GROUP).status().await?;
        let scheduled = scheduled + kv.scheduled_counts().await?.values().sum::<u64>();
        let outbox = kv.outbox().await?;
        if scheduled + group.lag + group.dead > 0 || !outbox.is_empty() {
            return Err(format!("{scheduled} scheduled, {group:?}, {outbox:?}").into());
        }
        let mut statements = Statements::new();
        for Record { key, value } in records(&log.topic(STATEMENTS)).await? {
            let account = String::from_utf8(key.unwrap().into())?;
            statements.entry(account).or_default().push(amount(&value));
        }
        let mut balances = BTreeMap::new();
        for account in (0..ACCOUNTS).map(account) {
            let entry = kv.get(account.clone()).await?;
            balances.extend(entry.map(|entry| (account, amount(&entry.value))));
        }
        let transfers = decode(records(&transfers).await?);
        let receipts = decode(records(&log.topic(RECEIPTS)).await?);
        let reminders = decode(records(&log.topic(REMINDERS)).await?);
        Ok(Self { transfers, receipts, reminders, statements, balances })
    }

    /// The topic has what the tellers were promised, once.
    fn check_transfers(&self, promises: &BTreeMap<usize, Promise>) -> Result<(), String> {
        for (id, promise) in promises {
            match (promise, self.transfers.iter().filter(|it| it.id == *id).count()) {
                (Promise::Kept, 1) | (Promise::Void, 0) | (Promise::Unknown, 0 | 1) => {}
                (_, times) => {
                    return Err(format!("transfer {id}, {promise:?}, is there {times} times"));
                }
            }
        }
        Ok(())
    }

    /// Each transfer has one receipt, in the order of its payer's transfers.
    fn check_receipts(&self) -> Result<(), String> {
        for payer in 0..ACCOUNTS {
            let ordered = (0..).zip(self.transfers.iter().copied());
            let ordered: Vec<(u64, _)> = ordered.filter(|(_, it)| it.from == payer).collect();
            let done = self.receipts.iter().filter(|it| it.transfer.from == payer);
            let done: Vec<_> = done.map(|it| (it.offset, it.transfer)).collect();
            if done != ordered {
                let [ordered, done] =
                    [ordered, done].map(|all| all.iter().map(|it| it.0).collect::<Vec<_>>());
                return Err(format!(
                    "account {payer} has transfers {ordered:?}, receipts {done:?}"
                ));
            }
        }
        Ok(())
    }

    /// After moves, a transfer may be gone although it was processed. The others have one receipt
    /// each, in order, and each receipt has one reminder.
    fn check_remainder(&self) -> Result<(), String> {
        let [mut receipts, mut reminders] = [&self.receipts, &self.reminders]
            .map(|all| Vec::from_iter(all.iter().map(|it| it.transfer.id)));
        receipts.sort_unstable();
        reminders.sort_unstable();
        if let Some(twice) = receipts.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("transfer {} was processed twice", twice[0]));
        }
        if receipts != reminders {
            return Err(format!("receipts {receipts:?}, but reminders {reminders:?}"));
        }
        for payer in 0..ACCOUNTS {
            let ordered =
                Vec::from_iter(self.transfers.iter().filter(|it| it.from == payer).map(|it| it.id));
            let done = Vec::from_iter(
                self.receipts.iter().map(|it| it.transfer.id).filter(|id| ordered.contains(id)),
            );
            if done != ordered {
                return Err(format!(
                    "account {payer} has transfers {ordered:?}, receipts {done:?}"
                ));
            }
        }
        Ok(())
    }

    /// The receipts, in their order, explain every balance that a worker, the feed or the store had.
    fn check_balances(&self) -> Result<(), String> {
        let mut balances = BTreeMap::new();
        let mut statements = Statements::new();
        for receipt in &self.receipts {
            let balance = balances.get(&account(receipt.transfer.from)).copied().unwrap_or(0);
            if receipt.balance != balance {
                return Err(format!("earlier receipts add up to {balance}: {receipt:?}"));
            }
            for (account, amount) in receipt.postings() {
                let balance = balances.entry(account.clone()).or_insert(0);
                *balance += amount;
                statements.entry(account).or_default().push(*balance);
            }
        }
        if balances != self.balances {
            return Err(format!("the store has {:?}, the receipts {balances:?}", self.balances));
        }
        if statements != self.statements {
            return Err(format!("the feed has {:?}, the receipts {statements:?}", self.statements));
        }
        Ok(())
    }
}

/// All records of a topic; none if it does not exist.
async fn records(topic: &Topic) -> Result<Vec<Record>, zmesh::log::Error> {
    let view = match topic.view().await {
        Err(error) if error.code() == zmesh::ErrorCode::TopicUnknown => return Ok(Vec::new()),
        view => view?,
    };
    let mut all = Vec::new();
    let mut next = view.first;
    loop {
        let page = topic.read(next, ReadLimits::default()).await?;
        let Some(last) = page.records.last() else { return Ok(all) };
        next = last.offset + 1;
        all.extend(page.records.into_iter().map(|stored| stored.record));
    }
}

fn decode<T: serde::de::DeserializeOwned>(records: Vec<Record>) -> Vec<T> {
    records.iter().map(|record| serde_json::from_slice(&record.value).unwrap()).collect()
}
