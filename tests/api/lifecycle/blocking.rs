//! Nodes on a multi-thread runtime: handlers that block a worker, bursts, and concurrent callers.

use std::sync::{Barrier, Mutex};

use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::*;

async fn echo(_: Peer, number: u32) -> Result<u32, HandlerError> {
    Ok(number)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_can_wait_for_its_node_in_synchronous_code() {
    let (client, server) = pair().await;
    client.serve("echo", echo).unwrap();
    let relay = |from: Peer, number: u32| async move {
        let request = from.node().request::<_, u32>(from.id(), "echo", &number);
        Ok::<_, HandlerError>(block_in_place(|| Handle::current().block_on(request.into_future()))?)
    };
    server.serve("relay", relay).unwrap();
    assert_eq!(bounded(client.request("server", "relay", &7)).await, Ok(7));
}

/// The handler holds its thread until another request has been answered, before and after an await.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_that_holds_its_thread_stalls_no_other() {
    let (client, server) = pair().await;
    let (begin, mut begun) = mpsc::unbounded_channel();
    let tell = move |_: Peer, (): ()| {
        begin.send(()).unwrap();
        std::future::ready(())
    };
    client.on_tick("begun", tell).unwrap();
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let resumed = Arc::new(Mutex::new(resumed));
    let work = move |from: Peer, step: String| {
        let resumed = Arc::clone(&resumed);
        async move {
            if step == "await" {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            if step != "quick" {
                from.node().tick(from.id(), "begun", &()).unwrap();
                resumed.lock().unwrap().recv_timeout(DEADLINE * 2).unwrap();
            }
            Ok::<_, HandlerError>(())
        }
    };
    server.serve("work", work).unwrap();
    for step in ["block", "await", "block", "block"] {
        let blocked = client.request::<_, ()>("server", "work", step).into_future();
        bounded(begun.recv()).await;
        assert_eq!(bounded(client.request("server", "work", "quick")).await, Ok(()));
        resume.send(()).unwrap();
        assert_eq!(bounded(blocked).await, Ok(()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocking_requests_of_one_handler_run_in_parallel() {
    let (client, server) = pair().await;
    let barrier = Arc::new(Barrier::new(16));
    let meet = move |_: Peer, (): ()| {
        block_in_place(|| barrier.wait());
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    server.serve("meet", meet).unwrap();
    let meet = |_| client.request::<_, ()>("server", "meet", &()).into_future();
    for met in Vec::from_iter((0..16).map(meet)) {
        assert_eq!(bounded(met).await, Ok(()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sequential_handlers_keep_their_order_when_some_block() {
    let (client, server) = pair().await;
    let (record, mut recorded) = mpsc::unbounded_channel();
    let handle = move |_: Peer, number: u32| {
        let record = record.clone();
        async move {
            match number % 500 {
                100 => block_in_place(|| {
                    Handle::current().block_on(tokio::time::sleep(Duration::from_millis(30)));
                }),
                300 => tokio::task::yield_now().await,
                _ => {}
            }
            record.send(number).unwrap();
        }
    };
    server.on_tick("step.*", handle).unwrap();
    for number in 0..2_000 {
        client.tick("server", ["step.a", "step.b"][number % 2], &number).unwrap();
    }
    for number in 0..2_000 {
        assert_eq!(bounded(recorded.recv()).await, Some(number));
    }
}

/// To the node, a preempted worker looks like this.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brief_stall_of_a_quick_handler_drops_no_ticks() {
    let (client, server) = pair().await;
    let (record, mut recorded) = mpsc::unbounded_channel();
    let handle = move |_: Peer, number: u32| {
        if number == 100 {
            let (_open, never) = std::sync::mpsc::channel::<()>();
            never.recv_timeout(Duration::from_millis(40)).unwrap_err();
        }
        record.send(number).unwrap();
        std::future::ready(())
    };
    server.on("step").backlog(64).tick(handle).unwrap();
    for number in 0..2_000 {
        client.tick("server", "step", &number).unwrap();
    }
    for number in 0..2_000 {
        assert_eq!(bounded(recorded.recv()).await, Some(number));
    }
}

/// The whole burst arrives in one turn of the node, and is larger than its queues.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn burst_for_a_quick_handler_drops_no_ticks_however_small_the_queues() {
    let server = Node::builder("server").payload_bytes_max(1_024).queue(1_000, 4_096);
    let server = server.queue_total(4_096).bind("tcp://127.0.0.1:0").start().unwrap();
    let client = joined(client_of("client", &server)).await;
    let (record, mut recorded) = mpsc::unbounded_channel();
    let handle = move |_: Peer, (number, _): (u32, String)| {
        record.send(number).unwrap();
        std::future::ready(())
    };
    server.on_tick("step", handle).unwrap();
    // On the only worker, so that all are queued before the first is sent.
    let sender = client.clone();
    let send = move |number| sender.tick("server", "step", &(number, "x".repeat(100))).unwrap();
    tokio::spawn(async { (0..1_000_u32).for_each(send) });
    for number in 0..1_000 {
        assert_eq!(bounded(recorded.recv()).await, Some(number));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn requests_of_concurrent_tasks_share_frames() {
    let (client, server) = pair().await;
    server.serve("echo", echo).unwrap();
    let tasks = 64_u32;
    let rounds = 20_u32;
    let ask = |_| {
        let client = client.clone();
        tokio::spawn(async move {
            for number in 0..rounds {
                assert_eq!(client.request("server", "echo", &number).await, Ok(number));
            }
        })
    };
    for task in Vec::from_iter((0..tasks).map(ask)) {
        bounded(task).await.unwrap();
    }
    // The counters are current once the node has been idle.
    assert_eq!(bounded(client.request("server", "echo", &0)).await, Ok(0));
    let frames = client.status().transport.sent;
    assert!(frames < u64::from(tasks * rounds) / 2, "{frames} frames");
}
