//! `zmesh demo --sites`: a shop linked to a cloud, and what each site can do while the link is cut.
//!
//! Each site is a multi-process cluster with its own store. The link is a TCP proxy in this
//! process, so the demo can cut it. A client in the shop (the till) sends requests and publishes
//! sales to a client in the cloud (the office).

use std::path::Path;

use serde_json::json;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use zmesh::config::Preset;
use zmesh::kv::Kv;
use zmesh::publish::{Loss, Subscription};
use zmesh::{Address, HandlerError, Node, Peer, RequestError};
use zmesh_base::Clock;
use zmesh_base::future::boxed;

use super::report::{Reporter, millis};
use super::{ClusterPlan, LocalCluster, POLL_INTERVAL, STEP_TIMEOUT, timed_out};
use crate::cli::Context;
use crate::cli::commands::development::local::SitePlan;
use crate::cli::output::failure::{Exit, Failure};

const MESH: &str = "demo";

/// Runs the demo in a directory.
pub(super) async fn demonstrate(dir: &Path, nodes: u16, context: &Context) -> Result<(), Failure> {
    let report = Reporter::new(context.out, Clock::start());
    let plan = ClusterPlan {
        cluster: MESH.to_owned(),
        nodes,
        preset: Preset::LowLatency,
        first_port: None,
        transport: None,
        sync: None,
        read_leases: false,
        peers_max: None,
        admin: None,
    };
    let mut cloud = {
        // With more hubs, the shop would find another route when the link is cut.
        let site = SitePlan { name_prefix: "cloud-", uplinks: &[], hubs_max: Some(1) };
        LocalCluster::create_site(&dir.join("cloud"), &plan, &site, true)?
    };
    let link = SiteProxy::to(&cloud.nodes()[0].address).await?;
    let uplink = [link.address.clone()];
    let site = SitePlan { name_prefix: "shop-", uplinks: &uplink, hubs_max: None };
    let mut shop = LocalCluster::create_site(&dir.join("shop"), &plan, &site, true)?;
    let text =
        format!("starting two sites of {nodes} nodes each: a cloud, and a shop that dials it");
    report.event("start", &text, json!({ "nodes": nodes }))?;
    cloud.start(STEP_TIMEOUT).await?;
    shop.start(STEP_TIMEOUT).await?;
    let demo = SitesDemo {
        office: program("office", &cloud)?,
        till: program("till", &shop)?,
        link,
        report,
    };
    demo.office
        .serve("price", price)
        .map_err(|error| Failure::from_error(Exit::Refused, &error))?;
    let shown = demo.run().await;
    shown.map_err(|failure| failure.adding(&cloud.log_tails()).adding(&shop.log_tails()))?;
    demo.till.stop().await;
    demo.office.stop().await;
    shop.stop(STEP_TIMEOUT).await?;
    cloud.stop(STEP_TIMEOUT).await?;
    demo.report.event("stop", "all nodes have stopped", json!({}))
}

/// Starts a client that is linked to the nodes of its site.
fn program(name: &str, site: &LocalCluster) -> Result<Node, Failure> {
    let nodes = site.nodes().iter().map(|node| node.address.clone());
    let builder = nodes.fold(Node::builder(name).cluster(MESH), |it, address| it.connect(address));
    builder.start().map_err(|error| Failure::from_error(Exit::Refused, &error))
}

async fn price(_from: Peer, _what: String) -> Result<u32, HandlerError> {
    Ok(3)
}

struct SitesDemo {
    office: Node,
    till: Node,
    link: SiteProxy,
    report: Reporter,
}

impl SitesDemo {
    async fn run(&self) -> Result<(), Failure> {
        let took = self.connected().await?;
        let text = format!("the till asks the office for a price, through two hubs: {took:.1} ms");
        self.report.event("joined", &text, json!({ "request_ms": took }))?;
        let subscribed = self.office.subscribe("sales.*").await;
        let mut sales = subscribed.map_err(|error| Failure::from_error(Exit::Refused, &error))?;
        self.sell(1).await?;
        self.receive_sale(&mut sales).await?;
        self.stores("both stores accept writes").await?;

        self.link.cut(true);
        let began = self.report.now();
        let refused = self.refused().await?;
        let took = millis(self.report.now() - began);
        let text = format!(
            "the link is cut; {took:.0} ms later the till's requests fail fast: {} (no effect)",
            refused.code()
        );
        let fields = json!({ "noticed_ms": took, "code": refused.code() });
        self.report.event("cut", &text, fields)?;
        self.stores("each store keeps working on its own").await?;
        self.sell(0).await?;

        self.link.cut(false);
        let began = self.report.now();
        self.connected().await?;
        let took = millis(self.report.now() - began);
        let text = format!("the link is restored; {took:.0} ms later the till reaches the office");
        self.report.event("healed", &text, json!({ "connected_ms": took }))?;
        self.sell(1).await?;
        let missed = self.receive_sale(&mut sales).await?;
        let text =
            format!("the office receives what the till has kept for it, and has missed {missed}");
        self.report.event("result", &text, json!({ "missed": missed }))
    }

