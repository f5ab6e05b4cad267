//! Shell: A member of a group: fetches records, sends signs of life, and leaves in good order.
//!
//! One task fetches, so that dropping a call loses no record; another sends the signs of life. Both end with
//! the member.
//!
//! Invariant: a record that was fetched is returned by a call, or given back to the group.

use std::collections::VecDeque;
use std::future::poll_fn;
#[cfg(feature = "stream")]
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::{AbortHandle, JoinHandle};

use super::delivery::{Delivery, Settler, Ticket, pass_on};
use super::error::GroupError;
use super::group::{Group, invalid};
use crate::id::NodeId;
use crate::log::consumers::GroupCommand;
use crate::log::consumers::Refusal;
use crate::log::consumers::{BATCH_MAX, GroupOptions};
use crate::log::consumers::{Delivered, GroupResponse, Settlement};
use crate::log::{self, Error, ReadLimits};
use crate::time::Clock;

/// Wait before the next fetch after one that returned nothing or failed. It doubles up to one second.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Signs of life within the session timeout of a member.
const SIGNS_OF_LIFE: u32 = 4;
/// Records between two wanted ones that are read with them rather than with a separate request.
const GAP_MAX: u64 = 16;

/// The options with which a member joins; made by [`Group::member`].
#[derive(Clone, Debug)]
#[must_use = "nobody has joined until `join` is called"]
pub struct MemberBuilder {
    group: Group,
    name: String,
    prefetch: u32,
}

/// A member of a group. It sends signs of life as long as it exists.
///
/// Dropping it leaves the group in the background, as [`leave`](Self::leave) does.
///
/// # Examples
///
/// ```no_run
/// # async fn example(group: zmesh::log::groups::Group) -> Result<(), zmesh::log::groups::GroupError> {
/// let mut member = group.member("w1").join().await?;
/// for _ in 0..10 {
///     let delivery = member.next().await?;
///     println!("{:?}, try {}", delivery.record.value, delivery.tries);
///     delivery.ack().await?;
/// }
/// member.leave().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Member {
    records: mpsc::Receiver<Result<Delivery, GroupError>>,
    wanted: Arc<Wanted>,
    /// Dropping this makes the task leave the group.
    stop: oneshot::Sender<()>,
    left: JoinHandle<Result<(), GroupError>>,
    /// Set while the stream waits for a record.
    waits: Option<Waits>,
    /// The stream has returned its last error.
    #[cfg(feature = "stream")]
    has_ended: bool,
}

/// What the application wants from the member's tasks, and the member's present id.
#[derive(Debug)]
struct Wanted {
    /// The number of records that the application waits for.
    records: AtomicU32,
    changed: Notify,
    /// Notified when the group does not know the member any more.
    lost: Notify,
    /// The id of the member, which changes when it has to join again.
    member: AtomicU64,
    clock: Clock,
}

impl Group {
    /// Joins the group under a name of letters, digits, `.`, `_` and `-`. A group that does not exist is
    /// created with default options. A member with the same name is replaced.
    pub fn member(&self, name: impl Into<String>) -> MemberBuilder {
        MemberBuilder::new(self.clone(), name.into())
    }
}

impl MemberBuilder {
    pub(crate) fn new(group: Group, name: String) -> Self {
        Self { group, name, prefetch: 0 }
    }

    /// Records that are fetched ahead [default: 0; at most 1,024]. More is faster for many small records. But
    /// they wait for this member while others may be idle, and their [time](GroupOptions::ack_timeout) is
    /// running; when it is up they are given back.
    pub fn prefetch(mut self, records: u32) -> Self {
        self.prefetch = records.min(u32::try_from(BATCH_MAX).unwrap_or(u32::MAX));
        self
    }

