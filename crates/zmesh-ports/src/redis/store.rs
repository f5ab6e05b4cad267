//! Shell: Runs command batches on the store.

mod plain_reads;
mod reply_memory;
mod spool;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use reply_memory::{PopQueue, has_pop};
use tokio::time::{Instant, sleep};
use uuid::Uuid;
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_base::limit::{OUTAGE_MAX, SPOOL_TTL};
use zmesh_client::replica::caller::{has_caller_left, until_caller_gives_up};
use zmesh_mesh::internals::*;
use zmesh_node::__private::{always_in_session, has_leader};

use super::scalars::scalars;
use crate::access::Identity;
use crate::error::{Effect, ErrorCode};
use crate::kv::redis::batch::{BatchEnd, Outcome, RedisBatch, SpooledOutcome};
use crate::kv::redis::cost;
use crate::kv::redis::reply::{Answer, Error, ErrorClass};
use crate::kv::redis::scripts::needs_lua;
use crate::kv::{self, Kv};
use crate::memory::SMALL_BYTES_MAX;
use crate::port::problem::Problem;
use crate::replica::{Applied, Client};

/// The timeout of a batch that may be slow. It ends after the usual one without a leader, unless it
/// may have been applied.
const SLOW_TIMEOUT: Duration = Duration::from_secs(60);
const USUAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a command waits for other replies to free their memory, before it runs again.
const MEMORY_BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(10, 500);
/// How long it does so in all. The replies of a port that has died are freed when they expire.
const MEMORY_TIMEOUT: Duration = SPOOL_TTL.saturating_mul(2);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
const UNDECODABLE_READ: &str = "ERR the store's response cannot be decoded";
const UNDECODABLE_WRITE: Error = Error::classified(
    ErrorClass::Uncertain,
    "UNCERTAIN the store's response cannot be decoded, so the command may have run",
);

/// The port's handle to the store. It is public for the cluster simulation, which has no sockets.
pub struct Store {
    pub(super) kv: Kv,
    rng: Mutex<fastrand::Rng>,
    /// The feature level that the members are known to have agreed on.
    level: Arc<AtomicU32>,
    /// How many keys the reads of this port have found, and missed.
    pub(super) lookups: Arc<[AtomicU64; 2]>,
    pops: Arc<PopQueue>,
    /// How long a slow batch that has had no effect waits for a leader. It is sent again meanwhile.
    leader_timeout: Duration,
}

impl Store {
    pub(super) fn new(kv: Kv, delay: Option<Duration>) -> Self {
        let (high, low) = Uuid::new_v4().as_u64_pair();
        let store = Self::with_seed(kv, high ^ low);
        delay.map(|delay| store.waiting(delay)).unwrap_or(store)
    }

    /// Returns a handle whose commands wait this long for a leader.
    #[must_use]
    pub fn waiting(&self, timeout: Duration) -> Self {
        Self { leader_timeout: timeout, ..self.with_kv(self.kv.clone().with_timeout(timeout)) }
    }

    /// Creates a handle whose random choices derive from `seed`.
    pub fn with_seed(kv: Kv, seed: u64) -> Self {
        let rng = fastrand::Rng::with_seed(seed);
        let (level, lookups, pops) = Default::default();
        Self {
            kv: always_in_session(kv),
            rng: Mutex::new(rng),
            level,
            lookups,
            pops,
            leader_timeout: USUAL_TIMEOUT,
        }
    }

    pub(super) fn on_behalf_of(&self, identity: &Identity) -> Self {
        self.with_kv(self.kv.on_behalf_of(identity.clone()))
    }

    fn with_kv(&self, kv: Kv) -> Self {
        Self {
            kv,
            rng: Mutex::new(self.rng.lock().fork()),
            level: Arc::clone(&self.level),
            lookups: Arc::clone(&self.lookups),
            pops: Arc::clone(&self.pops),
            leader_timeout: self.leader_timeout,
        }
    }

    pub(super) fn seed(&self) -> u64 {
        self.rng.lock().u64(..)
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        feature.is_enabled_at(self.level.load(Ordering::Relaxed)) || {
            let agreed = self.kv.client().agreed_level();
            feature.is_enabled_at(self.level.fetch_max(agreed, Ordering::Relaxed).max(agreed))
        }
    }

