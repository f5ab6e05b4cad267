//! The mesh: nodes that find each other, notice who has gone, and exchange requests and ticks.
//!
//! There is no broker. A node that listens binds one ROUTER socket, and every node connects one DEALER
//! socket to each address that it knows. `zmesh-transport` provides these sockets: by default it
//! speaks ZeroMQ's protocol itself, and it can use libzmq instead. Sockets only carry frames, and
//! do not tell who is at the other end or whether it is alive. This crate decides that from
//! messages alone.
//!
//! All decisions are made by the `Core` (`core.rs`), a state machine without I/O. The `driver` is
//! the one task that moves frames between the core and the transport, and sleeps until the core's
//! next timer (`core/timers.rs` lists them all). A program holds a [`Mesh`], which locks the core,
//! queues a message and wakes the driver.
//!
//! # The life of a link
//!
//! `asker` has been given the address of `adder`. The times are those of the default heartbeat.
//!
//! ```text
//!  asker (dialer, DEALER)                      adder (listener, ROUTER)
//!    |-- Hello: cluster, id, incarnation, labels ->|  checks the handshake; asker has joined
//!    |<- Welcome: the same about adder ------------|  or Refuse, with the reason
//!    |<- Peers: the addresses that adder knows ----|  asker dials those too
//!    |-- Ping, every 2 s ------------------------->|
//!    |<- Pong -------------------------------------|
//!    x  asker crashes                              |
//!                                                  |  10 s after its last message, asker is a
//!                                                  |  ghost, and has left
//! ```
//!
//! 1. **Handshake.** The dialer (`link/dialer.rs`) sends `Hello` on every new connection. The
//!    listener (`link/listener.rs`) refuses another cluster, another version, and an id that a
//!    live process holds. `wire/handshake.rs` has the messages, and `link/handshake.rs` the checks
//!    that need the whole node.
//! 2. **Joining.** The peer enters the table of `peers`, and is routable until its last link has
//!    left. Either end can send on a link, whichever has dialed.
//! 3. **Discovery.** Peers tell each other whom they are linked to, so one address is enough to
//!    find the mesh. Nodes that cannot dial each other use a tunnel through a `relay`.
//! 4. **Pings.** Any message proves that its sender is alive, and pings ensure that there is one.
//! 5. **Leaving.** A node that stops says `Goodbye`. One that stays silent for the ghost timeout is
//!    removed by its listener (`link/listener/ghosts.rs`) or by its dialer, which then starts
//!    over with the handshake.
//!
//! A restarted node has the same id and a new random *incarnation*. Envelopes name the incarnations
//! of both ends, so a message for a former process never reaches its successor.
//!
//! # The life of a request
//!
//! `asker.request("adder", "math.sum", &[1, 2, 3]).await`:
//!
//! 1. `message/send.rs` encodes the payload, and `message/request.rs` hands it to the core.
//! 2. `message/outgoing.rs` finds the route, records the request with its deadline
//!    (`message/in_flight.rs`), and adds it to the link's open batch (`link/send_queue.rs`). An
//!    absent peer, a full queue or an oversized payload fails here, and the error says that nothing
//!    was sent.
//! 3. The driver seals the batch, however small it is, and passes it to the transport.
//! 4. On `adder`, `message/incoming.rs` checks that the sender has joined, that the incarnation
//!    matches and that the deadline has not passed.
//! 5. `handler/dispatch.rs` checks the sender's `rights`, finds the handler by its subject, and
//!    polls it once. The handler becomes a task only if it has to wait.
//! 6. The reply returns on the same route, and is matched by the request's id. If the deadline
//!    passes or the link is lost first, the error says that the handler may have run.
//!
//! A request is sent at most once, because only the caller knows whether its handler is idempotent.
//! A *tick* takes the same path, without the record and the reply. A [`call`] is a request to
//! whichever node serves a subject.
//!
//! # Folders
//!
//! | Folder | Topic |
//! |---|---|
//! | `wire` | The bytes: frames, envelopes, the handshake, pings and gossip. |
//! | `link` | The two ends of a link: handshake, ping, ghost timeout, send queues. |
//! | `discovery` | Which addresses a node dials, and what it gossips. |
//! | `message` | Requests and ticks: sending, receiving, deadlines, and the choice of a peer. |
//! | `handler` | Registering handlers, queueing their messages, and running them. |
//! | `call` | Requests by subject, and streams of replies. |
//! | `interest` | The lists of subjects that nodes serve or subscribe to, and their index. |
//! | `relay`, `site` | Tunnels through other nodes, and the routes between sites that they follow. |
//! | `rights` | Who a peer is, and what it may do. |
//!
//! A folder has the state of its topic, and the methods of `Core` and `Mesh` that use this state.
//! The mesh knows nothing of consensus or stored data: replication is ticks, and commands are
//! requests, which `zmesh-member` and `zmesh-client` send like any program.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod call;
mod core;
pub mod discovery;
mod drain;
mod driver;
mod error;
mod event;
pub mod handler;
pub mod interest;
pub mod internals;
pub mod lifecycle;
pub mod link;
pub mod memory;
pub mod mesh;
pub mod message;
pub mod options;
pub mod peers;
pub mod relay;
pub mod rights;
mod shared;
pub mod site;
mod status;
pub mod trace;
pub mod wire;

pub use crate::error::{
    BoxError, HandlerError, InvalidLabels, InvalidMessage, RequestError, StartError, TickError,
    WaitError,
};
pub use crate::event::stream::{Events, Lagged};
pub use crate::event::unlinked::Unlinked;
pub use crate::event::{Event, Source};
pub use crate::handler::matching::HandlerId;
pub use crate::handler::queue::Keep;
pub use crate::handler::register::{On, RegisterError};
pub use crate::handler::tick_outcome::TickOutcome;
pub use crate::handler::{BoxedOutcome, Call, HandlerService, Middleware, Next, Outcome, Peer};
pub use crate::link::Direction;
pub use crate::mesh::{AsMesh, Extends, Mesh};
pub use crate::message::any_peer::Any;
pub use crate::message::flow_control::TickWait;
pub use crate::message::request::{Request, RequestAll, Response, Undecoded};
pub use crate::message::sending::Sending;
pub use crate::peers::{FarView, PeerView, RelayReason};
pub use crate::status::{Counters, NodeStatus};
