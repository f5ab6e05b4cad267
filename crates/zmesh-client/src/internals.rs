//! The methods of public types that only other crates of the workspace may call.

pub use crate::jobs::batch::BatchInternals as _;
pub use crate::kv::client::KvInternals as _;
pub use crate::kv::client::lock::kept::KvInternals as _;
pub use crate::kv::client::lock::leased::KvInternals as _;
pub use crate::kv::client::lock::{GuardInternals as _, KvInternals as _};
pub use crate::kv::client::outbox::KvInternals as _;
pub use crate::kv::client::outbox::transaction::OutboxTxnInternals as _;
pub use crate::kv::client::policy::KvInternals as _;
pub use crate::kv::client::snapshot::KvInternals as _;
pub use crate::kv::client::watch::KvInternals as _;
pub use crate::kv::client::write::{KvInternals as _, TxnInternals as _};
pub use crate::log::bookmark::BookmarkInternals as _;
pub use crate::log::client::LogInternals as _;
pub use crate::log::client::consumers::ages::TopicInternals as _;
pub use crate::log::client::consumers::delivery::DeliveryInternals as _;
pub use crate::log::client::consumers::group::GroupInternals as _;
pub use crate::log::client::consumers::policy::{GroupInternals as _, TopicInternals as _};
pub use crate::log::client::consumers::receipt::{DeliveryInternals as _, GroupInternals as _};
pub use crate::log::client::consumers::worker::job::JobInternals as _;
pub use crate::log::client::lookup::TopicInternals as _;
pub use crate::log::client::relayed::TopicInternals as _;
pub use crate::log::client::schedule::TopicInternals as _;
pub use crate::log::client::topic::TopicInternals as _;
pub use crate::replica::admin::AdminInternals as _;
pub use crate::replica::admin::enroll::AdminInternals as _;
pub use crate::replica::client::ClientInternals as _;
