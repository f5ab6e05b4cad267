//! A standby of a whole cluster, which follows the cuts of its source.
//!
//! A run [starts](start) by checking both clusters, and then [follows](follower) the changes and
//! the [policy](super::standby_policy). [`compare`] verifies the standby, and a
//! [promotion](super::standby_promotion) makes it writable. `docs/internals/copies.md` has the
//! design.

// Shell: this module does I/O.

pub(super) mod compare;
mod follower;
mod full_disk;
pub(super) mod start;

use zmesh_mesh::HandlerError;

use super::MirrorError;
use crate::error::ErrorCode;
use crate::kv;
use crate::replica::ClientError;

/// Converts the error of a request to a member, so that the mirror retries unless access was
/// denied.
fn of_member(HandlerError { code, message }: HandlerError) -> MirrorError {
    let error = if code == ErrorCode::Refused {
        ClientError::Refused { code, message }
    } else {
        ClientError::Unknown { code, message, command: None }
    };
    kv::Error::from(error).into()
}

fn other_source(reason: &str) -> MirrorError {
    MirrorError::OtherSource { what: super::all_keys(), reason: reason.to_owned() }
}