    /// Joins the group. Needs a tokio runtime, on which the member's tasks run.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; with [`Effect::Unknown`](crate::error::Effect::Unknown) an unused member may be left in the
    /// group until its session times out.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: an unused member may be left in the group until its session
    /// times out.
    pub async fn join(self) -> Result<Member, GroupError> {
        let Self { group, name, prefetch } = self;
        // Ids of members are valid in one cluster only; in another one the member has to join anew.
        let group = group.pinned().await?;
        let (member, options) = join(&group, &name).await?;
        let wanted = Wanted {
            records: AtomicU32::new(0),
            changed: Notify::new(),
            lost: Notify::new(),
            member: AtomicU64::new(member),
            clock: group.topic().clock(),
        };
        let wanted = Arc::new(wanted);
        let (settler, said) = mpsc::unbounded_channel();
        let (out, records) = mpsc::channel(BATCH_MAX);
        let (stop, stopped) = oneshot::channel();
        let alive = tokio::spawn(keep_alive(group.clone(), Arc::clone(&wanted), options));
        let task = Task {
            settled: tokio::spawn(pass_on(group.clone(), said)),
            alive: alive.abort_handle(),
            wanted: Arc::clone(&wanted),
            group,
            name,
            options,
            prefetch,
            settler,
            out,
        };
        Ok(Member {
            records,
            wanted,
            stop,
            left: tokio::spawn(task.run(stopped)),
            waits: None,
            #[cfg(feature = "stream")]
            has_ended: false,
        })
    }
}

impl Member {
    /// The next record; waits until there is one.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; after a [retryable](GroupError::is_retryable) one, call it again. After any other the
    /// member has left, such as after [`Refusal::NoGroup`] when the group was deleted, after
    /// [`GroupError::TopicRemade`] when its topic was deleted and made again, and after [`OtherCluster`](crate::replica::ClientError::OtherCluster) when there is another cluster. To continue
    /// there, join again.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing: the next call returns the record.
    pub async fn next(&mut self) -> Result<Delivery, GroupError> {
        self.waits = None;
        let Self { records, wanted, .. } = self;
        let _waits = wanted.want(1);
        poll_fn(|cx| poll_receive(records, wanted, cx)).await
    }

    /// Returns at least one record and at most `max` (up to 1,024): as many as there are without waiting for
    /// more.
    ///
    /// # Errors
    ///
    /// As [`next`](Self::next).
    ///
    /// # Cancel safety
    ///
    /// As [`next`](Self::next).
    pub async fn fetch(&mut self, max: usize) -> Result<Vec<Delivery>, GroupError> {
        self.waits = None;
        let Self { records, wanted, .. } = self;
        let max = max.clamp(1, BATCH_MAX);
        let _waits = wanted.want(u32::try_from(max).unwrap_or(1));
        let mut fetched = vec![poll_fn(|cx| poll_receive(records, wanted, cx)).await?];
        while fetched.len() < max {
            match records.try_recv() {
                Ok(Ok(delivery)) if wanted.is_current(&delivery) => fetched.push(delivery.seen()),
                Ok(Ok(_of_an_earlier_life)) => {}
                Ok(Err(_)) | Err(_) => break,
            }
        }
        Ok(fetched)
    }

    /// Leaves the group in good order: stops fetching, gives back the records that the application has not
    /// received, which does not count as a try, and waits until the others are settled or dropped, at most
    /// for the [time](GroupOptions::ack_timeout) that a record may be with a member.
    ///
    /// # Errors
    ///
    /// [`GroupError`]: the group was not told, and will notice it by the session timeout.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not stop the member from leaving.
    pub async fn leave(self) -> Result<(), GroupError> {
        let Self { records, stop, left, .. } = self;
        drop((records, stop));
        left.await.unwrap_or(Err(GroupError::Left))
    }
}

impl Wanted {
    /// Asks for records as long as the returned value exists.
    fn want(self: &Arc<Self>, records: u32) -> Waits {
        self.records.store(records, Ordering::Relaxed);
        self.changed.notify_one();
        Waits(Arc::clone(self))
    }

    /// Whether a delivery was made to the present id of the member, and its time is not up. Otherwise another
    /// member may have the record by now, or have finished it.
    fn is_current(&self, delivery: &Delivery) -> bool {
        delivery.member() == self.member() && self.clock.now() < delivery.ends()
    }

