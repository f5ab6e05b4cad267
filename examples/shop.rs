//! An order system: stock, billing, audit and orders, each a node, behind an axum front.
//!
//! It has typed calls, a stream, a tick, publications, a retried job, a fenced lock, a watch, and
//! tower's middleware. Each service could be a process of its own.
//!
//! ```text
//! ada orders 2 tea: 200 order 1 of ada
//! audit: ada has 2 tea
//! billed: 2 tea for ada, at attempt 2
//! bob orders 2 tea: 409 out of stock
//! nobody orders 1 tea: 409 who are you?
//! reorder: tea
//! report: tea 1
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tower::ServiceBuilder;
use zmesh::call::{StreamSubject, Subject};
use zmesh::kv::{KeyRange, Kv};
use zmesh::log::groups::{Job, Worker};
use zmesh::testing::TestCluster;
use zmesh::{Call, HandlerError, Next, Node, Outcome, Peer, RequestError};

#[derive(Clone, Deserialize, Serialize)]
struct Order {
    item: String,
    count: u32,
}

struct User(String);

const PLACE: Subject<Order, String> = Subject::new("orders.place");
const PLACED: Subject<(String, Order)> = Subject::new("orders.placed");
const TAKE: Subject<Order, u32> = Subject::new("stock.take");
const LEVELS: StreamSubject<(), (String, u32)> = StreamSubject::new("stock.levels");
const LOW: Subject<String> = Subject::new("stock.low");
const BILL: Subject<(String, Order)> = Subject::new("invoices");
const WAIT: Duration = Duration::from_secs(30);

fn stock(node: &Node) -> anyhow::Result<()> {
    let levels = Arc::new(Mutex::new(BTreeMap::from([("tea".to_owned(), 3_u32)])));
    let listed = Arc::clone(&levels);
    LEVELS.serve(node, async move |_, (), replies| {
        let levels = listed.lock().clone();
        for level in levels {
            replies.send(&level).await?;
        }
        Ok(())
    })?;
    TAKE.serve(node, async move |from, order| {
        let mut levels = levels.lock();
        let level = levels.get_mut(&order.item).ok_or("no such item")?;
        *level =
            level.checked_sub(order.count).ok_or_else(|| HandlerError::refused("out of stock"))?;
        if *level < 2 {
            LOW.tick(&from.node(), "audit", &order.item)?;
        }
        Ok(*level)
    })?;
    Ok(())
}

async fn billing(node: &Node) -> anyhow::Result<Worker> {
    let kv = Kv::new(&node.weak());
    let bill = async move |job: Job, (user, order): (String, Order)| {
        if job.tries == 1 {
            return Err("the bank is down".into());
        }
        let invoice =
            format!("{} {} for {user}, at attempt {}", order.count, order.item, job.tries);
        kv.set(format!("invoice/{user}"), invoice).await?;
        Ok(())
    };
    Ok(BILL.work(node, bill).start().await?)
}

async fn authenticate(mut call: Call, next: Next) -> Outcome {
    let user = call.peer.headers().get("user").filter(|name| !name.is_empty());
    let user = user.ok_or_else(|| HandlerError::refused("who are you?"))?.to_owned();
    call.peer.extend(User(user));
    next.run(call).await
}

async fn place(from: Peer, order: Order) -> Result<String, HandlerError> {
    let node = from.node();
    let User(user) = from.extension().ok_or("no user")?;
    match TAKE.call(&node, &order).await {
        Err(RequestError::Handler { code, message, .. }) => {
            return Err(HandlerError::new(code, message));
        }
        taken => taken?,
    };
    let number = Kv::new(&node).add("orders", 1).await?;
    let placed = (user.clone(), order);
    BILL.enqueue(&node, &placed).await?;
    PLACED.publish(&node, &placed).await?;
    Ok(format!("order {number} of {user}"))
}

async fn front(
    State(node): State<Node>,
    headers: HeaderMap,
    Path(order): Path<Order>,
) -> Result<String, (StatusCode, String)> {
    let user = headers.get("user").and_then(|name| name.to_str().ok()).unwrap_or_default();
    match PLACE.call(&node, &order).header("user", user).await {
        Ok(confirmation) => Ok(confirmation),
        Err(RequestError::Handler { message, .. }) => Err((StatusCode::CONFLICT, message)),
        Err(error) => Err((StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
    }
}

/// Orders tea as a browser would.
async fn post(address: std::net::SocketAddr, user: &str, count: u32) -> anyhow::Result<()> {
    let request = format!("POST /orders/tea/{count} HTTP/1.0\r\nuser: {user}\r\n\r\n");
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
    let user = if user.is_empty() { "nobody" } else { user };
    println!("{user} orders {count} tea: {} {body}", &head[9..12]);
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let cluster = TestCluster::builder(3).log_groups(1).start().await?;
    let member = cluster.node(0).address().context("not bound")?;
    let cluster_name = cluster.node(0).status().cluster;
    let start =
        |name| Node::builder(name).cluster(&cluster_name).listen(true).connect(member).start();
    let [stocks, bills, audit, orders] =
        [start("stock")?, start("billing")?, start("audit")?, start("orders")?];

    stock(&stocks)?;
    let worker = billing(&bills).await?;
    let (low, mut lows) = tokio::sync::mpsc::unbounded_channel();
    LOW.on_tick(&audit, async move |_, item| Ok(low.send(item)?))?;
    let mut placed = PLACED.subscribe(&audit).await?;
    let kv = Kv::new(&audit);
    let mut invoices = kv.watch(KeyRange::prefix("invoice/")).await?;
    orders.wrap(authenticate);
    orders.layer("orders.*", ServiceBuilder::new().timeout(WAIT).concurrency_limit(64))?;
    PLACE.serve(&orders, place)?;
    for node in [&stocks, &orders] {
        node.wait_for_peers(&zmesh::route::Filter::any(), 6, WAIT).await?;
        node.announced().await;
    }

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let router = axum::Router::new().route("/orders/{item}/{count}", axum::routing::post(front));
    tokio::spawn(axum::serve(listener, router.with_state(orders.clone())).into_future());

    post(address, "ada", 2).await?;
    let (user, order) = placed.next().await?.context("stopped")?;
    println!("audit: {user} has {} {}", order.count, order.item);
    let invoice = invoices.next().await?.entry.context("deleted")?;
    println!("billed: {}", String::from_utf8_lossy(&invoice.value));
    post(address, "bob", 2).await?;
    post(address, "", 1).await?;
    println!("reorder: {}", lows.recv().await.context("stopped")?);

    let guard = kv.lock("report", WAIT).await?;
    let mut levels = LEVELS.call(&audit, &()).await?;
    while let Some((item, level)) = levels.next().await? {
        kv.set(format!("report/{item}"), level.to_string()).fenced_by(guard.fence()).await?;
        println!("report: {item} {level}");
    }
    guard.release().await?;
    Ok(worker.shutdown(WAIT).await?)
}
