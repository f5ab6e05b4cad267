//! Tests of a connection's buffers and timeouts, on an in-memory stream with paused time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use zmesh_base::limit::PORT_WRITE_TIMEOUT;
use zmesh_node::Node;

use super::*;
use crate::memory::{Budget, Priority};
use crate::port::caller::Gate;
use crate::port::credentials::{Credential, Issuer};
use crate::port::input::{STALL_CHECKS, STALL_MAX};
use crate::port::traffic::Traffic;
use crate::port::write_timeout::WriteTimeout;
use crate::time::Clock;

const MIB: usize = 1 << 20;

/// Returns the gate of a node with a budget of 8 MiB.
fn gate() -> Arc<Gate> {
    let node = Node::builder("test").start().unwrap();
    let issuer = Issuer::new(&node, "test", None, false);
    Gate::new(100, issuer, Budget::new(8 * MIB), Clock::start(), Traffic::new("test"))
}

fn connect() -> (Caller, WriteTimeout<DuplexStream>, DuplexStream) {
    connect_to(&gate())
}

/// Returns an unauthenticated caller, and both ends of a stream.
fn connect_to(gate: &Arc<Gate>) -> (Caller, WriteTimeout<DuplexStream>, DuplexStream) {
    let (stream, client) = duplex(16 << 10);
    (gate.enter().0, WriteTimeout::new(stream, PORT_WRITE_TIMEOUT), client)
}

fn used(caller: &Caller, priority: Priority) -> usize {
    caller.budget().usage(priority).used
}

