//! Collects the entries of a long reply page by page, within the memory budget.
//!
//! A small entry takes ten times more memory as a [`Reply`], so it is encoded immediately.
//! A large one keeps its value in the buffer that it shares with other readers.
//!
//! Pure.

use bytes::BytesMut;

use crate::kv::redis::reply::Reply;
use crate::memory::{Priority, SMALL_BYTES_MAX};
use crate::port::caller::Caller;
use crate::port::charge::Charge;
use crate::port::problem::Problem;

/// The entries so far. Their encoding must be the same in RESP2 and RESP3.
#[derive(Default)]
pub(super) struct StreamEntries {
    count: usize,
    pages: Vec<Vec<Reply>>,
    /// The memory of the runs that are too small to be shared, and its reservation.
    memory: usize,
    charge: Charge,
}

impl StreamEntries {
    /// Adds a page of entries, each with the size of its strings that are slices of the page.
    pub(super) fn add(
        &mut self,
        caller: &Caller,
        page: impl Iterator<Item = (Reply, usize)>,
    ) -> Result<(), Problem> {
        let mut runs = Vec::new();
        let mut encoded = BytesMut::new();
        for (entry, borrowed) in page {
            self.count += 1;
            if borrowed > SMALL_BYTES_MAX {
                runs.extend([self.seal(caller, &mut encoded)?, entry]);
            } else {
                entry.write(false, &mut encoded);
            }
        }
        runs.push(self.seal(caller, &mut encoded)?);
        self.pages.push(runs);
        Ok(())
    }

    /// Moves encoded entries into a buffer of their exact size, and charges it.
    fn seal(&mut self, caller: &Caller, encoded: &mut BytesMut) -> Result<Reply, Problem> {
        let mut run = encoded.to_vec().into();
        if encoded.len() > SMALL_BYTES_MAX {
            run = caller.budget().share(run, caller.priority(Priority::Reply))?;
        } else {
            self.memory += encoded.len();
            self.charge.set(caller, Priority::Reply, self.memory)?;
        }
        encoded.clear();
        Ok(Reply::Encoded(run))
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns the array of all entries. `is_reverse` reverses only the order of the pages.
    pub(super) fn into_reply(mut self, is_reverse: bool) -> Reply {
        if is_reverse {
            self.pages.reverse();
        }
        Reply::Runs(self.count, self.pages.into_iter().flatten().collect())
    }
}
