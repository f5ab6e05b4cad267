//! The same operations as a Rust program would write them without zmesh: messages through async-nats,
//! and data through the `redis` crate. A topic is a stream.

use async_nats::{Client, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use redis::aio::MultiplexedConnection;
use redis::{cmd, pipe};

use super::{Input, Outcome, VALUE, take_orders};

/// The keys or records that one request asks for.
const PAGE: usize = 1_000;
const UNLOCK: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end";

/// The entries of a stream: each has an id, and the name and the value of its one field.
type Entries = Vec<(String, (String, Vec<u8>))>;

#[tokio::main]
pub(crate) async fn run(nats: &str, valkey: &str) -> Outcome {
    let (client, other) = (async_nats::connect(nats).await?, async_nats::connect(nats).await?);
    let mut requests = other.subscribe("echo").await?;
    other.flush().await?;
    let server = other.clone();
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            let reply = request.reply.expect("a request");
            server.publish(reply, request.payload).await.expect("the server runs");
        }
    });
    let mut valkey = redis::Client::open(valkey)?.get_multiplexed_async_connection().await?;
    valkey.set_response_timeout(crate::child::WAIT);
    take_orders(async |feature, input| match feature {
        "call" => Ok(client.request("echo", input.words[0].clone()).await?.payload.len()),
        "publish" => publish(&client, &other, input).await,
        "append" | "read" | "consume" => log(feature, input, &mut valkey).await,
        _ => store(feature, input, &mut valkey).await,
    })
    .await
}

async fn publish(
    client: &Client,
    other: &Client,
    input: &mut Input<Option<Subscriber>>,
) -> Outcome<usize> {
    if input.kept.is_none() {
        input.kept = Some(other.subscribe(input.name.clone()).await?);
        // The reply shows that the server has read the subscription.
        other.request("echo", Bytes::new()).await?;
    }
    let messages = input.kept.as_mut().ok_or("no subscription")?;
    let publish = async {
        for value in &input.words {
            client.publish(input.name.clone(), value.clone()).await?;
        }
        Outcome::Ok(())
    };
    let receive = async { Ok(messages.take(input.size).count().await) };
    Ok(tokio::try_join!(publish, receive)?.1)
}

async fn store<K>(
    feature: &str,
    input: &Input<K>,
    valkey: &mut MultiplexedConnection,
) -> Outcome<usize> {
    let Input { name, size, words, .. } = input;
    let keys = || words[1..].iter().map(|key| &key[..]);
    match feature {
        "get" => return Ok(cmd("GET").arg(name).query_async::<Vec<u8>>(valkey).await?.len()),
        "get_many" => return count_values(&Vec::from_iter(keys()), valkey).await,
        "list" => {
            let (mut cursor, mut keys) = (Some(0_u64), Vec::new());
            while let Some(from) = cursor {
                let mut scan = cmd("SCAN");
                scan.arg(from).arg("MATCH").arg(format!("{name}/*")).arg("COUNT").arg(PAGE);
                let (next, page): (u64, Vec<String>) = scan.query_async(valkey).await?;
                cursor = Some(next).filter(|next| *next != 0);
                keys.extend(page);
            }
            return count_values(&Vec::from_iter(keys.iter().map(String::as_bytes)), valkey).await;
        }
        "set" => cmd("SET").arg(name).arg(&words[0][..]).exec_async(valkey).await?,
        "transaction" => {
            cmd("WATCH").arg(name).exec_async(valkey).await?;
            let mut steps = pipe();
            keys().for_each(|key| _ = steps.set(key, &VALUE[..]));
            steps.atomic().exec_async(valkey).await?;
        }
        "lock" => {
            for key in (0..*size).map(|number| format!("{name}-{number}")) {
                cmd("SET").arg(&[&key, "own", "NX", "EX", "60"]).exec_async(valkey).await?;
                cmd("EVAL").arg(&[UNLOCK, "1", &key, "own"]).exec_async(valkey).await?;
            }
        }
        _ => return Err(format!("there is no feature {feature}").into()),
    }
    Ok(*size)
}

async fn count_values(keys: &[&[u8]], valkey: &mut MultiplexedConnection) -> Outcome<usize> {
    let values: Vec<Option<Vec<u8>>> = cmd("MGET").arg(keys).query_async(valkey).await?;
    Ok(values.iter().flatten().count())
}

async fn log<K>(
    feature: &str,
    input: &Input<K>,
    valkey: &mut MultiplexedConnection,
) -> Outcome<usize> {
    let topic = input.name.as_str();
    match feature {
        "read" => {
            let all: Entries = cmd("XRANGE").arg(&[topic, "-", "+"]).query_async(valkey).await?;
            return Ok(all.len());
        }
        "append" => {
            let mut steps = pipe();
            for value in &input.words {
                steps.cmd("XADD").arg(&[topic, "*", "v"]).arg(&value[..]);
            }
            steps.exec_async(valkey).await?;
        }
        _ => {
            cmd("XGROUP").arg(&["CREATE", topic, "group", "0"]).exec_async(valkey).await?;
            let mut done = 0;
            while done < input.size {
                let mut read = cmd("XREADGROUP");
                read.arg(&["GROUP", "group", "one", "COUNT"]).arg(PAGE);
                read.arg(&["STREAMS", topic, ">"]);
                let ((_, entries),): ((String, Entries),) = read.query_async(valkey).await?;
                for (id, _) in entries {
                    let acknowledge = [topic, "group", &id];
                    done += cmd("XACK").arg(&acknowledge).query_async::<usize>(valkey).await?;
                }
            }
            cmd("XGROUP").arg(&["DESTROY", topic, "group"]).exec_async(valkey).await?;
        }
    }
    Ok(input.size)
}
