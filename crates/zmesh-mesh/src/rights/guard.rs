//! Shell: What every part of a node shares to enforce the policy: the current policy, the rate
//! quotas and the record of denials.
//!
//! It does not know the node, so the core's shell can use it. Its locks are leaves: it calls
//! nothing while it holds one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use zmesh_base::{Clock, watch};
use zmesh_protocol::access::{Denied, Meter, Policy, Rights, Verb};

mod denials;

pub use denials::{Denial, Denials};

/// How long an operation waits for the node's first copy of the policy.
pub const POLICY_WAIT: Duration = Duration::from_secs(1);

/// The policy of a node, with its rate quotas and its record of denials.
#[derive(Debug)]
pub struct PolicyGuard {
    clock: Clock,
    /// The policy in effect.
    pub policy: watch::Sender<Arc<Policy>>,
    meter: Mutex<Meter>,
    denied: AtomicU64,
    unreported: Mutex<Denials>,
    has_unreported: Notify,
}

impl PolicyGuard {
    /// A guard that has no policy yet.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            policy: watch::Sender::new(Arc::default()),
            meter: Mutex::default(),
            denied: AtomicU64::new(0),
            unreported: Mutex::default(),
            has_unreported: Notify::new(),
        }
    }

    /// The policy in effect.
    pub fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.policy.borrow())
    }

    /// Notifies of each new policy.
    pub fn changes(&self) -> watch::Receiver<Arc<Policy>> {
        self.policy.subscribe()
    }

    /// Waits for the first copy of the policy, if one is on its way. Until it arrives, the node
    /// refuses every message to or from a client.
    pub async fn first_policy(&self, limit: Duration) {
        let mut policies = self.changes();
        let arrived = policies.wait_for(|policy| !policy.is_pending());
        tokio::time::timeout(limit.min(POLICY_WAIT), arrived).await.ok();
    }

    /// Publishes a policy that the core already has.
    pub fn publish(&self, policy: Arc<Policy>) {
        self.policy.send_replace(policy);
    }

    /// Counts a denial, and queues it for the log output and the audit topic.
    #[cold]
    pub fn denied(&self, denied: &Denied) {
        self.denied.fetch_add(1, Ordering::Relaxed);
        self.unreported.lock().add(denied);
        self.has_unreported.notify_one();
    }

    /// Queues the denials that another node has reported.
    pub fn relay(&self, denials: Denials) {
        self.unreported.lock().extend(denials);
        self.has_unreported.notify_one();
    }

    /// Counts an operation against the rate quotas, and records a denial. Without such a quota, it
    /// takes no lock.
    ///
    /// # Errors
    ///
    /// [`Denied`]: a quota is used up.
    #[inline]
    pub fn charge(&self, rights: &Rights, uses: &[(Verb, impl AsRef<[u8]>)]) -> Result<(), Denied> {
        if !rights.has_rate_quota() {
            return Ok(());
        }
        let charged = self.meter.lock().charge(self.clock.now(), rights, uses);
        charged.inspect_err(|denied| self.denied(denied))
    }

    /// Checks the right, charges the rate quotas, and records a denial.
    ///
    /// # Errors
    ///
    /// [`Denied`]: the right is missing, or a quota is used up.
    #[inline]
    pub fn admit(&self, rights: &Rights, verb: Verb, name: &[u8]) -> Result<(), Denied> {
        rights.check(verb, name).inspect_err(|denied| self.denied(denied))?;
        self.charge(rights, &[(verb, name)])
    }

    /// The number of denials since the node started.
    pub fn denied_total(&self) -> u64 {
        self.denied.load(Ordering::Relaxed)
    }

    /// Waits for denials, and takes those since the last call.
    pub async fn take_denials(&self) -> Denials {
        loop {
            self.has_unreported.notified().await;
            let denials = std::mem::take(&mut *self.unreported.lock());
            if !denials.is_empty() {
                return denials;
            }
        }
    }
}
