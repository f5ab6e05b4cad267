//! The operations through zmesh, and the servers that the other interfaces call.

use bytes::Bytes;
use serde_json::json;
use zmesh::call::Sender;
use zmesh::document::{Document, Documents};
use zmesh::jobs::Jobs;
use zmesh::kv::{Condition, KeyRange, Kv, Operation};
use zmesh::log::groups::{GroupOptions, Job};
use zmesh::log::{Log, ReadLimits, Record, Start, Topic};
use zmesh::publish::{OnSlow, Subscription};
use zmesh::route::Filter;
use zmesh::{HandlerError, Node, Peer};

use super::{Input, Outcome, VALUE, take_orders};
use crate::child::WAIT;

/// What an operation keeps between repetitions.
#[derive(Default)]
struct Kept {
    subscription: Option<Subscription>,
    document: Option<Document>,
}

/// A client, and the node at the other end of its messages.
struct Nodes {
    client: Node,
    other: Node,
    kv: Kv,
}

#[tokio::main]
pub(crate) async fn run(address: &str) -> Outcome {
    let builder = |id| Node::builder(id).request_timeout(WAIT).connect(address);
    let other = builder("rust-server").label("role", "server").bind("tcp://127.0.0.1:0").start()?;
    other.serve("echo", async |_, text: String| Ok::<_, HandlerError>(text))?;
    other.serve_stream("count", count)?;
    let add_up = async |job: Job, (): ()| {
        let jobs = job.batch()?.jobs().await?;
        Ok(jobs.iter().map(|it| it.decode_result::<usize>()).sum::<Result<usize, _>>()?)
    };
    let jobs = Jobs::queue(&other, "rust").work(async |_, number: usize| Ok(2 * number));
    let _worker =
        jobs.and(&Jobs::queue(&other, "rust-sums"), add_up).concurrency(8).start().await?;
    let client = builder("rust-client").start()?;
    client.wait_for_peers(&Filter::label("role", "server"), 1, WAIT).await?;
    let nodes = Nodes { kv: Kv::new(&client), client, other };
    take_orders(async |feature, input| nodes.run(feature, input).await).await
}

async fn count(_: Peer, to: u32, replies: Sender<u32>) -> Result<(), HandlerError> {
    for number in 0..to {
        replies.send(&number).await?;
    }
    Ok(())
}

impl Nodes {
    /// Runs an operation once, and returns the size of its result.
    async fn run(&self, feature: &str, input: &mut Input<Kept>) -> Outcome<usize> {
        match feature {
            "call" | "stream" | "publish" => self.message(feature, input).await,
            "append" | "append_beside" | "read" | "consume" => {
                self.log(feature, input, Log::new(&self.client).topic(&input.name)).await
            }
            "enqueue" | "enqueue_many" | "fan_out" => self.jobs(feature, input.size).await,
            _ => self.store(feature, input).await,
        }
    }

    async fn message(&self, feature: &str, input: &mut Input<Kept>) -> Outcome<usize> {
        let mut received = 0;
        match feature {
            "call" => {
                let text = str::from_utf8(&input.words[0])?;
                received = self.client.call::<_, String>("echo", text).await?.len();
            }
            "stream" => {
                let mut replies = self.client.call::<_, u32>("count", &input.size).stream().await?;
                while replies.next().await?.is_some() {
                    received += 1;
                }
            }
            _ => {
                if input.kept.subscription.is_none() {
                    let subscribe = self.other.subscribe(&input.name).on_slow(OnSlow::Block(WAIT));
                    input.kept.subscription = Some(subscribe.await?);
                }
                let subscription = input.kept.subscription.as_mut().ok_or("no subscription")?;
                let publish = async {
                    for value in &input.words {
                        self.client.publish(&input.name, value).await?;
                    }
                    Outcome::Ok(())
                };
                let receive = async {
                    while received < input.size {
                        subscription
                            .next()
                            .await?
                            .ok_or("the node has stopped")?
                            .decode::<Bytes>()?;
                        received += 1;
                    }
                    Outcome::Ok(())
                };
                tokio::try_join!(publish, receive)?;
            }
        }
        Ok(received)
    }

