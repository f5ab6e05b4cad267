//! Shell: Blocking queries, which end as soon as their caller loses the right.

use bytes::Bytes;
use zmesh_base::Time;
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh};
use zmesh_protocol::replica::ack::Applied;
use zmesh_protocol::replica::operation::OperationKind;

use super::refusal;
use crate::access::{Asker, Purpose};
use crate::state::ReplicaState;

/// Runs a blocking query on the local replica. It starts again if the caller's rights change what
/// it may see.
pub(crate) async fn wait(
    shared: &ReplicaState,
    node: &Mesh,
    asker: &Asker,
    query: Bytes,
    deadline: Time,
) -> Result<Applied, HandlerError> {
    if !asker.is_named(node) {
        return shared.driver.wait(query, deadline).await.map_err(|error| refusal(&error, None));
    }
    let mut changes = node.rights_changes();
    let admit = |purpose| {
        let asker = asker.current(node);
        let admitted =
            shared.admission.admit(node, &asker, OperationKind::Wait, query.clone(), purpose);
        admitted.map(|admitted| admitted.bytes)
    };
    let mut running = admit(Purpose::Run)?;
    let mut reply = Box::pin(shared.driver.wait(running.clone(), deadline));
    loop {
        tokio::select! {
            biased;
            Ok(()) = changes.changed() => {}
            reply = &mut reply => return reply.map_err(|error| refusal(&error, None)),
        }
        let admitted = admit(Purpose::Verify)?;
        if admitted != running {
            reply = Box::pin(shared.driver.wait(admitted.clone(), deadline));
            running = admitted;
        }
    }
}
