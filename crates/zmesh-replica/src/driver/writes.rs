//! Shell: Waits for the disk, with as few wake-ups as the replica's other work allows.
//!
//! Invariant: nothing reads the log while the writing thread may have it locked, because a hung
//! disk would then block the replica's thread.
//!
//! A driver that waits for too long withdraws what it has published about the leader, and fails
//! the waiting operations. Its node then relays them, as for any replica without a leader.

use std::pin::pin;
use std::time::Duration;

use super::ReplicaDriver;
use super::handle::{DriverHandle, Leadership};
use super::mesh::NodeAccess;
use super::ticket::ReplyTicket;
use crate::consensus::{Persist, Role};
use crate::core::Core;
use crate::disk::writer::{Begun, FinishedWrite, Syncing};
use crate::machine::StateMachine;
use crate::status::InSync;
use crate::time::Time;
use crate::turn::{TaskDone, TurnWork};

/// How often a replica that is blocked on disk answers status requests.
const SILENCE_MAX: Duration = Duration::from_millis(200);
/// The number of committed entries from which applying them during a sync is worth a wake-up.
const OVERLAPPED_FROM: u64 = 16;

impl<M: StateMachine + Send + 'static, N: NodeAccess> ReplicaDriver<'_, M, N> {
    /// Starts a write, and returns once the log can be read again.
    pub(super) async fn write(&mut self, work: &mut TurnWork, persist: Persist) {
        let has_work = self.core.has_more() || self.core.unapplied() >= OVERLAPPED_FROM;
        let sleeps_through = self.waiting.is_fast() && !has_work && self.arm_timer();
        self.mesh.expect_pause(self.waiting.worth_polling());
        let mut syncing = match self.waiting.write(self.store.writer(), persist).await {
            Begun::Done(written) => return self.written(work, written),
            Begun::Syncing(syncing) => syncing,
        };
        if sleeps_through && let Some(written) = self.sleep_through(&mut syncing).await {
            return self.written(work, written);
        }
        self.publisher.during(&mut self.core, &self.mesh, syncing.readable()).await;
        self.syncing = Some(syncing);
        work.writing();
    }

    pub(super) fn written(&mut self, work: &mut TurnWork, written: FinishedWrite) {
        let (persist, result) = written;
        self.mesh.expect_pause(Duration::ZERO);
        let done = TaskDone::Written(persist, result);
        work.done(&mut self.core, &self.store, &mut self.unwritten, done);
    }

    /// Waits for the end of a write, unless another turn is due first. This saves the wake-up at
    /// the start of the sync.
    async fn sleep_through(&mut self, syncing: &mut Syncing) -> Option<FinishedWrite> {
        tokio::select! {
            biased;
            written = self.waiting.finish(syncing) => return Some(written),
            () = self.shared.wake.notified() => {}
            () = &mut self.timer => {}
        }
        // The next turn must not wait for another notification.
        self.shared.wake.notify_one();
        None
    }
}

/// Keeps a driver's handle current, also while the driver waits for the disk.
pub(super) struct ProgressPublisher<'a> {
    pub(super) name: &'static str,
    pub(super) shared: &'a DriverHandle,
    pub(super) stall_timeout: Duration,
}

impl ProgressPublisher<'_> {
    /// Records a turn, during which a write may be `syncing`.
    pub(super) fn turned(&self, now: Time, syncing: Option<&Syncing>) {
        let is_hung = syncing.is_some_and(|it| now - it.began() >= self.stall_timeout);
        self.shared.pulse.extend(now + self.stall_timeout);
        self.shared.pulse.set_disk_hung(self.name, is_hung);
    }

    /// Waits for disk I/O, answering status requests from the cached status meanwhile. A fresh
    /// status would need the log, which the writing thread has locked.
    pub(super) async fn during<M: StateMachine, D>(
        &self,
        core: &mut Core<M, ReplyTicket>,
        mesh: &impl NodeAccess,
        done: impl Future<Output = D>,
    ) -> D {
        let mut done = pin!(done);
        let mut withdrawn = None;
        let done = loop {
            if let Ok(done) = tokio::time::timeout(SILENCE_MAX, &mut done).await {
                break done;
            }
            if self.shared.is_blocked() {
                withdrawn.get_or_insert_with(|| self.withdraw(core, mesh));
                self.shared.refuse_operations();
            }
            self.shared.answer_from_cache();
        };
        // Operations are admitted by the published role, so it returns before they do.
        if let Some((leadership, in_sync)) = withdrawn {
            mesh.announce_leadership(leadership);
            self.shared.in_sync.send_replace(in_sync);
        }
        self.shared.pulse.extend(self.shared.clock.now() + self.stall_timeout);
        done
    }

    /// Returns what was published before.
    fn withdraw<M: StateMachine>(
        &self,
        core: &mut Core<M, ReplyTicket>,
        mesh: &impl NodeAccess,
    ) -> (Leadership, InSync) {
        self.shared.pulse.set_disk_hung(self.name, true);
        let leadership = self.shared.leadership();
        let term = leadership.term;
        mesh.announce_leadership(Leadership { role: Some(Role::Follower), term, leader: None });
        let in_sync = self.shared.in_sync.send_replace(InSync::default());
        core.release_callers();
        core.take_done().into_iter().for_each(|answer| answer.ticket.answer(answer.result));
        (leadership, in_sync)
    }
}
