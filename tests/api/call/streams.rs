//! Replies as a stream.

use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::mpsc;
use tokio::time::sleep;
use zmesh::call::{Answer, Format, OfferOptions, Replies, Sender, StreamSubject};
use zmesh::{Call, Effect, ErrorCode, HandlerError, Next, Node, Peer, RequestError};
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{SECOND, World, serve_name};

const COUNT: StreamSubject<u32, u32> = StreamSubject::new("count");

async fn count(_: Peer, to: u32, replies: Sender<u32>) -> Result<(), HandlerError> {
    for number in 0..to {
        replies.send(&number).await?;
    }
    Ok(())
}

/// Reads consecutive numbers from `next` on. Returns the first missing one, and the error.
async fn read(mut replies: Replies<u32>, mut next: u32) -> (u32, Option<RequestError>) {
    loop {
        match replies.next().await {
            Ok(Some(number)) => assert_eq!(number, next),
            end => {
                assert_eq!(replies.next().await, Ok(None));
                return (next, end.err());
            }
        }
        next += 1;
    }
}

async fn count_to(caller: &Node, to: u32) -> (u32, Option<RequestError>) {
    read(COUNT.call(caller, &to).await.unwrap(), 0).await
}

#[tokio::test(start_paused = true)]
async fn replies_arrive_in_order_locally_and_across_sites() {
    let world = World::new();
    let caller = world.peer("caller").await;
    let server = world.gateway("server").await;
    COUNT.serve(&server, count).unwrap();
    server.wrap(|call: Call, next: Next| next.run(call));
    for (caller, to) in [(&caller, 5_000), (&server, 5_000), (&caller, 0)] {
        assert_eq!(count_to(caller, to).await, (to, None));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_streams_over_tcp_stay_apart() {
    let builder = |name| Node::builder(name).request_timeout(DEADLINE);
    let server = builder("server").bind("tcp://127.0.0.1:0").start().unwrap();
    COUNT.serve(&server, count).unwrap();
    let caller = builder("caller").connect(server.address().unwrap()).start().unwrap();
    until("the subject is known", async || caller.is_served("count", None).then_some(())).await;
    let mut streams = tokio::task::JoinSet::new();
    for to in 3_000..3_008 {
        let caller = caller.clone();
        streams.spawn(async move { assert_eq!(count_to(&caller, to).await, (to, None)) });
    }
    streams.join_all().await;
}

#[tokio::test(start_paused = true)]
async fn plain_call_of_a_stream_is_refused_before_the_handler_runs() {
    let world = World::new();
    let server = world.peer("server").await;
    let never = async |_: Peer, _: u32, _: Sender<u32>| -> Result<(), HandlerError> { panic!() };
    COUNT.serve(&server, never).unwrap();
    server.announced().await;
    let called = world.hub.call::<_, u32>("count", &3).await.unwrap_err();
    let requested = world.hub.request::<_, u32>("server", "count", &3).await.unwrap_err();
    for error in [called, requested] {
        assert_eq!((error.code(), error.effect()), (ErrorCode::Refused, Effect::None));
    }
}

#[tokio::test(start_paused = true)]
async fn replies_before_a_panic_arrive() {
    let world = World::new();
    let server = world.peer("server").await;
    let panics = async |from, to, replies| -> Result<(), HandlerError> {
        count(from, to, replies).await?;
        panic!("after the last reply")
    };
    COUNT.serve(&server, panics).unwrap();
    server.announced().await;
    let (count, error) = count_to(&world.hub, 3).await;
    assert_eq!(count, 3);
    assert!(error.unwrap().to_string().contains("after the last reply"));
}

#[tokio::test(start_paused = true)]
async fn single_reply_can_be_read_as_a_stream() {
    let world = World::new();
    let server = world.peer("server").await;
    serve_name(&server, "name").await;
    let mut names = world.hub.call("name", &()).stream().await.unwrap();
    assert_eq!((names.next().await, names.next().await), (Ok(Some("server".to_owned())), Ok(None)));
}

#[tokio::test(start_paused = true)]
async fn server_waits_for_a_slow_reader_and_stops_when_it_is_dropped() {
    let world = World::new();
    let caller = world.peer("caller").await;
    let server = world.gateway("server").await;
    let sent = Arc::new(AtomicU32::new(0));
    let (alive, mut ended) = mpsc::channel::<()>(1);
    let counter = Arc::clone(&sent);
    let weak = alive.downgrade();
    let endless = move |_: Call, replies: Sender<Answer>| {
        let counter = Arc::clone(&counter);
        let alive = weak.upgrade();
        async move {
            let _alive = alive;
            loop {
                replies.send_raw(Answer::new(Format::Raw, vec![0; 64 << 10])).await?;
                counter.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    let _offer = server.offer_stream("feed", OfferOptions::new(), endless).unwrap();
    let mut feed = caller.call_raw("feed", Format::Raw, "").stream().await.unwrap();
    sleep(60 * SECOND).await;
    assert!(sent.load(Ordering::Relaxed) <= 8, "at most two batches of 256 KiB");
    for _ in 0..20 {
        assert_eq!(feed.next().await.unwrap().unwrap().payload.len(), 64 << 10);
    }
    drop((feed, alive));
    assert_eq!(tokio::time::timeout(SECOND, ended.recv()).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn stream_goes_elsewhere_only_before_its_first_reply() {
    let world = World::new();
    let near = world.peer("near").await;
    let far = world.gateway("far").await;
    let gives_up = |from, to, replies| async move {
        count(from, to % 10, replies).await?;
        Err(HandlerError::declined("no more"))
    };
    COUNT.serve(&near, gives_up).unwrap();
    COUNT.serve(&far, count).unwrap();
    assert_eq!(count_to(&world.hub, 20).await, (20, None));
    let (read, error) = count_to(&world.hub, 23).await;
    assert_eq!((read, error.map(|error| error.code())), (3, Some(ErrorCode::NoHandler)));
}

#[tokio::test(start_paused = true)]
async fn silent_or_lost_server_ends_the_stream_with_an_error() {
    let world = World::new();
    let server = world.peer("server").await;
    let stalls = |from, to, replies| async move {
        count(from, to, replies).await?;
        pending::<Result<(), HandlerError>>().await
    };
    COUNT.serve(&server, stalls).unwrap();
    let (count, error) = count_to(&world.hub, 2).await;
    assert_eq!((count, error.map(|error| error.code())), (2, Some(ErrorCode::RequestTimeout)));

    let replies = COUNT.call_with(&world.hub, &2, |call| call.idempotent()).await.unwrap();
    let stop = async {
        sleep(SECOND).await;
        server.stop().await;
    };
    let ((count, error), ()) = tokio::join!(read(replies, 0), stop);
    assert_eq!((count, error.map(|error| error.effect())), (2, Some(Effect::Unknown)));
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_an_open_stream() {
    let world = World::new();
    let server = world.peer("server").await;
    COUNT.serve(&server, count).unwrap();
    let mut replies = COUNT.call(&world.hub, &10_000).await.unwrap();
    assert_eq!(replies.next().await, Ok(Some(0)));
    let reading = async {
        sleep(10 * SECOND).await;
        read(replies, 1).await
    };
    assert_eq!(tokio::join!(server.drain(60 * SECOND), reading), (0, (10_000, None)));
}

#[tokio::test(start_paused = true)]
async fn wrong_request_type_is_an_error_of_the_stream() {
    let node = World::new().hub;
    node.serve_stream("n", |_: Peer, _: u32, _: Sender<u32>| ready(Ok::<_, HandlerError>(())))
        .unwrap();
    let (count, error) = read(node.call("n", "text").stream().await.unwrap(), 0).await;
    assert_eq!((count, error.map(|error| error.code())), (0, Some(ErrorCode::InvalidPayload)));
}
