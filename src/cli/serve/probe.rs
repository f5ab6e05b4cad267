//! A temporary load generator for the multi-thread runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use zmesh::route::Filter;
use zmesh::{Call, HandlerError, Node};

/// `WORKERS server`, or `WORKERS CALLER ADDRESS LOAD COUNT BYTES`.
pub(super) fn run(text: String) {
    let words: Vec<String> = text.split(' ').map(str::to_owned).collect();
    let runtime = match words[0].parse().unwrap() {
        0 => tokio::runtime::Builder::new_current_thread().enable_all().build(),
        n => tokio::runtime::Builder::new_multi_thread().worker_threads(n).enable_all().build(),
    };
    let runtime = runtime.unwrap();
    let handle = runtime.handle().clone();
    match words[1].clone().as_str() {
        "server" => runtime.block_on(server()),
        "main" => runtime.block_on(client(words)),
        "task" => runtime.block_on(runtime.spawn(client(words))).unwrap(),
        _ => runtime
            .block_on(runtime.spawn_blocking(move || handle.block_on(client(words))))
            .unwrap(),
    }
}

async fn server() {
    let node = Node::builder("server").busy_poll(Duration::ZERO).bind("tcp://127.0.0.1:0");
    let node = node.start().unwrap();
    let counted = Arc::new(AtomicU64::new(0));
    node.on("echo").request_raw(|call: Call| async move { Ok(call.payload) }).unwrap();
    let ticks = Arc::clone(&counted);
    let tick = move |_: Call| {
        ticks.fetch_add(1, Ordering::Relaxed);
        async { Ok::<_, HandlerError>(Bytes::new()) }
    };
    node.on("tick").tick_raw(tick).unwrap();
    node.on("count")
        .request_raw(move |_: Call| {
            let counted = counted.swap(0, Ordering::Relaxed);
            async move { Ok(Bytes::from(counted.to_string())) }
        })
        .unwrap();
    println!("{}", node.address().unwrap());
    std::future::pending::<()>().await;
}

async fn client(words: Vec<String>) {
    let node = Node::builder("client").busy_poll(Duration::ZERO).connect(words[2].as_str());
    let node = node.request_timeout(Duration::from_secs(30)).start().unwrap();
    node.wait_for_peers(&Filter::any(), 1, Duration::from_secs(10)).await.unwrap();
    let [load, count, bytes] = [3, 4, 5].map(|at| words[at].parse::<usize>().unwrap());
    let (payload, began) = (Bytes::from(vec![0; bytes]), tokio::time::Instant::now());
    let requests = |count: usize| {
        let (node, payload) = (node.clone(), payload.clone());
        async move {
            for _ in 0..count {
                node.request_raw("server", "echo", payload.clone()).await.unwrap();
            }
        }
    };
    let mut counted = Bytes::new();
    if load == 0 {
        for number in 0..count {
            while node.tick_raw("server", "tick", payload.clone()).is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            if number % 128 == 0 {
                tokio::task::yield_now().await;
            }
        }
        while counted.is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
            counted = node.request_raw("server", "count", Bytes::new()).await.unwrap_or_default();
        }
    } else if load == 1 {
        requests(count).await;
    } else {
        for task in Vec::from_iter((0..load).map(|_| tokio::spawn(requests(count / load)))) {
            task.await.unwrap();
        }
    }
    println!("{} {}", began.elapsed().as_secs_f64(), String::from_utf8_lossy(&counted));
    node.stop().await;
}
