//! A TCP network for the processes of one test, in which every port is free.
//!
//! The manual and the defaults name fixed ports, on which the developer's own servers may listen.
//! Many systems deny network namespaces to ordinary users, so `private_network.cc` translates the
//! addresses instead.

use std::net::{SocketAddr, TcpListener};
use std::sync::LazyLock;

use crate::preload::{self, Variables};

/// The exit code with which the library proves that it was loaded.
const LOADED: i32 = 77;

static LIBRARY: LazyLock<Variables> = LazyLock::new(|| {
    let library = preload::compile("private_network");
    let mut probe = crate::command(crate::binary());
    let probed = probe.envs(library.clone()).env("PRIVATE_NETWORK_PROBE", "1").output();
    let probed = probed.unwrap();
    assert_eq!(probed.status.code(), Some(LOADED), "cannot isolate the network: {probed:?}");
    library
});

/// A network that must outlive its processes.
#[derive(Debug)]
pub struct PrivateNetwork {
    held: TcpListener,
}

impl PrivateNetwork {
    /// Creates a network in which nothing listens.
    #[expect(clippy::new_without_default, reason = "it binds a port")]
    pub fn new() -> Self {
        crate::claim_core();
        Self { held: TcpListener::bind("127.0.0.1:0").unwrap() }
    }

    /// The variables that put a process and its children into this network.
    pub fn environment(&self) -> Variables {
        [&LIBRARY[..], &[("PRIVATE_NETWORK", self.held_port().to_string().into())]].concat()
    }

    /// The real address of a private port, for the test itself.
    pub fn address(&self, port: u16) -> SocketAddr {
        let [high, low] = port.to_be_bytes();
        ([127, 77, high, low], self.held_port()).into()
    }

    fn held_port(&self) -> u16 {
        self.held.local_addr().unwrap().port()
    }
}
