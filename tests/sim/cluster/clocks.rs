//! Clients measure time with the clock of their node, wherever they are created. The simulation
//! creates some outside its runtimes, where a slow machine's clock is ahead of virtual time.

use zmesh::Node;
use zmesh::kv::{self, Kv};
use zmesh::replica::Admin;
use zmesh::transport::memory::Network;
use zmesh_base::Time;
use zmesh_testkit::plan::ms;
use zmesh_transport::transport::Options;

use crate::cluster::server::VirtualRuntime;

#[test]
fn timeouts_do_not_depend_on_where_a_client_was_created() {
    let own = VirtualRuntime::new(Time::ZERO, 1.0);
    let ahead = VirtualRuntime::new(Time::ZERO, 1.0);
    ahead.run(Time::from_start(ms(60_000)));
    let transport = Network::new(1).transport(Options::default());
    let node = own.enter(|| Node::builder("alone").transport(transport).start().unwrap());
    let (kv, admin) = ahead.enter(|| (Kv::new(&node), Admin::new(&node, kv::SERVICE)));
    let id = node.id().clone();
    let timeout = ms(1_000);

    let read = own.spawn(async move { kv.with_timeout(timeout).get("key").await.unwrap_err() });
    let removal = own.spawn(async move { admin.remove(&id, timeout).await.unwrap_err() });
    // In small steps, because a large one is a pause, during which no task runs.
    (0..500).for_each(|now| own.run(Time::from_start(ms(now))));
    assert_eq!((read.is_finished(), removal.is_finished()), (false, false));
    (500..1_100).for_each(|now| own.run(Time::from_start(ms(now))));
    assert_eq!((read.is_finished(), removal.is_finished()), (true, true));
}
