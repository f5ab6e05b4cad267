//! async-nats, through one nats-server. A tick is a publication, and its server is the relay.

use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use async_nats::{Client, ConnectOptions, HeaderMap, Subject};
use futures_util::StreamExt;

use crate::System;
use crate::child::{WAIT, block_on, concurrent, counter, serve, take_orders};
use crate::shape::{Kind, Shape, VARIANTS};

pub(crate) const SYSTEM: System = System {
    name: "NATS",
    goal: 3.0,
    counterpart: |shape| {
        let is_plain = !(shape.has("site") || shape.is_encrypted() || shape.has("libzmq"));
        is_plain.then(|| shape.clone())
    },
    needs_middle: |_| true,
    run,
};

fn run(role: &str, shape: &Shape, addresses: &[&str]) {
    let address = addresses[0];
    if role == "middle" {
        return run_server(address);
    }
    block_on(shape, async {
        if role == "sender" {
            return send(connect(address).await, shape).await;
        }
        for _ in addresses {
            receive(connect(address).await, shape).await;
        }
        serve(shape).await;
    });
}

fn run_server(address: &str) {
    let (host, port) = address.split_once(':').unwrap();
    let mut command = Command::new("nats-server");
    command.args(["--addr", host, "--port", port]).stderr(Stdio::null());
    let mut server = command.spawn().expect("nats-server is on the PATH");
    while TcpStream::connect(address).is_err() {
        std::thread::sleep(Duration::from_millis(10));
    }
    println!("ready");
    std::io::stdin().lines().for_each(drop);
    server.kill().and_then(|()| server.wait()).unwrap();
}

/// By default, a subscriber that lags drops messages.
async fn connect(address: &str) -> Client {
    let options = ConnectOptions::new().subscription_capacity(1 << 24).request_timeout(Some(WAIT));
    options.connect(address).await.unwrap()
}

async fn receive(client: Client, shape: &Shape) {
    let pattern = if shape.has("subjects") { "news.*" } else { "news.0" };
    let mut news = if shape.is_grouped() {
        client.queue_subscribe(pattern, "workers".to_owned()).await.unwrap()
    } else {
        client.subscribe(pattern).await.unwrap()
    };
    // The refusal shows that the server has the subscription.
    client.request("nobody", "".into()).await.unwrap_err();
    let count = counter(shape);
    tokio::spawn(async move {
        while let Some(message) = news.next().await {
            match message.reply {
                Some(inbox) => client.publish(inbox, message.payload).await.unwrap(),
                None => count(),
            }
        }
    });
}

async fn send(client: Client, shape: &Shape) {
    let payload = shape.payload();
    let subjects = shape.subjects().map(Subject::from_static);
    let values = shape.headers();
    let headers = |number: usize| {
        let value = values.as_ref()?[number % VARIANTS];
        let mut headers = HeaderMap::new();
        headers.insert("tenant", value);
        Some(headers)
    };
    let subject = |number: usize| subjects[number % VARIANTS].clone();
    let call = async |number| {
        let reply = match headers(number) {
            Some(all) => client.request_with_headers(subject(number), all, payload.clone()).await,
            None => client.request(subject(number), payload.clone()).await,
        };
        reply.unwrap();
    };
    take_orders(shape, async |count| {
        if shape.kind() == Kind::Call {
            return concurrent(shape, count, &call).await;
        }
        for number in 0..count {
            let sent = match headers(number) {
                Some(all) => {
                    client.publish_with_headers(subject(number), all, payload.clone()).await
                }
                None => client.publish(subject(number), payload.clone()).await,
            };
            sent.unwrap();
        }
    })
    .await;
}
