//! The Rust part of an order service in four languages. README.md in this folder runs it.

use serde::{Deserialize, Serialize};
use zmesh::call::Subject;
use zmesh::{HandlerError, Peer};

const CREATE: Subject<String, Order> = Subject::new("orders.create");
const DEMAND: Subject<String, u32> = Subject::new("orders.demand");
const LEVEL: Subject<String, u32> = Subject::new("stock.level");
const PRICE: Subject<String, u32> = Subject::new("prices.unit");
const SHIPPING: Subject<String, u32> = Subject::new("shipping.cost");

#[derive(Deserialize, Serialize)]
struct Order {
    total: u32,
    in_stock: bool,
}

async fn demand(_from: Peer, item: String) -> Result<u32, HandlerError> {
    Ok(if item == "tea" { 8 } else { 1 })
}

async fn create(from: Peer, item: String) -> Result<Order, HandlerError> {
    let node = from.node();
    // A lookup changes nothing, so it may be repeated elsewhere if its server is lost.
    let look_up =
        |subject: Subject<String, u32>| subject.call(&node, &item).idempotent().into_future();
    let (price, shipping, level) =
        tokio::try_join!(look_up(PRICE), look_up(SHIPPING), look_up(LEVEL))?;
    Ok(Order { total: price + shipping, in_stock: level > 0 })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = zmesh::env::builder("orders")?.listen(true).start()?;
    CREATE.serve(&node, create)?;
    DEMAND.serve(&node, demand)?;
    std::future::pending().await
}
