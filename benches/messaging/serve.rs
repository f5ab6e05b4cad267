//! The echo servers.

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use zmesh::keys::{KeyPair, PublicKey};
use zmesh::{Builder, Call, HandlerError, Node};

use crate::rules::enforce;
use crate::subjects::{COUNT, ECHO, SUBJECTS_MAX, TICK, subjects};
use crate::{Options, Outcome, Side};

/// The first byte of a raw echo request.
pub(crate) const RAW_ECHO: u8 = 0;
/// The first byte of a raw message that is counted.
pub(crate) const RAW_TICK: u8 = 1;
/// The first byte of a raw request for the count.
pub(crate) const RAW_COUNT: u8 = 2;

/// Prints the listening address, and serves until standard input closes.
pub(crate) fn serve(side: Side, options: &Options) -> Outcome<()> {
    std::thread::spawn(|| {
        // The client never writes, so any result means that it has exited.
        drop(std::io::stdin().read_to_end(&mut Vec::new()));
        std::process::exit(0);
    });
    match side {
        Side::Raw => serve_raw(),
        // Spawned, because on a multi-thread runtime the main thread needs an extra wake-up.
        Side::Mesh => {
            let serving = serve_mesh(options.clone());
            crate::runtime(options)?.block_on(async { tokio::spawn(serving).await? })
        }
    }
}

fn serve_raw() -> Outcome<()> {
    let context = zmq::Context::new();
    let router = context.socket(zmq::ROUTER)?;
    router.bind("tcp://127.0.0.1:*")?;
    println!("{}", router.get_last_endpoint()?.map_err(|_| "the endpoint is not UTF-8")?);
    let mut counted: u64 = 0;
    let mut peer = zmq::Message::new();
    let mut body = zmq::Message::new();
    loop {
        router.recv(&mut peer, 0)?;
        router.recv(&mut body, 0)?;
        match body.first() {
            Some(&RAW_TICK) => counted += 1,
            Some(&RAW_COUNT) => {
                router.send(std::mem::replace(&mut peer, zmq::Message::new()), zmq::SNDMORE)?;
                router.send(&counted.to_le_bytes()[..], 0)?;
            }
            _ => {
                router.send(std::mem::replace(&mut peer, zmq::Message::new()), zmq::SNDMORE)?;
                router.send(std::mem::replace(&mut body, zmq::Message::new()), 0)?;
            }
        }
    }
}

async fn serve_mesh(options: Options) -> Outcome<()> {
    let server =
        Node::builder("server").transport_kind(options.transport).bind("tcp://127.0.0.1:0");
    let node = match options.client_key {
        Some(client) => start_server(server, client, options.rules)?,
        None => server.start()?,
    };
    let counted = Arc::new(AtomicU64::new(0));
    for subject in subjects(ECHO, SUBJECTS_MAX) {
        node.on(&subject).request_raw(|call: Call| async move { Ok(call.payload) })?;
    }
    for subject in subjects(TICK, SUBJECTS_MAX) {
        let ticks = Arc::clone(&counted);
        node.on(&subject).tick_raw(move |_: Call| {
            ticks.fetch_add(1, Ordering::Relaxed);
            async { Ok::<_, HandlerError>(Bytes::new()) }
        })?;
    }
    node.on(COUNT).request_raw(move |_: Call| {
        let counted = counted.load(Ordering::Relaxed);
        async move { Ok(Bytes::copy_from_slice(&counted.to_le_bytes())) }
    })?;
    println!("{}", node.address().ok_or("the server is not listening")?);
    // The thread above ends the process.
    std::future::pending().await
}

/// Starts a server that accepts only `client`.
fn start_server(server: Builder, client: PublicKey, rules: usize) -> Outcome<Node> {
    let list = format!("client client {client}").parse()?;
    let node = server.keys(KeyPair::generate()?).allow(list).start()?;
    enforce(&node, client, rules)?;
    Ok(node)
}
