//! The Rust program in the table of `python/tests/test_values.py`.
//!
//! It echoes the calls and jobs named `rust`, and runs one command for each line of its input.
//! `serde_json` reads the commands and writes their results, so the test sees typed values through
//! a codec that is not zmesh's.

#![expect(clippy::print_stdout, reason = "the test reads the results")]

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use uuid::Uuid;
use zmesh::jobs::Jobs;
use zmesh::log::groups::{Job, JobError};
use zmesh::{HandlerError, Peer};

/// A value under the name of its kind.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Sample {
    Address(IpAddr),
    Flattened {
        #[serde(flatten)]
        origin: Origin,
    },
    Json(serde_json::Value),
    Keys(BTreeMap<Uuid, IpAddr>),
    Socket(SocketAddr),
    Tagged(Tagged),
    Text(String),
    Untagged(Untagged),
    Uuid(Uuid),
    Wide(u128),
}

#[derive(Deserialize, Serialize)]
struct Origin {
    id: Uuid,
    host: IpAddr,
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "type")]
enum Tagged {
    Login(Origin),
}

#[derive(Deserialize, Serialize)]
#[serde(untagged)]
enum Untagged {
    Id(Uuid),
    Host(IpAddr),
}

/// A line of the input, with the name of a subject or a queue.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Command {
    Call(String, Vec<Sample>),
    Enqueue(String, Vec<Sample>),
    Publish(String, Vec<Sample>),
    /// Prints an empty list once it has subscribed, and then the first publication.
    Subscribe(String),
}

const TIMEOUT: Duration = Duration::from_secs(60);

async fn echo(_from: Peer, samples: Vec<Sample>) -> Result<Vec<Sample>, HandlerError> {
    Ok(samples)
}

async fn work(_job: Job, samples: Vec<Sample>) -> Result<Vec<Sample>, JobError> {
    Ok(samples)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = zmesh::env::builder("rust")?.start()?;
    node.serve("rust", echo)?;
    let _worker = Jobs::queue(&node, "rust").work(work).start().await?;
    println!("[]");
    while let Some(line) = spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let samples: Vec<Sample> = match serde_json::from_str(&line?)? {
            Command::Call(subject, samples) => node.call(&subject, &samples).await?,
            Command::Enqueue(queue, samples) => {
                Jobs::queue(&node, queue).enqueue(&samples).await?.result(TIMEOUT).await?
            }
            Command::Publish(subject, samples) => {
                node.publish(&subject, &samples).await?;
                Vec::new()
            }
            Command::Subscribe(subject) => {
                let mut subscription = node.subscribe(&subject).await?;
                println!("[]");
                subscription.next().await?.ok_or("the node has stopped")?.decode()?
            }
        };
        println!("{}", serde_json::to_string(&samples)?);
    }
    Ok(())
}