    fn member(&self) -> u64 {
        self.member.load(Ordering::Relaxed)
    }
}

/// Exists while a caller waits for records.
#[derive(Debug)]
struct Waits(Arc<Wanted>);

impl Drop for Waits {
    fn drop(&mut self) {
        self.0.records.store(0, Ordering::Relaxed);
    }
}

/// The next record that belongs to this member. Records that have waited here for too long are given back.
fn poll_receive(
    records: &mut mpsc::Receiver<Result<Delivery, GroupError>>,
    wanted: &Wanted,
    cx: &mut Context<'_>,
) -> Poll<Result<Delivery, GroupError>> {
    loop {
        let delivery = ready!(records.poll_recv(cx)).unwrap_or(Err(GroupError::Left))?;
        // There is room for another.
        wanted.changed.notify_one();
        if wanted.is_current(&delivery) {
            return Poll::Ready(Ok(delivery.seen()));
        }
    }
}

#[cfg(feature = "stream")]
impl futures_core::Stream for Member {
    type Item = Result<Delivery, GroupError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let Self { records, wanted, waits, .. } = &mut *self;
        waits.get_or_insert_with(|| wanted.want(1));
        let next = ready!(poll_receive(records, wanted, cx));
        self.waits = None;
        self.has_ended = next.as_ref().is_err_and(|error| !error.is_retryable());
        Poll::Ready(Some(next))
    }
}

pub(super) async fn join(group: &Group, name: &str) -> Result<(u64, GroupOptions), GroupError> {
    let command = GroupCommand::Join { group: group.name().to_owned(), name: name.to_owned() };
    match group.command(&command).await? {
        (_, GroupResponse::Joined { member, options }) => Ok((member, options)),
        (node, _) => Err(invalid(node)),
    }
}

/// Sends signs of life, and tells the member's task if the group does not know the member any more. Failed
/// ones are repeated.
async fn keep_alive(group: Group, wanted: Arc<Wanted>, options: GroupOptions) {
    loop {
        tokio::time::sleep(options.session_timeout / SIGNS_OF_LIFE).await;
        let (group_name, member) = (group.name().to_owned(), wanted.member());
        let alive = GroupCommand::KeepAlive { group: group_name, member };
        if let Err(error) = group.done(&alive).await {
            tracing::debug!(group = group.name(), member, %error, "no sign of life");
            if is_unknown(&error) {
                wanted.lost.notify_one();
            }
        }
    }
}

/// The task that fetches records until it is stopped, and then leaves the group.
struct Task {
    group: Group,
    name: String,
    options: GroupOptions,
    prefetch: u32,
    wanted: Arc<Wanted>,
    settler: Settler,
    settled: JoinHandle<()>,
    alive: AbortHandle,
    out: mpsc::Sender<Result<Delivery, GroupError>>,
}

