//! Raw libzmq: one blocking DEALER, and a ROUTER on a separate thread.

use super::{OPERATION_MAX, VALUE};

pub(crate) struct Slot(zmq::Socket);

/// Starts an echo server on a thread that runs until the process exits.
pub(crate) fn serve() -> String {
    let router = zmq::Context::new().socket(zmq::ROUTER).unwrap();
    router.bind("tcp://127.0.0.1:*").unwrap();
    let address = router.get_last_endpoint().unwrap().unwrap();
    std::thread::spawn(move || {
        loop {
            let parts = router.recv_multipart(0).unwrap();
            router.send_multipart(parts, 0).unwrap();
        }
    });
    address
}

impl Slot {
    pub(crate) fn connect(address: &str) -> Self {
        let dealer = zmq::Context::new().socket(zmq::DEALER).unwrap();
        let millis = i32::try_from(OPERATION_MAX.as_millis()).unwrap();
        dealer.set_sndtimeo(millis).unwrap();
        dealer.set_rcvtimeo(millis).unwrap();
        dealer.connect(address).unwrap();
        Self(dealer)
    }

    /// Blocks the calling thread, which has no other work.
    pub(crate) fn round_trip(&self) {
        self.0.send(&VALUE[..], 0).unwrap();
        assert_eq!(self.0.recv_bytes(0).unwrap(), VALUE);
    }
}