    /// Waits until the till gets a reply from the office, and returns the request latency in
    /// milliseconds.
    async fn connected(&self) -> Result<f64, Failure> {
        let answered = async {
            loop {
                let began = self.report.now();
                let price: Result<u32, _> = self.till.request("office", "price", "tea").await;
                if price.is_ok() {
                    return millis(self.report.now() - began);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let answered = tokio::time::timeout(STEP_TIMEOUT, answered).await;
        answered.map_err(|_| timed_out("the till did not reach the office"))
    }

    /// Waits until the till's requests to the office fail immediately.
    async fn refused(&self) -> Result<RequestError, Failure> {
        let refused = async {
            loop {
                let price: Result<u32, _> = self.till.request("office", "price", "tea").await;
                match price {
                    Err(error @ RequestError::NoPeer { .. }) => return error,
                    Ok(_) | Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        let refused = tokio::time::timeout(STEP_TIMEOUT, refused).await;
        refused.map_err(|_| timed_out("the till did not detect the cut link"))
    }

    /// Publishes a sale from the till, repeating until it reaches exactly this many subscribers.
    async fn sell(&self, subscribers: usize) -> Result<(), Failure> {
        let published = async {
            loop {
                match self.till.publish("sales.tea", &1_u32).await {
                    Ok(sent) if sent != subscribers => tokio::time::sleep(POLL_INTERVAL).await,
                    result => return result,
                }
            }
        };
        let published = tokio::time::timeout(STEP_TIMEOUT, published).await;
        let sent = published
            .map_err(|_| timed_out(&format!("no sale reached {subscribers} subscribers")))?;
        let sent = sent.map_err(|error| Failure::from_error(Exit::Refused, &error))?;
        let text =
            format!("the till publishes a sale; subscribers reached outside the shop: {sent}");
        self.report.event("sale", &text, json!({ "subscribers": sent }))
    }

    /// Waits for the office to receive the next sale, and returns how many were reported missed
    /// before it.
    async fn receive_sale(&self, sales: &mut Subscription) -> Result<u64, Failure> {
        let mut missed = 0;
        loop {
            let next = tokio::time::timeout(STEP_TIMEOUT, sales.next()).await;
            match next.map_err(|_| timed_out("the office received no sale"))? {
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

/// A TCP proxy between the sites that can be cut.
struct SiteProxy {
    address: Address,
    is_cut: watch::Sender<bool>,
}

impl SiteProxy {
    async fn to(address: &Address) -> Result<Self, Failure> {
        let io = |error: std::io::Error| {
            Failure::new(
                Exit::Refused,
                format!("cannot create the link between the sites: {error}"),
            )
        };
        let Address::Tcp { host, port, .. } = address.clone() else {
            return Err(Failure::new(Exit::Refused, "demo nodes must listen on TCP"));
        };
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.map_err(io)?;
        let address = Address::tcp("127.0.0.1", listener.local_addr().map_err(io)?.port());
        let (is_cut, cut) = watch::channel(false);
        tokio::spawn(boxed(async move {
            // The loop ends when the `Link` is dropped, which closes the channel.
            while cut.has_changed().is_ok() {
                let Ok((inbound, _)) = listener.accept().await else { continue };
                let host = host.to_string();
                let mut cut = cut.clone();
                tokio::spawn(boxed(async move {
                    let relay = async {
                        let mut inbound = inbound;
                        if let Ok(mut outbound) = TcpStream::connect((host.as_str(), port)).await {
                            // Ignore errors: the nodes detect a closed connection themselves.
                            drop(copy_bidirectional(&mut inbound, &mut outbound).await);
                        }
                    };
                    tokio::select! {
                        () = relay => {}
                        _is_cut = cut.wait_for(|is_cut| *is_cut) => {}
                    }
                }));
            }
        }));
        Ok(Self { address, is_cut })
    }

    fn cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }
}
