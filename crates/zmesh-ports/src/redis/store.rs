//! Shell: Runs command batches on the store, and tracks `SCAN` cursors.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::sleep;
use uuid::Uuid;

use super::plain_reads;
use crate::kv;
use crate::kv::Kv;
use crate::kv::command::extension::LEVEL;
use crate::kv::redis::args::parsed;
use crate::kv::redis::batch::{Batch, End, Outcome};
use crate::kv::redis::commands;
use crate::kv::redis::reply::Answer;
use crate::port::problem::Problem;

/// The maximum number of cursors kept. The oldest is evicted first.
const CURSORS_MAX: usize = 4_096;
/// The interval between sweeps for expired keys, below the feature level of the replicated clock.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Retry delays while the members of a new cluster agree on their feature level.
const AGREEMENT_PAUSES: [Duration; 20] = [Duration::from_millis(100); 20];
/// The timeout of a batch that flushes the store, which takes seconds for millions of keys.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

/// The port's handle to the store. It is public for the cluster simulation, which has no sockets.
#[doc(hidden)]
pub struct Store {
    pub(super) kv: Kv,
    rng: Mutex<fastrand::Rng>,
    cursors: Mutex<VecDeque<(u64, Bytes)>>,
    /// Whether the members are known to have agreed on feature level 4.
    has_level_4: AtomicBool,
}

impl Store {
    pub(super) fn new(kv: Kv) -> Self {
        let (high, low) = Uuid::new_v4().as_u64_pair();
        Self::with_seed(kv, high ^ low)
    }

    /// Creates a handle whose random choices derive from `seed`.
    pub fn with_seed(kv: Kv, seed: u64) -> Self {
        let (rng, (cursors, has_level_4)) = (fastrand::Rng::with_seed(seed), Default::default());
        Self { kv, rng: Mutex::new(rng), cursors, has_level_4 }
    }

    pub(super) fn has_level_4(&self) -> bool {
        let was_known = self.has_level_4.load(Ordering::Relaxed);
        if !was_known && self.kv.client().agreed_level() >= LEVEL {
            self.has_level_4.store(true, Ordering::Relaxed);
        }
        self.has_level_4.load(Ordering::Relaxed)
    }

    /// Runs a batch. A transaction runs in full; otherwise at least the first command runs. If
    /// `cluster` is given, the batch runs only on that cluster.
    ///
    /// # Errors
    ///
    /// Returns the error reply for the client. It begins with `UNCERTAIN` if the batch may have
    /// taken effect.
    pub async fn run(
        &self,
        batch: &mut Batch,
        mut is_write: bool,
        cluster: Option<Uuid>,
    ) -> Answer<Outcome> {
        let pinned = cluster.map(|cluster| self.kv.of_cluster(cluster));
        let client = pinned.as_ref().unwrap_or(&self.kv).client();
        let patient = flushes(batch).then(|| client.clone().with_timeout(FLUSH_TIMEOUT));
        let (client, mut pauses) = (patient.as_ref().unwrap_or(client), AGREEMENT_PAUSES.iter());
        if !self.has_level_4() && needs_level_4(batch) {
            batch.database.get_or_insert(0);
        }
        let (only_reads, mut has_started) = (!is_write, false);
        loop {
            let now = client.node().wall().unix_ms();
            let is_plain = !is_write && plain_reads::are_all(batch) && self.has_level_4();
            (batch.now, batch.seed) = match is_plain {
                true => plain_reads::time_and_seed(now),
                false => (now, self.rng.lock().u64(..)),
            };
            let answer = match is_write {
                true => client.command(batch.encode()).await,
                false => client.query(batch.encode()).await,
            };
            let (_, applied) =
                answer.map_err(|error| match Problem::from(kv::Error::from(error)) {
                    problem if only_reads => problem.of_read(),
                    problem if has_started => problem.in_part(),
                    problem => problem,
                })?;
            let Ok(outcome) = Outcome::decode(applied.response) else {
                let older = "ERR a member is of an earlier release, or has never started: see `zmesh status` (nothing was done)";
                sleep(*pauses.next().ok_or(older)?).await;
                continue;
            };
            if !outcome.replies.is_empty() || !matches!(outcome.end, End::Writes | End::Again) {
                return Ok(outcome);
            }
            (is_write, has_started) = (true, outcome.end == End::Again);
        }
    }

    pub(super) fn remember_cursors(&self, new: &[(u64, Bytes)]) {
        for (cursor, key) in new {
            let mut cursors = self.cursors.lock();
            cursors.push_front((*cursor, Bytes::copy_from_slice(key)));
            cursors.truncate(CURSORS_MAX);
        }
    }

    /// Returns the key at which a scan resumes.
    pub(super) fn key_of(&self, cursor: &[u8]) -> Answer<Bytes> {
        let known =
            |cursor| self.cursors.lock().iter().find(|it| it.0 == cursor).map(|it| it.1.clone());
        match parsed(cursor) {
            Some(0) => Ok(Bytes::new()),
            cursor => Ok(cursor
                .and_then(known)
                .ok_or("ERR invalid cursor: it is too old, or of another node; begin at 0")?),
        }
    }

    /// Runs a command without arguments and returns its integer reply.
    pub(super) async fn number(&self, name: &'static str) -> Option<u64> {
        let mut batch = Batch { commands: vec![vec![name.into()]], ..Batch::default() };
        parsed(
            self.run(&mut batch, false, None)
                .await
                .ok()?
                .replies
                .first()?
                .strip_prefix(b":")?
                .trim_ascii(),
        )
    }

    /// Periodically deletes expired keys, including those that no client accesses. Writes nothing
    /// while no key has expired. Once the members have agreed on the replicated clock, the leader
    /// expires keys and the port sends nothing.
    pub async fn sweep(&self) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            while self.kv.client().agreed_level() < LEVEL && self.number("_sweep").await == Some(1)
            {
            }
        }
    }
}

fn needs_level_4(batch: &Batch) -> bool {
    let mut found = batch.commands.iter().filter_map(|words| commands::named(words.first()?));
    found.any(|command| command.needs_level_4)
}

fn flushes(batch: &Batch) -> bool {
    let mut names = batch.commands.iter().filter_map(|words| words.first());
    names
        .any(|name| name.eq_ignore_ascii_case(b"flushall") || name.eq_ignore_ascii_case(b"flushdb"))
}
