//! What `zmesh-node` needs to run a replica. It is no API, and may change in any release.

pub use crate::core::{DiskShortage, LeaderCandidates};
pub use crate::disk::join_mark::{JOIN_MARK, must_join};
pub use crate::disk::rejoin::{ANY_RAFT_ID, Rejoin};
pub use crate::disk::stop_cause;
pub use crate::driver::handle::{DriverHandle, DriverInput, ReplicaPhase, Timings};
pub use crate::driver::mesh::{AnnouncedReplica, NodeAccess, Resources};
pub use crate::driver::run;
pub use crate::driver::ticket::ReplyTicket;
pub use crate::inspection::{Enforcer, inspection};
pub use crate::machine::{Copying, Watch, Watchable, own_level, pinned_bytes_max};
pub use crate::sessions::{PinnedCuts, PinnedState};
pub use crate::status::{hash_report, roster};

/// Sessions that pin the cuts which `cuts` expects.
pub fn pinning<M: crate::machine::StateMachine>(
    machine: M,
    cuts: PinnedCuts,
) -> crate::sessions::Sessions<M> {
    crate::sessions::Sessions::new(machine).pinning(cuts)
}
