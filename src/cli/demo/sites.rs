//! `zmesh demo --sites`: a cloud and a shop behind it, the line between them cut, and what each can still do.
//!
//! Each site is a cluster of real processes with a store of its own. The line is a connection through this process,
//! which can break it. A program in each site asks the other, and tells it what it sells.

use std::path::Path;

use serde_json::json;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use zmesh::config::Preset;
use zmesh::kv::Kv;
use zmesh::publish::{Loss, Subscription};
use zmesh::{Address, Clock, HandlerError, Node, Peer, RequestError};

use super::report::{Reporter, millis};
use super::{LOOK_INTERVAL, LocalCluster, Plan, STEP_MAX, late};
use crate::cli::Context;
use crate::cli::failure::{Exit, Failure};
use crate::cli::local::Site;

const MESH: &str = "demo";

/// Runs the demonstration in a directory.
pub(super) async fn demonstrate(dir: &Path, nodes: u16, context: &Context) -> Result<(), Failure> {
    let report = Reporter::new(context.out, Clock::start());
    let plan = Plan {
        cluster: MESH.to_owned(),
        nodes,
        preset: Preset::LowLatency,
        first_port: None,
        transport: None,
        sync: None,
        read_leases: false,
        peers_max: None,
    };
    let mut cloud = {
        // With more hubs the shop would find another way when the line is cut.
        let site = Site { names: "cloud-", uplinks: &[], hubs_max: Some(1) };
        LocalCluster::create_site(&dir.join("cloud"), &plan, &site, true)?
    };
    let line = Line::to(&cloud.nodes()[0].address).await?;
    let uplink = [line.address.clone()];
    let site = Site { names: "shop-", uplinks: &uplink, hubs_max: None };
    let mut shop = LocalCluster::create_site(&dir.join("shop"), &plan, &site, true)?;
    let text = format!("two sites start, of {nodes} nodes each: a cloud, and a shop that dials it");
    report.event("start", &text, json!({ "nodes": nodes }))?;
    cloud.start(STEP_MAX).await?;
    shop.start(STEP_MAX).await?;
    let demo =
        Demo { office: program("office", &cloud)?, till: program("till", &shop)?, line, report };
    demo.office
        .serve("price", price)
        .map_err(|error| Failure::from_error(Exit::Refused, &error))?;
    let shown = demo.run().await;
    shown.map_err(|failure| failure.adding(&cloud.log_tails()).adding(&shop.log_tails()))?;
    demo.till.stop().await;
    demo.office.stop().await;
    shop.stop(STEP_MAX).await?;
    cloud.stop(STEP_MAX).await?;
    demo.report.event("stop", "all nodes have stopped", json!({}))
}

/// A program that is linked to the nodes of its site.
fn program(name: &str, site: &LocalCluster) -> Result<Node, Failure> {
    let nodes = site.nodes().iter().map(|node| node.address.clone());
    let builder = nodes.fold(Node::builder(name).cluster(MESH), |it, address| it.connect(address));
    builder.start().map_err(|error| Failure::from_error(Exit::Refused, &error))
}

async fn price(_from: Peer, _what: String) -> Result<u32, HandlerError> {
    Ok(3)
}

struct Demo {
    office: Node,
    till: Node,
    line: Line,
    report: Reporter,
}

impl Demo {
    async fn run(&self) -> Result<(), Failure> {
        let took = self.connected().await?;
        let text = format!("the till asks the office for a price, through two hubs: {took:.1} ms");
        self.report.event("joined", &text, json!({ "request_ms": took }))?;
        let subscribed = self.office.subscribe("sales.*").await;
        let mut sales = subscribed.map_err(|error| Failure::from_error(Exit::Refused, &error))?;
        self.sell(1).await?;
        self.heard(&mut sales).await?;
        self.stores("both stores take writes").await?;

        self.line.cut(true);
        let began = self.report.now();
        let refused = self.refused().await?;
        let took = millis(self.report.now() - began);
        let text = format!(
            "the line is cut; {took:.0} ms later the till is refused at once: {} (nothing happened)",
            refused.code()
        );
        let fields = json!({ "noticed_ms": took, "code": refused.code() });
        self.report.event("cut", &text, fields)?;
        self.stores("each store goes on by itself").await?;
        self.sell(0).await?;

        self.line.cut(false);
        let began = self.report.now();
        self.connected().await?;
        let took = millis(self.report.now() - began);
        let text = format!("the line is back; {took:.0} ms later the till reaches the office");
        self.report.event("healed", &text, json!({ "connected_ms": took }))?;
        self.sell(1).await?;
        let missed = self.heard(&mut sales).await?;
        let text = format!("the office hears of the next sale, and that it has missed {missed}");
        self.report.event("result", &text, json!({ "missed": missed }))
    }

