//! The mesh.

pub mod call;
mod core;
pub mod discovery;
mod drain;
mod driver;
mod error;
mod event;
pub mod handler;
pub mod lifecycle;
pub mod link;
mod memory;
pub mod mesh;
pub mod message;
mod options;
pub mod peers;
pub mod relay;
pub mod rights;
mod shared;
pub mod site;
mod status;
pub mod trace;
pub mod wire;

pub use zmesh_protocol::pattern::HandlerId;

pub use crate::error::{
    HandlerError, InvalidLabels, InvalidMessage, RequestError, StartError, TickError, WaitError,
};
pub use crate::event::stream::{Events, Lagged};
pub use crate::event::unlinked::Unlinked;
pub use crate::event::{Event, Source};
pub use crate::handler::queue::Keep;
pub use crate::handler::register::{On, RegisterError};
pub use crate::handler::{BoxedOutcome, Call, Middleware, Next, Outcome, Peer};
pub use crate::link::Direction;
pub use crate::mesh::Node;
pub use crate::message::any_peer::Any;
pub use crate::message::flow_control::TickWait;
pub use crate::message::request::{Request, RequestAll, Response, Undecoded};
pub use crate::options::{Builder, IntoAddress};
pub use crate::peers::{FarView, PeerView, RelayReason};
pub use crate::status::{Counters, NodeStatus};
