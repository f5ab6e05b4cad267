//! A configured address without a link, and its last known cause.

use zmesh_base::internals;
use zmesh_transport::transport::Address;

use crate::mesh::Mesh;

/// The cause that is reported until the first attempt has a result.
const UNTRIED: &str = "it has not answered yet";

/// A configured address to which the node has no link.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[non_exhaustive]
pub struct Unlinked {
    /// The address, as configured.
    pub address: Address,
    /// The human-readable result of the last attempt.
    pub cause: String,
}

#[internals]
impl Unlinked {
    pub(crate) fn new(cause: Option<&str>, address: Address) -> Self {
        let cause = cause.unwrap_or(UNTRIED).to_owned();
        Self { address, cause }
    }

    /// Whether the first attempt to link is still in progress.
    #[internal]
    pub(crate) fn is_untried(&self) -> bool {
        self.cause == UNTRIED
    }
}

impl Mesh {
    /// The configured addresses (`Builder::connect`) that have no
    /// link, with the reasons. The node keeps retrying them. Its own addresses are omitted.
    pub fn unlinked(&self) -> Vec<Unlinked> {
        self.handle.shared.with(|core, now| core.unlinked(now))
    }
}