    /// Waits until the till gets an answer from the office; returns how long one takes, in milliseconds.
    async fn connected(&self) -> Result<f64, Failure> {
        let answered = async {
            loop {
                let began = self.report.now();
                let price: Result<u32, _> = self.till.request("office", "price", "tea").await;
                if price.is_ok() {
                    return millis(self.report.now() - began);
                }
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        };
        let answered = tokio::time::timeout(STEP_MAX, answered).await;
        answered.map_err(|_| late("the till did not reach the office"))
    }

    /// Waits until the till is told at once that the office is not there.
    async fn refused(&self) -> Result<RequestError, Failure> {
        let refused = async {
            loop {
                let price: Result<u32, _> = self.till.request("office", "price", "tea").await;
                match price {
                    Err(error @ RequestError::NoPeer { .. }) => return error,
                    Ok(_) | Err(_) => tokio::time::sleep(LOOK_INTERVAL).await,
                }
            }
        };
        let refused = tokio::time::timeout(STEP_MAX, refused).await;
        refused.map_err(|_| late("the till was not told that the line is cut"))
    }

    /// The till tells of a sale, until so many hear of it.
    async fn sell(&self, subscribers: usize) -> Result<(), Failure> {
        let heard = async {
            loop {
                match self.till.publish("sales.tea", &1_u32).await {
                    Ok(sent) if sent != subscribers => tokio::time::sleep(LOOK_INTERVAL).await,
                    result => return result,
                }
            }
        };
        let heard = tokio::time::timeout(STEP_MAX, heard).await;
        let sent = heard.map_err(|_| late(&format!("{subscribers} did not hear of a sale")))?;
        let sent = sent.map_err(|error| Failure::from_error(Exit::Refused, &error))?;
        let text = format!("the till tells of a sale: {sent} outside of the shop hear it");
        self.report.event("sale", &text, json!({ "subscribers": sent }))
    }

    /// The next sale that the office hears of; returns how many it was told that it has missed before.
    async fn heard(&self, sales: &mut Subscription) -> Result<u64, Failure> {
        let mut missed = 0;
        loop {
            let next = tokio::time::timeout(STEP_MAX, sales.next()).await;
            match next.map_err(|_| late("the office heard of no sale"))? {
                Ok(_sale) => return Ok(missed),
                Err(Loss::Missed { count, .. }) => missed += count,
                Err(loss) => return Err(Failure::from_error(Exit::Refused, &loss)),
            }
        }
    }

    /// Writes to the store of each site.
    async fn stores(&self, what: &str) -> Result<(), Failure> {
        let began = self.report.now();
        for node in [&self.office, &self.till] {
            let written = Kv::new(node).set("tea", "3").await;
            written.map_err(|error| Failure::from_error(Exit::Unreachable, &error))?;
        }
        let took = millis(self.report.now() - began);
        self.report.event("stores", &format!("{what}: {took:.0} ms"), json!({ "writes_ms": took }))
    }
}

/// A connection that can be cut.
struct Line {
    address: Address,
    is_cut: watch::Sender<bool>,
}

impl Line {
    async fn to(address: &Address) -> Result<Self, Failure> {
        let io = |error: std::io::Error| {
            Failure::new(Exit::Refused, format!("cannot lay a line between the sites: {error}"))
        };
        let Address::Tcp { host, port, .. } = address.clone() else {
            return Err(Failure::new(Exit::Refused, "the nodes of a demonstration listen on TCP"));
        };
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.map_err(io)?;
        let address = Address::tcp("127.0.0.1", listener.local_addr().map_err(io)?.port());
        let (is_cut, cut) = watch::channel(false);
        tokio::spawn(async move {
            // It ends with the line, whose end the channel tells.
            while cut.has_changed().is_ok() {
                let Ok((near, _)) = listener.accept().await else { continue };
                let (host, mut cut) = (host.to_string(), cut.clone());
                tokio::spawn(async move {
                    let carry = async {
                        let mut near = near;
                        if let Ok(mut far) = TcpStream::connect((host.as_str(), port)).await {
                            // Whoever ends it knows why.
                            drop(copy_bidirectional(&mut near, &mut far).await);
                        }
                    };
                    tokio::select! {
                        () = carry => {}
                        _is_cut = cut.wait_for(|is_cut| *is_cut) => {}
                    }
                });
            }
        });
        Ok(Self { address, is_cut })
    }

    fn cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }
}