    /// Runs a batch. A transaction runs in full; otherwise at least the first command runs. If
    /// `cluster` is given, the batch runs only on that cluster.
    ///
    /// # Errors
    ///
    /// Returns the error reply for the client. Its class is `Uncertain` if the batch may have taken
    /// effect.
    pub async fn run(
        &self,
        batch: &mut RedisBatch,
        is_write: bool,
        cluster: Option<Uuid>,
    ) -> Answer<Outcome> {
        self.send(batch, is_write, cluster, true).await
    }

    /// Runs a write that waits through an outage. The port does not need it, but it is released.
    ///
    /// # Errors
    ///
    /// As for [`run`](Self::run).
    pub async fn run_through_outage(&self, batch: &mut RedisBatch) -> Answer<Outcome> {
        let store = self.waiting(OUTAGE_MAX);
        let began = Instant::now();
        loop {
            let outcome = store.run(batch, true, None).await;
            // The parts of a large write expire while this port alone is cut off.
            let may_repeat =
                outcome.as_ref().is_err_and(|it| it.class() == ErrorClass::Unavailable);
            if !may_repeat || began.elapsed() >= OUTAGE_MAX {
                return outcome;
            }
            sleep(USUAL_TIMEOUT).await;
        }
    }

    /// Runs a batch as a query. It ends with [`BatchEnd::Writes`] instead of writing.
    pub(super) async fn probe(&self, batch: &mut RedisBatch) -> Answer<Outcome> {
        self.send(batch, false, None, false).await
    }

    async fn send(
        &self,
        batch: &mut RedisBatch,
        mut is_write: bool,
        cluster: Option<Uuid>,
        may_write: bool,
    ) -> Answer<Outcome> {
        let pinned = cluster.map(|cluster| self.kv.of_cluster(cluster));
        let client = pinned.as_ref().unwrap_or(&self.kv).client();
        batch.database.get_or_insert(0);
        batch.allows_spooling = true;
        let only_reads = !is_write;
        // A pop that timed out behind other commands would lose what it takes.
        let mut is_slow = may_be_slow(batch) || (is_write && has_pop(batch));
        let mut memory_pauses = self.memory_pauses();
        // `SCRIPT KILL` knows a script by the seed of its batch.
        let kept_seed = (is_slow && has_script(batch)).then(|| self.seed());
        loop {
            self.pops.take_turn(batch).await;
            let now = client.node().wall().unix_ms();
            (batch.now, batch.seed) =
                kept_seed.map_or_else(|| self.time_and_seed(batch, is_write, now), |it| (now, it));
            batch.commits_messages = is_slow && is_write;
            let applied = if is_slow {
                request_slowly(client, batch, is_write, self.leader_timeout).await
            } else {
                request(client, batch, is_write).await
            };
            // Large replies make the session run its writes oldest first. A quick one must then be
            // able to wait as long as the slow ones before it.
            if !is_slow && applied.as_ref().is_err_and(is_session_full) {
                is_slow = true;
                continue;
            }
            let mut applied =
                applied.map_err(|problem| if only_reads { problem.of_read() } else { problem })?;
            if let Some(spooled) = SpooledOutcome::decode(&applied.response) {
                applied.response = spool::fetch(client, spooled, only_reads).await?;
            }
            if !only_reads && applied.response.len() > SMALL_BYTES_MAX {
                let secured = self.pops.secure(client.node().budget(), batch, applied.response);
                applied.response = Box::pin(secured).await;
            }
            let Ok(mut outcome) = Outcome::decode(applied.response) else {
                return Err(if is_write { UNDECODABLE_WRITE } else { UNDECODABLE_READ.into() });
            };
            if let BatchEnd::Failed(error) = &outcome.end
                && batch.watched.is_none()
                && spool::is_needed(batch)
            {
                return Err(error.clone());
            }
            if let BatchEnd::Blocked(blocked) = &mut outcome.end {
                blocked.index = applied.index;
            }
            let is_unfinished = matches!(outcome.end, BatchEnd::Writes | BatchEnd::Again);
            if !(is_unfinished && outcome.replies.is_empty() && may_write) {
                self.count_lookups(&outcome);
                return Ok(outcome);
            }
            is_write = true;
            if outcome.end == BatchEnd::Again {
                Box::pin(await_memory(memory_pauses.next())).await?;
            }
        }
    }

    fn count_lookups(&self, outcome: &Outcome) {
        for (total, count) in self.lookups.iter().zip(outcome.lookups) {
            if count > 0 {
                total.fetch_add(count.into(), Ordering::Relaxed);
            }
        }
    }