fn code(ended: Result<(), Ended>) -> ErrorCode {
    let Err(Ended::Refused(problem)) = ended else { panic!("not refused: {ended:?}") };
    problem.code
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_nothing_is_dropped_although_it_sends() {
    let (caller, mut stream, mut client) = connect();
    let mut socket = Socket::new(&mut stream, &caller);
    socket.put(|out| out.copy(&[0; 20_000])).unwrap();
    tokio::spawn(async move {
        while client.write_all(b"PING\r\n").await.is_ok() {
            sleep(Duration::from_secs(5)).await;
        }
    });
    let started = Instant::now();
    assert_eq!(socket.flush().await, Err(Ended::Gone));
    assert_eq!(started.elapsed(), PORT_WRITE_TIMEOUT);
    assert!(socket.input().starts_with(b"PING\r\nPING\r\n"));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_trickles_in_times_out() {
    let (caller, mut stream, mut client) = connect();
    let mut socket = Socket::new(&mut stream, &caller);
    let started = Instant::now();
    let ended = loop {
        client.write_all(b"x").await.unwrap();
        socket.fill(100).await.unwrap();
        if let Ok(ended) = tokio::time::timeout(Duration::from_secs(7), socket.fill(100)).await {
            break ended;
        }
    };
    assert_eq!((code(ended), started.elapsed()), (ErrorCode::InvalidPayload, PORT_REQUEST_TIMEOUT));
}

#[tokio::test(start_paused = true)]
async fn a_large_request_is_reserved_before_it_is_read_and_released_afterwards() {
    let (caller, mut stream, mut client) = connect();
    let mut socket = Socket::new(&mut stream, &caller);
    assert_eq!(code(socket.fill(MIB).await), ErrorCode::PayloadTooLarge, "it is unauthenticated");

    caller.authenticate(Credential::Nothing).unwrap();
    let others = caller.budget().try_reserve(2 * MIB, Priority::Request).unwrap();
    assert_eq!(code(socket.fill(MIB).await), ErrorCode::Busy);
    client.write_all(b"x").await.unwrap();
    let release = async {
        sleep(Duration::from_secs(1)).await;
        drop(others);
    };
    assert_eq!(tokio::join!(socket.fill(MIB), release).0, Ok(()));
    assert!(used(&caller, Priority::Request) >= MIB);

    socket.input().clear();
    client.write_all(b"x").await.unwrap();
    socket.fill(1).await.unwrap();
    assert_eq!(used(&caller, Priority::Request), 0);
}

#[tokio::test(start_paused = true)]
async fn backpressure_lasts_until_the_request_times_out() {
    let (caller, mut stream, _client) = connect();
    caller.authenticate(Credential::Nothing).unwrap();
    let _others = caller.budget().try_reserve(2 * MIB, Priority::Request).unwrap();
    let mut socket = Socket::new(&mut stream, &caller);
    let started = Instant::now();
    socket.input().extend_from_slice(b"x");
    assert_eq!(code(socket.fill_with_backpressure(MIB).await), ErrorCode::InvalidPayload);
    assert_eq!(started.elapsed().as_secs(), PORT_REQUEST_TIMEOUT.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_large_buffer_goes_to_a_waiting_client_between_two_requests() {
    let (caller, ..) = connect();
    caller.authenticate(Credential::Nothing).unwrap();
    let mut busy = Input::default();
    let mut waiting = Input::default();
    busy.fit(&caller, MIB).await.unwrap();
    busy.end_request();
    assert_eq!(tokio::join!(waiting.fit(&caller, MIB), busy.fit(&caller, MIB)).0, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn replies_arrive_in_order_and_one_that_does_not_fit_leaves_no_trace() {
    let (caller, mut stream, mut client) = connect();
    caller.authenticate(Credential::Nothing).unwrap();
    let mut socket = Socket::new(&mut stream, &caller);
    let mut expected = BytesMut::new();
    for (byte, size) in (0..).zip([10, 4_000, MIB, 100, 30_000, 30_000, 5 * MIB, 70_000, 0]) {
        let value = Bytes::from(vec![byte; size]);
        let encode = |out: &mut dyn Sink| {
            out.copy(b"<");
            out.share(&value);
            out.copy(b">");
        };
        match socket.put(encode) {
            Ok(()) => encode(&mut expected),
            Err(problem) => assert_eq!((problem.code, size), (ErrorCode::PayloadTooLarge, 5 * MIB)),
        }
    }
    assert!((MIB..2 * MIB).contains(&used(&caller, Priority::Reply)));
    let mut received = vec![0; expected.len()];
    let (flushed, read) = tokio::join!(socket.flush(), client.read_exact(&mut received));
    assert!(flushed.is_ok() && read.is_ok() && received == expected);
    assert_eq!((socket.unsent(), used(&caller, Priority::Reply)), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_disconnect_is_seen_behind_buffered_requests() {
    let (caller, mut stream, mut client) = connect();
    caller.authenticate(Credential::Nothing).unwrap();
    let mut socket = Socket::new(&mut stream, &caller);
    tokio::spawn(async move { client.write_all(&vec![0; 100_000]).await });
    socket.closed().await;
    assert_eq!(socket.input().len(), 100_000);
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_holds_only_the_memory_of_what_has_arrived() {
    let (caller, mut stream, mut client) = connect();
    caller.authenticate(Credential::Nothing).unwrap();
    let mut socket = Socket::new(&mut stream, &caller);
    client.write_all(&[1; 10_000]).await.unwrap();
    socket.fill(MIB).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_secs(1), socket.fill(MIB)).await.is_err());
    assert!(used(&caller, Priority::Request) < 50_000);
    tokio::spawn(async move { client.write_all(&vec![1; MIB - 10_000]).await });
    while socket.input().len() < MIB {
        socket.fill(MIB).await.unwrap();
    }
    assert!(socket.input().iter().all(|byte| *byte == 1));
}

/// Together they need more than twelve times the budget for requests.
#[tokio::test(start_paused = true)]
async fn slow_requests_take_turns_instead_of_filling_the_budget_halfway() {
    const SIZE: usize = 300_000;
    let gate = gate();
    let mut requests = JoinSet::new();
    for _ in 0..60 {
        let (caller, mut stream, mut client) = connect_to(&gate);
        caller.authenticate(Credential::Nothing).unwrap();
        tokio::spawn(async move {
            while client.write_all(&[1; SIZE / 30]).await.is_ok() {
                sleep(Duration::from_millis(30)).await;
            }
        });
        requests.spawn(async move {
            let mut socket = Socket::new(&mut stream, &caller);
            while socket.input().len() < SIZE {
                let wants = if socket.input().is_empty() { 1 } else { SIZE };
                socket.fill_with_backpressure(wants).await?;
            }
            Ok::<_, Ended>(())
        });
    }
    assert_eq!(requests.join_all().await.into_iter().filter(Result::is_ok).count(), 60);
}

/// Sends half of a request, and needs its memory after `delay`. Returns when the request is refused.
async fn stall(delay: impl Future<Output = ()>) -> Duration {
    let (caller, mut stream, mut client) = connect();
    caller.authenticate(Credential::Nothing).unwrap();
    let mut socket = Socket::new(&mut stream, &caller);
    let started = Instant::now();
    let stalled = async { while socket.fill_with_backpressure(MIB).await.is_ok() {} };
    let other = async {
        client.write_all(&vec![1; MIB / 2]).await.unwrap();
        delay.await;
        caller.budget().reserve(2 * MIB, Priority::Request).await
    };
    tokio::select! {
        biased;
        _ = other => panic!("the budget has space for both"),
        () = stalled => started.elapsed(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_request_keeps_its_memory_only_until_another_needs_it() {
    assert_eq!(stall(async {}).await.as_secs(), STALL_MAX.as_secs());
    let needed_after = STALL_MAX * 4;
    assert_eq!(stall(sleep(needed_after)).await.as_secs(), needed_after.as_secs());
}

/// After a pause, timers expire before the sockets report their input.
#[tokio::test(start_paused = true)]
async fn a_pause_of_the_process_is_no_stall() {
    let before_pause = STALL_MAX / STALL_CHECKS;
    let paused = Duration::from_secs(5);
    let pause = async {
        sleep(before_pause).await;
        tokio::time::advance(paused).await;
    };
    // However long it is, the pause counts as one check at most, so the others follow it.
    assert_eq!(stall(pause).await.as_secs(), (paused + STALL_MAX).as_secs());
}

/// Sends `bytes` before it reads a reply. Returns how many the port got in order, and the end.
async fn pipeline(bytes: usize) -> (usize, Result<(), Ended>) {
    let (caller, mut stream, mut client) = connect();
    caller.authenticate(Credential::Nothing).unwrap();
    let sent = Bytes::from_iter((0..251).cycle().take(bytes));
    let mut socket = Socket::new(&mut stream, &caller);
    socket.put(|out| out.copy(&[0; 20_000])).unwrap();
    let client = async {
        client.write_all(&sent).await.unwrap();
        client.read_exact(&mut vec![0; 20_000]).await.unwrap();
        client.shutdown().await.unwrap();
    };
    assert_eq!(tokio::join!(socket.flush(), client).0, Ok(()));
    let mut received = 0;
    loop {
        assert!(sent[received..].starts_with(socket.input()));
        received += socket.input().len();
        socket.input().clear();
        if let ended @ Err(_) = socket.fill(1).await {
            assert_eq!(socket.backlog.overflow().is_some(), received < bytes);
            return (received, ended);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_is_kept_in_order_or_refused_but_never_left_waiting() {
    assert_eq!(pipeline(MIB + 200_000).await, (MIB + 200_000, Err(Ended::Gone)));
    let (received, ended) = pipeline(4 * MIB).await;
    assert!((MIB..4 * MIB).contains(&received));
    assert_eq!(code(ended), ErrorCode::Busy);
}