impl Task {
    async fn run(self, mut stop: oneshot::Receiver<()>) -> Result<(), GroupError> {
        let (mut pause, mut is_likely) = (PAUSE_MIN, false);
        let ended = loop {
            // Only the wait can be interrupted, so fetched records are never lost.
            let waited = tokio::select! {
                biased;
                _ = &mut stop => break Ok(()),
                waited = self.wait(is_likely) => waited,
            };
            let fetched = match (waited, self.room()) {
                (Ok(true), 1..) => self.fetch().await,
                // There was nothing for long, or no record is wanted any more.
                (Ok(_), _) => continue,
                (Err(error), _) => Err(error),
            };
            match self.judge(fetched).await {
                Ok(has_some) => is_likely = has_some,
                Err(error) => break Err(error),
            }
            if is_likely {
                pause = PAUSE_MIN;
                continue;
            }
            tokio::select! {
                biased;
                _ = &mut stop => break Ok(()),
                () = tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)) => {}
            }
            pause = (pause * 2).min(PAUSE_MAX);
        };
        self.leave(ended).await
    }

    /// Waits until records are wanted and there are some, which is likely right after a fetch that returned
    /// some; returns false if there were none for long.
    async fn wait(&self, is_likely: bool) -> Result<bool, GroupError> {
        loop {
            let changed = self.wanted.changed.notified();
            if self.room() > 0 {
                break;
            }
            changed.await;
        }
        if is_likely {
            return Ok(true);
        }
        tokio::select! {
            biased;
            () = self.wanted.lost.notified() => Err(Refusal::NotMember.into()),
            ready = self.group.ready(self.wanted.member()) => ready,
        }
    }

    /// The number of wanted records that are not there yet.
    fn room(&self) -> u32 {
        let wanted = self.wanted.records.load(Ordering::Relaxed).max(self.prefetch);
        let here = self.out.max_capacity() - self.out.capacity();
        wanted.saturating_sub(u32::try_from(here).unwrap_or(u32::MAX))
    }

    /// Fetches records and passes them on; returns whether there were any.
    async fn fetch(&self) -> Result<bool, GroupError> {
        let (group, member) = (self.group.name().to_owned(), self.wanted.member());
        // The group counts from when it assigns them, which is later.
        let ends = self.wanted.clock.now() + self.options.ack_timeout;
        let max = self.room();
        let fetched = self.group.command(&GroupCommand::Fetch { group, member, max }).await?;
        let (node, GroupResponse::Fetched(fetched)) = fetched else {
            return Err(invalid(fetched.0));
        };
        let has_some = !fetched.is_empty();
        let ticket = |delivered: &Delivered| {
            let Delivered { offset, delivery, .. } = *delivered;
            Ticket::new(Settlement { offset, delivery }, member, ends, self.settler.clone())
        };
        // If anything fails from here on, dropped tickets give the records back.
        let mut fetched: Vec<_> = fetched.iter().map(|of| (*of, ticket(of))).collect();
        fetched.sort_by_key(|(delivered, _)| delivered.offset);
        self.read(node, member, VecDeque::from(fetched)).await?;
        Ok(has_some)
    }

    /// Reads the records that were fetched and passes them on.
    async fn read(
        &self,
        node: NodeId,
        member: u64,
        mut fetched: VecDeque<(Delivered, Ticket)>,
    ) -> Result<(), GroupError> {
        while let Some(from) = fetched.front().map(|(delivered, _)| delivered.offset) {
            let records = run(fetched.iter().map(|(delivered, _)| delivered.offset));
            let limits = ReadLimits { records, ..ReadLimits::default() };
            let (records, headers, gaps) =
                match self.group.topic().read_of(None, from, limits).await {
                    // The topic was created again since the member joined, so the group is a new one too.
                    Ok((origin, ..)) if origin.id > member => return Err(Refusal::NotMember.into()),
                    Ok((_, found, headers)) => (found.records, headers, found.gaps),
                    Err(Error::Refused(log::Refusal::OffsetTooOld { first })) if first > from => {
                        // The topic has dropped these records, and the group will do so too.
                        fetched.retain(|(delivered, _)| delivered.offset >= first);
                        continue;
                    }
                    Err(error) => return Err(error.into()),
                };
            if records.first().is_none_or(|first| first.offset != from && !gaps) {
                return Err(invalid(node));
            }
            for (stored, headers) in records.into_iter().zip(headers) {
                // Missing records were replaced by later ones with the same key.
                let is_gone = |(delivered, _): &(Delivered, _)| delivered.offset < stored.offset;
                while fetched.front().is_some_and(is_gone) {
                    fetched.pop_front().into_iter().for_each(|(_, ticket)| ticket.gone());
                }
                let is_next = |(delivered, _): &(Delivered, _)| delivered.offset == stored.offset;
                if fetched.front().is_some_and(is_next)
                    && let Some((delivered, ticket)) = fetched.pop_front()
                {
                    let delivery = Delivery::new(stored, headers, delivered.tries, ticket);
                    // If the member was dropped, the record is given back.
                    let _ignored = self.out.send(Ok(delivery)).await;
                }
            }
        }
        Ok(())
    }

    /// Decides what an error means: a temporary one does not end the member.
    async fn judge(&self, fetched: Result<bool, GroupError>) -> Result<bool, GroupError> {
        let error = match fetched {
            Ok(has_some) => return Ok(has_some),
            Err(error) if is_unknown(&error) => match self.rejoin().await {
                Ok(()) => return Ok(false),
                Err(error) => error,
            },
            Err(error) => error,
        };
        if !error.is_retryable() {
            return Err(error);
        }
        tracing::debug!(group = self.group.name(), member = self.name, %error, "cannot fetch");
        if self.wanted.records.load(Ordering::Relaxed) > 0 {
            let _ignored = self.out.send(Err(error)).await;
        }
        Ok(false)
    }

    /// The replica does not know the member: it may lag, the member may have been silent for too long, or
    /// another one may have replaced it.
    async fn rejoin(&self) -> Result<(), GroupError> {
        let (group, member) = (self.group.name().to_owned(), self.wanted.member());
        match self.group.done(&GroupCommand::KeepAlive { group, member }).await {
            Err(GroupError::Refused(Refusal::NotMember)) => {}
            Err(GroupError::Refused(Refusal::NoGroup)) => return Err(self.why_gone(member).await),
            other => return other,
        }
        let members = self.group.members().await?;
        if members.iter().any(|other| other.name == self.name) {
            return Err(GroupError::Replaced { name: self.name.clone() });
        }
        let (member, _) = join(&self.group, &self.name).await?;
        tracing::info!(group = self.group.name(), member = self.name, "joined again");
        self.wanted.member.store(member, Ordering::Relaxed);
        Ok(())
    }

    /// Why there is no group any more. It goes with its topic, and another one may have the name since.
    async fn why_gone(&self, member: u64) -> GroupError {
        let topic = self.group.topic();
        match topic.look(topic.clock().now()).await {
            // A topic and a member have the numbers of the commands that made them.
            Ok((origin, _)) if origin.id > member => {
                GroupError::TopicRemade { topic: topic.name().to_owned() }
            }
            Ok(_) => Refusal::NoGroup.into(),
            Err(error) => error.into(),
        }
    }

    /// Waits for the deliveries that are not settled yet, and leaves the group.
    async fn leave(self, ended: Result<(), GroupError>) -> Result<(), GroupError> {
        let Self { group, wanted, settler, settled, alive, out, options, .. } = self;
        if let Err(error) = &ended {
            tracing::debug!(group = group.name(), %error, "leaves");
            // The next call returns it.
            let _ignored = out.try_send(Err(error.clone()));
        }
        drop((settler, out));
        let _late = tokio::time::timeout(options.ack_timeout, settled).await;
        alive.abort();
        let (group_name, member) = (group.name().to_owned(), wanted.member());
        let goodbye = group.done(&GroupCommand::Leave { group: group_name, member }).await;
        ended.and(goodbye)
    }
}

/// Whether an error means that the replica does not know the member.
fn is_unknown(error: &GroupError) -> bool {
    matches!(
        error,
        GroupError::Refused(Refusal::NotMember | Refusal::NoGroup)
            | GroupError::Log(Error::Refused(log::Refusal::TopicUnknown))
    )
}

/// How many records a read from the first of these offsets covers without a large gap.
fn run(mut offsets: impl Iterator<Item = u64>) -> u32 {
    let Some(first) = offsets.next() else { return 0 };
    let mut last = first;
    for offset in offsets {
        if offset - last > GAP_MAX {
            break;
        }
        last = offset;
    }
    u32::try_from(last - first + 1).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reading what lies between costs less than asking again, unless it is much.
    #[test]
    fn read_goes_over_small_gaps_only() {
        let run = |offsets: &[u64]| run(offsets.iter().copied());
        assert_eq!(run(&[]), 0);
        assert_eq!(run(&[7]), 1);
        assert_eq!(run(&[7, 8, 9]), 3);
        assert_eq!(run(&[7, 7 + GAP_MAX, 7 + 2 * GAP_MAX + 1]), 17);
    }
}
