//! A brokerless chat with publish and subscribe. Each node receives the others' messages, and a
//! slow subscriber is notified of the messages that it missed.
//!
//! ```text
//! ada spoke to 2 others
//! bob heard ada in chat.tea: who wants some?
//! cy heard ada in chat.tea: who wants some?
//! bob spoke to 2 others
//! ada heard bob in chat.tea: me!
//! cy heard bob in chat.tea: me!
//! subscribers of chat.coffee.beans: 0
//! slow subscriber: 2 messages from ada are missing
//! slow subscriber: 3
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::time::Duration;

use zmesh::Node;
use zmesh::publish::Subscription;
use zmesh::route::Filter;

type Error = Box<dyn std::error::Error>;

async fn hear(who: &Node, room: &mut Subscription) -> Result<(), Error> {
    let message = room.next().await?.ok_or("the node has stopped")?;
    let subject = message.subject();
    let text: String = message.decode()?;
    println!("{} heard {} in {subject}: {text}", who.id(), message.from);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let ada = Node::builder("ada").bind("tcp://127.0.0.1:0").start()?;
    let address = ada.address().ok_or("not bound")?;
    let join = |name: &str| Node::builder(name).bind("tcp://127.0.0.1:0").connect(address).start();
    let bob = join("bob")?;
    let cy = join("cy")?;
    for node in [&ada, &bob, &cy] {
        node.wait_for_peers(&Filter::any(), 2, Duration::from_secs(5)).await?;
    }
    let mut rooms = Vec::new();
    for node in [&ada, &bob, &cy] {
        rooms.push(node.subscribe("chat.*").await?);
    }

    // By default, a node does not receive its own messages.
    println!("ada spoke to {} others", ada.publish("chat.tea", "who wants some?").await?);
    hear(&bob, &mut rooms[1]).await?;
    hear(&cy, &mut rooms[2]).await?;
    println!("bob spoke to {} others", bob.publish("chat.tea", "me!").await?);
    hear(&ada, &mut rooms[0]).await?;
    hear(&cy, &mut rooms[2]).await?;
    let subscribers = ada.publish("chat.coffee.beans", "hello?").await?;
    println!("subscribers of chat.coffee.beans: {subscribers}");

    // The queue holds one message, and three arrive before the first is read.
    let mut slow = bob.subscribe("numbers").queue(1, 1024).await?;
    for number in 1..=3 {
        ada.publish("numbers", &number).await?;
    }
    ada.publish("chat.tea", "that was all").await?;
    rooms[1].next().await?;
    while let Err(loss) = slow.next().await.map(|last| {
        let last: Option<u32> = last.and_then(|message| message.decode().ok());
        println!("slow subscriber: {}", last.unwrap_or_default());
    }) {
        println!("slow subscriber: {loss}");
    }
    Ok(())
}
