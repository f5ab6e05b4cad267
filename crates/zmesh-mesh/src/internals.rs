//! The methods of public types that only other crates of the workspace may call.

pub use crate::call::offer::OfferOptionsInternals as _;
pub use crate::call::primitives::MeshInternals as _;
pub use crate::event::stream::EventsInternals as _;
pub use crate::event::unlinked::UnlinkedInternals as _;
pub use crate::handler::PeerInternals as _;
pub use crate::handler::context::ContextInternals as _;
pub use crate::handler::middleware::NextInternals as _;
pub use crate::handler::register::MeshInternals as _;
pub use crate::handler::replicas::MeshInternals as _;
pub use crate::handler::replicas::OnInternals as _;
pub use crate::handler::replicas::PeerInternals as _;
pub use crate::lifecycle::MeshInternals as _;
pub use crate::mesh::MeshInternals as _;
pub use crate::message::distance::MeshInternals as _;
pub use crate::message::request::RequestInternals as _;
pub use crate::message::send::MeshInternals as _;
pub use crate::message::stalls::MeshInternals as _;
pub use crate::relay::remote_nodes::MeshInternals as _;
pub use crate::rights::joining::MeshInternals as _;
pub use crate::rights::policy::MeshInternals as _;
pub use crate::site::MeshInternals as _;
