//! The stall test: detects lost wake-ups, which occur only intermittently, between bursts and idle
//! periods.
//!
//! Two transports dial each other. Each sends bursts of requests over its link, with a bounded
//! window in flight, and responds to the other's. After a lost wake-up both wait forever.
//! `ZMESH_STALL_ROUNDS` turns it into a soak test.

use std::sync::Arc;

use super::*;

/// The maximum time without an event while requests are in flight.
const PROGRESS: Duration = Duration::from_secs(5);

struct Side<T> {
    transport: T,
    rng: fastrand::Rng,
    /// Responses that could not be sent yet because the route was full.
    unsent: Vec<(Route, Bytes)>,
    outstanding: usize,
    answered: u64,
}

impl<T: Transport> Side<T> {
    /// Sends one burst and waits until all of it is answered.
    async fn round(&mut self, window: usize) {
        let mut left = self.rng.usize(1..=200);
        while left > 0 || self.outstanding > 0 {
            while left > 0 && self.outstanding < window {
                let request = Bytes::copy_from_slice(&[&b"?"[..], &[0; 63]].concat());
                match self.transport.send(UP, &request) {
                    Ok(()) => (left, self.outstanding) = (left - 1, self.outstanding + 1),
                    Err(SendError::Full) => break,
                    Err(error) => panic!("{error}"),
                }
            }
            self.turn().await;
        }
    }

    /// Waits for one event and handles it.
    async fn turn(&mut self) {
        let event = poll_fn(|cx| self.transport.poll_event(cx));
        let event = tokio::time::timeout(PROGRESS, event).await.expect("no stall");
        self.handle(event);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Message { message, .. } if message[0] == b'!' => {
                self.outstanding -= 1;
                self.answered += 1;
            }
            Event::Message { route, .. } => self.unsent.push((route, Bytes::from_static(b"!"))),
            Event::Writable { .. } => {}
            event @ (Event::Closed { .. } | Event::NotReady { .. } | Event::Ready { .. }) => {
                panic!("{event:?}")
            }
        }
        self.unsent.retain(|(route, answer)| self.transport.send(*route, answer).is_err());
    }

    /// Runs all rounds, then keeps responding until the other side has finished too.
    async fn run(mut self, rounds: u64, window: usize, done: Arc<AtomicU64>) -> Self {
        for _ in 0..rounds {
            self.round(window).await;
        }
        done.fetch_add(1, Ordering::SeqCst);
        while done.load(Ordering::SeqCst) < 2 {
            let event = poll_fn(|cx| self.transport.poll_event(cx));
            let short = Duration::from_millis(50);
            if let Ok(event) = tokio::time::timeout(short, event).await {
                self.handle(event);
            }
        }
        self
    }
}

/// Bursts over TCP.
async fn bursts(window: usize, rounds: u64) {
    let any = || parse("tcp://127.0.0.1:0");
    bursts_between(ZmqTransport::new, [any(), any()], window, rounds).await;
}

/// Bursts over TCP with the native transport.
async fn native_bursts(window: usize, rounds: u64) {
    let any = || parse("tcp://127.0.0.1:0");
    bursts_between(NativeTransport::new, [any(), any()], window, rounds).await;
}

async fn bursts_between<T: Transport + 'static>(
    make: fn(Options) -> T,
    addresses: [Address; 2],
    window: usize,
    rounds: u64,
) {
    let factor = std::env::var("ZMESH_STALL_ROUNDS").ok().and_then(|text| text.parse().ok());
    let rounds = rounds * factor.unwrap_or(1_u64);
    let sides = [1, 2].map(|seed| Side {
        transport: make(Options::default()),
        rng: fastrand::Rng::with_seed(seed + window as u64),
        unsent: Vec::new(),
        outstanding: 0,
        answered: 0,
    });
    let [mut one, mut other] = sides;
    let addresses =
        [one.transport.bind(&addresses[0]).unwrap(), other.transport.bind(&addresses[1]).unwrap()];
    for (side, address) in [(&mut one, &addresses[1]), (&mut other, &addresses[0])] {
        side.transport.dial(LINK, address, routing_id()).unwrap();
    }
    // Poll both while either is waiting: a transport may need that to make progress.
    let mut ready = [false; 2];
    while ready != [true; 2] {
        let event = poll_fn(|cx| {
            for (side, ready) in [&mut one, &mut other].into_iter().zip(&mut ready) {
                if let Poll::Ready(event) = side.transport.poll_event(cx) {
                    *ready |= event == Event::Ready { link: LINK };
                    return Poll::Ready(());
                }
            }
            Poll::Pending
        });
        tokio::time::timeout(DEADLINE, event).await.expect("both links become ready");
    }
    let done = Arc::new(AtomicU64::new(0));
    let one = tokio::spawn(one.run(rounds, window, Arc::clone(&done)));
    let other = tokio::spawn(other.run(rounds, window, done));
    // Drop neither until both have finished, or the other would see a disconnect.
    let one = one.await.unwrap();
    let other = other.await.unwrap();
    assert!(one.answered >= rounds && other.answered >= rounds);
}

/// With a window of one, every request makes both sides sleep and wake up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn window_of_one_does_not_stall() {
    bursts(1, 80).await;
}

/// Sends and receives share a turn, where a send may consume the edge of an incoming message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn window_of_16_does_not_stall() {
    bursts(16, 400).await;
}

/// The window is large enough for whole bursts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn window_of_128_does_not_stall() {
    bursts(128, 1_000).await;
}

/// Runs both sides on one thread.
#[tokio::test]
async fn current_thread_does_not_stall() {
    bursts(16, 400).await;
}

/// `inproc` sockets have no I/O thread between them.
#[tokio::test]
async fn inproc_does_not_stall() {
    let mut window = 1;
    while window <= 128 {
        let names = [Address::Inproc { name: unique() }, Address::Inproc { name: unique() }];
        bursts_between(ZmqTransport::new, names, window, 300).await;
        window *= 8;
    }
}

/// Runs the native transport through sleeps, wake-ups and bursts on two threads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn native_does_not_stall() {
    for (window, rounds) in [(1, 80), (16, 400), (128, 1_000)] {
        native_bursts(window, rounds).await;
    }
}

/// Runs both sides on one thread.
#[tokio::test]
async fn native_on_a_current_thread_does_not_stall() {
    native_bursts(16, 400).await;
}
