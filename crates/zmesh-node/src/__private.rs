//! Internals that other crates of the workspace need. They are no API, and may change at any time.

use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_client::log::groups::{Delivery, GroupError, Job};
use zmesh_commands::log::TopicHealth;
#[cfg(feature = "replica")]
use zmesh_member::internals::*;
use zmesh_mesh::internals::*;
use zmesh_protocol::access::amendment::LedgerStep;
use zmesh_protocol::access::ledger::StoredPolicy;
use zmesh_protocol::codec::Wire;
use zmesh_protocol::replica::copy::{CopyCommand, CopyVerdict};
#[cfg(feature = "replica")]
use zmesh_replica::__private::PinnedCuts;

use crate::Builder;
use crate::access::{self, Access, Change};
pub use crate::join::renewal::{HeldToken, KeyOrigin};
pub use crate::join::replacements::{follow_replacements, member_to_dial};
pub use crate::nats_streams::NatsStreamsRequest;
pub use crate::publish::turns::Turns;
use crate::publish::{PatternId, Publish, Subscribe, SubscribeError, Subscription};
pub use crate::redis_clients::RedisClientsRequest;
pub use crate::status::certificates::report_certificate;
#[cfg(feature = "replica")]
pub use crate::status::replicas::{backlogs, redis_limited};

/// Whether a leader is in contact with the client's own replica, or else with the client.
pub fn has_leader(client: &zmesh_client::replica::Client) -> bool {
    client.has_leader()
}

/// The replicas that claim leadership of the client's Raft group.
pub fn claimed_leaders(client: &zmesh_client::replica::Client) -> Vec<zmesh_base::id::NodeId> {
    client.claimed_leaders()
}

/// The log's verdicts on the consumer groups of a topic.
///
/// # Errors
///
/// The log is unreachable.
#[erased]
pub async fn health_of(
    topic: &zmesh_client::log::Topic,
) -> Result<TopicHealth, zmesh_client::log::Error> {
    topic.health().await
}

/// Whether no rule of the policy applies to the node itself.
pub fn is_unrestricted(node: &crate::Node) -> bool {
    node.own_rights().of(None).is_unrestricted()
}

/// Whether the disk or the thread of the client's own replica has been blocked for seconds.
pub fn is_stalled(client: &zmesh_client::replica::Client) -> bool {
    client.local_replica().is_some_and(|replica| replica.is_stalled())
}

/// Whether the client's own replica lags far behind its leader.
pub fn is_catching_up(client: &zmesh_client::replica::Client) -> bool {
    client.local_replica().is_some_and(|replica| replica.is_catching_up())
}

/// The heartbeat settings and the request timeout that a builder has so far.
pub fn timing(builder: &Builder) -> (zmesh_mesh::link::heartbeat::Heartbeat, std::time::Duration) {
    (builder.options.heartbeat, builder.options.request_timeout)
}

/// Like [`Job::lost`], for a job whose delivery is about to be taken.
pub fn job_lost(job: &Job) -> impl Future<Output = ()> + Send + use<> {
    job.lost_owned()
}

/// Reports a failure with its traceback. With `buries`, the job is not retried.
///
/// # Errors
///
/// As [`Delivery::fail`].
pub async fn fail_job(
    delivery: Delivery,
    error: &str,
    traceback: &str,
    buries: bool,
) -> Result<(), GroupError> {
    delivery.start_failure(&error, traceback, buries).await
}

/// The account of a node's replicated state.
pub fn state_account(node: &crate::Node) -> &zmesh_base::account::StateAccount {
    &node.memory().state
}

/// A handle whose edits may fill the store as far as a running cluster can.
pub fn restoring(kv: &zmesh_client::kv::Kv) -> zmesh_client::kv::Kv {
    kv.restoring()
}

/// Applies an edit with more steps than a transaction has.
///
/// # Errors
///
/// As a transaction.
pub async fn apply_large_edit(
    kv: &zmesh_client::kv::Kv,
    edit: zmesh_commands::kv::command::edit::LargeEdit,
) -> Result<zmesh_commands::kv::Settled, zmesh_client::kv::Error> {
    kv.apply_large_edit(edit).await
}

/// A handle whose first writes use a session too, so that other clients cannot evict their responses.
pub fn always_in_session(kv: zmesh_client::kv::Kv) -> zmesh_client::kv::Kv {
    kv.always_in_session()
}

/// Waits a moment for the members of the store to agree on a feature.
///
/// # Errors
///
/// They do not.
pub async fn require(
    kv: &zmesh_client::kv::Kv,
    feature: zmesh_base::feature::Feature,
) -> Result<(), zmesh_client::kv::Error> {
    kv.require(feature).await
}

/// Reads the policy with its ledger.
///
/// # Errors
///
/// As [`Access::read`].
#[erased]
pub async fn stored_policy(access: &Access) -> Result<StoredPolicy, zmesh_client::kv::Error> {
    access.read_stored().await
}

/// The cluster's time, or the node's if no member reports it.
pub async fn cluster_time(access: &Access) -> std::time::SystemTime {
    access.read_clock().await
}

/// Changes the ledger and the policy atomically.
///
/// # Errors
///
/// As [`Access::change`].
#[erased]
pub async fn amend_policy(
    access: &Access,
    steps: Vec<LedgerStep>,
    changes: Vec<Change>,
) -> Result<u64, access::Error> {
    access.amend(steps, changes).await
}

