//! The methods of public types that only other crates of the workspace may call.

pub use crate::kv::command::LimitsInternals as _;
pub use crate::kv::command::kind::KindInternals as _;
pub use crate::kv::command::outbox::FeedInternals as _;
pub use crate::kv::command::range::KeyRangeInternals as _;
pub use crate::kv::command::usage::EvictionInternals as _;
pub use crate::kv::command::usage::UsageInternals as _;
pub use crate::log::consumers::policy::GroupPolicyInternals as _;
pub use crate::log::consumers::policy::PolicyStatusInternals as _;
pub use crate::log::consumers::response::CountsInternals as _;
pub use crate::log::options::TopicOptionsInternals as _;
pub use crate::log::record::WithHeadersInternals as _;
pub use crate::log::relayed::TopicOptionsInternals as _;
