//! A saga: a sequence of steps with compensating actions, instead of one transaction.
//!
//! Progress is recorded in a topic, and the next step depends only on those records. A new
//! coordinator can therefore resume after a crash. It repeats at most one step, so steps must be
//! idempotent. Every append states its expected offset, which fences off a concurrent coordinator.
//!
//! ```text
//! flight: booked
//! hotel: booked
//! the coordinator crashes before recording that, and so does the log's leader
//! hotel: booked already
//! car: none left
//! hotel: cancelled
//! flight: cancelled
//! left over: nothing
//! log: did flight, did hotel, failed car, undid hotel, undid flight
//! the first coordinator comes back and is refused with OFFSET_MISMATCH
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use zmesh::log::{ReadLimits, Record, Topic};
use zmesh::testing::TestCluster;

const TIMEOUT: Duration = Duration::from_secs(20);
const STEPS: [&str; 3] = ["flight", "hotel", "car"];

/// The bookings held by external services. Booking and cancelling are idempotent.
#[derive(Default)]
struct Bookings(BTreeSet<&'static str>);

impl Bookings {
    fn book(&mut self, step: &'static str) -> bool {
        let is_available = step != "car";
        let is_new = step != "car" && self.0.insert(step);
        let outcome = match (is_available, is_new) {
            (true, true) => "booked",
            (true, false) => "booked already",
            (false, _) => "none left",
        };
        println!("{step}: {outcome}");
        is_available
    }

    fn cancel(&mut self, step: &'static str) {
        println!("{step}: {}", if self.0.remove(step) { "cancelled" } else { "cancelled already" });
    }
}

/// The next action, derived from the recorded entries.
enum Next {
    Do(&'static str),
    Undo(&'static str),
    Nothing,
}

fn next(entries: &[String]) -> Next {
    let has =
        |verb: &str, step: &str| entries.iter().any(|entry| *entry == format!("{verb} {step}"));
    if STEPS.iter().any(|step| has("failed", step)) {
        // Compensate the completed steps in reverse order.
        let done = STEPS.into_iter().rev().filter(|step| has("did", step));
        return done.into_iter().find(|step| !has("undid", step)).map_or(Next::Nothing, Next::Undo);
    }
    STEPS.into_iter().find(|step| !has("did", step)).map_or(Next::Nothing, Next::Do)
}

/// Runs the saga to its end, or simulates a crash after `steps` steps, before recording the last.
async fn coordinate(
    saga: &Topic,
    bookings: &mut Bookings,
    steps: usize,
) -> Result<(), Box<dyn Error>> {
    for step in 1.. {
        let entries = entries(saga).await?;
        let entry = match next(&entries) {
            Next::Do(what) if bookings.book(what) => format!("did {what}"),
            Next::Do(what) => format!("failed {what}"),
            Next::Undo(what) => {
                bookings.cancel(what);
                format!("undid {what}")
            }
            Next::Nothing => break,
        };
        if step == steps {
            break;
        }
        saga.append_at(entries.len() as u64, &[Record::new(entry)]).await?;
    }
    Ok(())
}

async fn entries(saga: &Topic) -> Result<Vec<String>, zmesh::log::Error> {
    let read = saga.read(0, ReadLimits::default()).await?;
    let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    Ok(read.records.iter().map(|stored| text(stored.value())).collect())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut cluster = TestCluster::builder(3).log_groups(1).start().await?;
    let saga = cluster.log().with_timeout(TIMEOUT).topic("trip-17");
    saga.create(Default::default()).await?;
    let mut bookings = Bookings::default();

    coordinate(&saga, &mut bookings, 2).await?;
    println!("the coordinator crashes before recording that, and so does the log's leader");
    let leader = cluster.log_leader(0).await?;
    cluster.kill(leader);
    coordinate(&saga, &mut bookings, usize::MAX).await?;

    let left: Vec<_> = bookings.0.into_iter().collect();
    println!("left over: {}", if left.is_empty() { "nothing".into() } else { left.join(", ") });
    println!("log: {}", entries(&saga).await?.join(", "));
    let late = saga.append_at(1, &[Record::new("did hotel")]).await;
    let refused = late.err().ok_or("a stale append was accepted")?;
    println!("the first coordinator comes back and is refused with {}", refused.code());
    Ok(())
}