/// The oldest key of the cluster, if the node is a member.
pub fn cluster_key(node: &crate::Node) -> Option<zmesh_transport::keys::PublicKey> {
    node.access().cluster_key()
}

/// The changes of rows, including those that are no keys.
///
/// # Errors
///
/// As any read of the store.
pub async fn row_events(
    kv: &zmesh_client::kv::Kv,
    query: zmesh_commands::kv::EventQuery,
) -> Result<zmesh_commands::kv::Events, zmesh_client::kv::Error> {
    kv.row_events(query).await
}

/// The answer to [`ListProcessed`](zmesh_commands::kv::table::ListProcessed).
///
/// # Errors
///
/// As any read of the store.
pub async fn processed_rows(
    kv: &zmesh_client::kv::Kv,
    revision: u64,
) -> Result<(Vec<(bytes::Bytes, bytes::Bytes)>, bool), zmesh_client::kv::Error> {
    kv.processed_rows(revision).await
}

/// Waits until a node that has just started has the links that it can expect.
pub async fn linked(node: &crate::Node) {
    node.linked().await;
}

/// Asks the publishers to leave out the subjects that lack a prefix.
pub fn with_prefix(subscribe: Subscribe, prefix: &str) -> Subscribe {
    subscribe.with_prefix(prefix)
}

/// Adds a pattern without waiting for the publishers, which may leave out the subjects that lack the
/// prefix.
///
/// # Errors
///
/// As [`Subscription::add`].
pub fn add_unconfirmed(
    subscription: &mut Subscription,
    pattern: &str,
    prefix: &str,
) -> Result<PatternId, SubscribeError> {
    subscription.add_unconfirmed(pattern, prefix)
}

/// Waits for the publishers to confirm patterns that were [added](add_unconfirmed).
///
/// # Errors
///
/// As [`Subscription::add`].
pub async fn confirm(
    subscription: &mut Subscription,
    patterns: &[PatternId],
) -> Result<(), SubscribeError> {
    subscription.confirm(patterns).await
}

/// The options of a server that may only listen, and never reply. Its equals are preferred.
pub fn listening(options: zmesh_mesh::call::OfferOptions) -> zmesh_mesh::call::OfferOptions {
    options.listening()
}

/// The silence after which the node gives up a peer.
pub fn ghost_timeout(node: &crate::Node) -> std::time::Duration {
    node.ghost_timeout()
}

/// The options that a change of single queue options starts from: those of the queue, or those of a
/// job queue if the topic is plain or missing.
///
/// # Errors
///
/// The topic could not be read.
#[erased]
pub async fn queue_options_to_change(
    topic: &zmesh_client::log::Topic,
) -> Result<zmesh_commands::log::QueueOptions, zmesh_client::log::Error> {
    use zmesh_client::log::Error;
    use zmesh_commands::log::{QueueOptions, Refusal};
    let present = match topic.queue_status().await {
        Err(Error::Refused(Refusal::TopicUnknown)) => QueueOptions::default(),
        status => status?.options,
    };
    Ok(if present == QueueOptions::default() { QueueOptions::JOBS } else { present })
}

/// Whether any peer has joined.
pub fn has_peers(node: &crate::Node) -> bool {
    node.has_peers()
}

/// The nodes that `request_all` would ask.
pub fn recipients(
    node: &crate::Node,
    filter: &zmesh_mesh::message::peer_choice::Filter,
    subject: &str,
) -> Vec<zmesh_base::NodeId> {
    node.all(filter, zmesh_protocol::pattern::Verb::Request, subject)
}

/// Waits for the node's first copy of the access policy, if one is on its way.
pub async fn first_policy(node: &crate::Node, limit: std::time::Duration) {
    node.guard().first_policy(limit).await;
}

/// Publishes through a peer while some subscriber can only be reached that way.
pub fn via_relay_if_needed(publish: Publish) -> Publish {
    publish.via_relay_if_needed()
}

/// The cuts that a replica has pinned.
#[cfg(feature = "replica")]
pub fn pinned_cuts(replica: &zmesh_member::Replica) -> &PinnedCuts {
    replica.cuts()
}

/// Submits a command that copies a cluster.
///
/// # Errors
///
/// The command may have taken effect, and can be repeated.
pub async fn submit_copy(
    client: &zmesh_client::replica::Client,
    command: &CopyCommand,
) -> Result<CopyVerdict, zmesh_client::replica::ClientError> {
    // A mirror must know immediately that its standby is full, since it may have to free the space.
    let is_staging = matches!(command, CopyCommand::Stage { .. });
    let final_code = is_staging.then_some(zmesh_base::error::ErrorCode::NoSpace);
    let response = client.submit_repeatable(command.to_bytes(), final_code).await?;
    // A verdict of a later release is a refusal.
    Ok(CopyVerdict::from_bytes(response).unwrap_or(CopyVerdict::Mismatch))
}

/// The request with which a whole cluster is read from a member.
pub mod copy_request {
    pub use zmesh_client::copy_request::{members, send, serve};
}

/// Returns the payload of the kept publication in a record, if it has one.
pub fn kept_payload(
    key: &[u8],
    value: &bytes::Bytes,
) -> Option<(zmesh_protocol::payload::Format, bytes::Bytes)> {
    crate::publish::kept_payload(key, value)
}