    fn memory_pauses(&self) -> impl Iterator<Item = Duration> {
        let pauses = (0..).map(|retries| MEMORY_BACKOFF.delay(retries, self.rng.lock().f64()));
        pauses.scan(MEMORY_TIMEOUT, |left, pause| {
            *left = left.checked_sub(pause)?;
            Some(pause)
        })
    }

    fn time_and_seed(&self, batch: &RedisBatch, is_write: bool, now: u64) -> (u64, u64) {
        // In the spool, the seed identifies a batch.
        let is_plain = !is_write && plain_reads::are_all(batch) && !spool::is_needed(batch);
        if is_plain { plain_reads::time_and_seed(now) } else { (now, self.seed()) }
    }

    /// Runs one command that the port itself needs, and returns the content of its reply, which is a
    /// number or a string.
    pub(super) async fn ask(&self, words: Vec<Bytes>) -> Answer<Bytes> {
        let mut batch = RedisBatch { commands: vec![words], ..RedisBatch::default() };
        let reply = self.run(&mut batch, false, None).await?.replies.pop().unwrap_or_default();
        match reply.strip_prefix(b"-") {
            Some(error) => Err(String::from_utf8_lossy(error.trim_ascii()).into_owned().into()),
            None => Ok(scalars(reply).pop().unwrap_or_default()),
        }
    }
}

/// Sends a batch as a command or a query. The leader prepares a command that has scripts.
async fn request(client: &Client, batch: &RedisBatch, is_write: bool) -> Result<Applied, Problem> {
    let answer = match is_write {
        true if has_script(batch) => client.command(batch.encode_scripted()).await,
        true => client.command(batch.encode()).await,
        false => client.query(batch.encode()).await,
    };
    Ok(answer.map_err(kv::Error::from)?.1)
}

/// Like [`request`], for a batch that may be slow or larger than a message.
#[erased]
async fn request_slowly(
    client: &Client,
    batch: &RedisBatch,
    is_write: bool,
    leader_timeout: Duration,
) -> Result<Applied, Problem> {
    let client = &client.clone().with_timeout(SLOW_TIMEOUT.max(leader_timeout));
    let began = Instant::now();
    loop {
        let had_leader = has_leader(client);
        let applied = attempt_slowly(client, batch, is_write).await;
        let may_pass = |code: ErrorCode| code.is_retryable() || code == ErrorCode::NoReplica;
        let is_unsent =
            |it: &Problem| !is_write || (it.effect == Effect::None && may_pass(it.code));
        // A leader may have appeared after the attempt's last try.
        let lacked_leader = !had_leader || !has_leader(client);
        let awaits_leader = lacked_leader && applied.as_ref().is_err_and(is_unsent);
        if !awaits_leader || has_caller_left() || began.elapsed() + USUAL_TIMEOUT > leader_timeout {
            return applied;
        }
        sleep(LEADER_POLL_INTERVAL).await;
    }
}

/// Ends after the usual timeout without a leader. A write that may have been applied then waits
/// through the outage instead.
async fn attempt_slowly(
    client: &Client,
    batch: &RedisBatch,
    is_write: bool,
) -> Result<Applied, Problem> {
    let leaderless = async {
        let mut time = Duration::ZERO;
        while time < USUAL_TIMEOUT {
            sleep(LEADER_POLL_INTERVAL).await;
            time = if has_leader(client) { Duration::ZERO } else { time + LEADER_POLL_INTERVAL };
        }
    };
    let work = pin!(async {
        if spool::is_needed(batch) {
            spool::run(client, batch, has_script(batch)).await
        } else {
            request(client, batch, is_write).await
        }
    });
    until_caller_gives_up(leaderless, work).await
}

/// Waits before a batch runs again. A pop for a client that has left would lose what it takes.
async fn await_memory(pause: Option<Duration>) -> Result<(), Problem> {
    let busy = || Problem::busy("other replies have taken the memory");
    sleep(pause.ok_or_else(busy)?).await;
    if has_caller_left() { Err(busy()) } else { Ok(()) }
}

fn is_session_full(problem: &Problem) -> bool {
    (problem.code, problem.effect) == (ErrorCode::SessionFull, Effect::None)
}

fn has_script(batch: &RedisBatch) -> bool {
    batch.commands.iter().any(|words| needs_lua(words))
}

fn may_be_slow(batch: &RedisBatch) -> bool {
    batch.commands.iter().any(|words| needs_lua(words) || cost::may_be_slow(words))
        || batch.watched.is_some()
        || spool::is_needed(batch)
}
