//! Calls by subject: shared types, a pool that loses a node, and a stream of replies.
//!
//! ```text
//! tea costs 3
//! tea costs 3
//! on the menu: tea
//! on the menu: coffee
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::time::Duration;

use zmesh::call::{Sender, StreamSubject, Subject};
use zmesh::{HandlerError, Node, Peer};

// In a real system, these two are in a crate that servers and callers share.
const PRICE: Subject<String, usize> = Subject::new("shop.price");
const MENU: StreamSubject<(), String> = StreamSubject::new("shop.menu");

async fn price(_from: Peer, item: String) -> Result<usize, HandlerError> {
    Ok(item.len())
}

async fn menu(_from: Peer, (): (), items: Sender<String>) -> Result<(), HandlerError> {
    for item in ["tea", "coffee"] {
        items.send(&item.to_owned()).await?;
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut guest = Node::builder("guest");
    let mut shops = Vec::new();
    for id in ["shop-1", "shop-2"] {
        let shop = Node::builder(id).bind("tcp://127.0.0.1:0").start()?;
        PRICE.serve(&shop, price)?;
        MENU.serve(&shop, menu)?;
        guest = guest.connect(shop.address().ok_or("not bound")?);
        shops.push(shop);
    }
    let guest = guest.start()?;

    let tea = "tea".to_owned();
    println!("tea costs {}", PRICE.call(&guest, &tea).await?);
    shops[0].drain(Duration::from_secs(5)).await;
    println!("tea costs {}", PRICE.call(&guest, &tea).await?);

    let mut items = MENU.call(&guest, &()).await?;
    while let Some(item) = items.next().await? {
        println!("on the menu: {item}");
    }
    Ok(())
}
