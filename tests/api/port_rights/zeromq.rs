//! Revocation at the ZeroMQ port.

use zmesh::access::Change;

use super::World;

#[test]
fn worker_leaves_with_its_right_or_its_identity() {
    for change in [
        Change::Withdraw("app serve a".parse().unwrap()),
        Change::RevokeIdentity("app".parse().unwrap()),
    ] {
        let world = World::start(&["app serve a"]);
        let worker = world.zeromq(zmq::REP);
        worker.recv_multipart(0).unwrap();
        worker.send("a", 0).unwrap();
        world.until("it serves", || world.edge.is_served("a", None).then_some(()));
        world.change([change]);
        world.until("it has left", || (!world.edge.is_served("a", None)).then_some(()));
    }
}