    async fn store(&self, feature: &str, input: &mut Input<Kept>) -> Outcome<usize> {
        let Input { name, size, words, runs, kept: Kept { document, .. } } = input;
        let (kv, range) = (&self.kv, KeyRange::prefix(format!("{name}/")));
        let keys = words[1..].iter().cloned();
        match feature {
            "get" => return Ok(kv.get(name.clone()).await?.ok_or("no value")?.value.len()),
            "get_many" => return Ok(kv.get_many(keys).await?.iter().flatten().count()),
            "list" => return Ok(kv.list(range).await?.entries.len()),
            "set" => drop(kv.set(name.clone(), words[0].clone()).await?),
            "transaction" => {
                let txn = kv.txn().when(Condition::absent(format!("{name}-absent")));
                keys.fold(txn, |txn, key| txn.then(Operation::set(key, VALUE))).await?;
            }
            "watch" => {
                let before: u64 = str::from_utf8(&words[0])?.parse()?;
                let mut watch = kv.watch(range).after(before).await?;
                for _ in 0..*size {
                    watch.next().await?;
                }
            }
            "set_beside" => {
                for number in (0..*size).filter(|_| *runs == 0) {
                    let mut watch = kv.watch(KeyRange::prefix(format!("idle/{number}/"))).await?;
                    tokio::spawn(async move { watch.next().await });
                }
                kv.set(name.clone(), VALUE).await?;
            }
            "lock" => {
                for number in 0..*size {
                    kv.lock(&format!("{name}-{number}"), WAIT).await?.release().await?;
                }
            }
            "document" => {
                if document.is_none() {
                    *document = Some(Documents::new(&self.client).open(name).await?);
                }
                let patch = json!([{ "op": "replace", "path": "/n", "value": *runs + 1 }]);
                document.as_ref().ok_or("no document")?.patch(patch).await?;
            }
            _ => return Err(format!("there is no feature {feature}").into()),
        }
        Ok(*size)
    }

    async fn log(&self, feature: &str, input: &Input<Kept>, topic: Topic) -> Outcome<usize> {
        match feature {
            "read" => return Ok(topic.read(0, ReadLimits::default()).await?.records.len()),
            "append_beside" => {
                for number in (0..input.size).filter(|_| input.runs == 0) {
                    let idle = Log::new(&self.client).topic(format!("idle-{number}"));
                    tokio::spawn(async move { idle.tail(Start::First).next().await });
                }
                topic.append(Record::new(VALUE)).await?;
            }
            "append" => {
                let records = Vec::from_iter(input.words.iter().cloned().map(Record::new));
                topic.append_batch(records).await?;
            }
            _ => {
                let group = topic.group(format!("{}-{}", input.name, input.runs));
                group.create(Start::First, GroupOptions::default()).await?;
                let mut consumer = group.consumer(self.client.id()).join().await?;
                for _ in 0..input.size {
                    consumer.next().await?.ack().await?;
                }
                consumer.leave().await?;
                group.delete().await?;
            }
        }
        Ok(input.size)
    }

    async fn jobs(&self, feature: &str, size: usize) -> Outcome<usize> {
        let [queue, sums] = ["rust", "rust-sums"].map(|name| Jobs::queue(&self.client, name));
        let mut jobs = Vec::new();
        match feature {
            "enqueue" => {
                for number in 0..size {
                    jobs.push(queue.enqueue(&number).await?);
                }
            }
            "enqueue_many" => jobs = queue.enqueue_many(0..size).await?,
            _ => jobs.push(queue.enqueue_many(0..size).then(sums.enqueue(&())).await?),
        }
        let mut sum = 0;
        for job in jobs {
            sum += job.result::<usize>(WAIT).await?;
        }
        assert_eq!(sum, size * (size - 1), "the sum of the results");
        Ok(size)
    }
}
