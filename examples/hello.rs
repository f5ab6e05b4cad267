//! The smallest program: two nodes, a request and a tick. It is the first program of the README.
//!
//! ```text
//! adder says 6
//! asker says thanks
//! ```

#![expect(clippy::print_stdout, reason = "an example shows its result")]

use zmesh::{Node, call::Subject};

const SUM: Subject<Vec<u64>, u64> = Subject::new("math.sum");
const NOTE: Subject<String> = Subject::new("note");

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let adder = Node::builder("adder").bind("tcp://127.0.0.1:0").start()?;
    SUM.serve(&adder, async |_from, numbers| Ok(numbers.iter().sum()))?;
    NOTE.on_tick(&adder, async |from, text| println!("{} says {text}", from.id()))?;

    let asker = Node::builder("asker").connect(adder.address().ok_or("not bound")?).start()?;
    println!("adder says {}", SUM.call(&asker, &vec![1, 2, 3]).await?);
    NOTE.tick(&asker, "adder", &"thanks".into())?;
    asker.stop().await; // Sends what is queued.
    Ok(())
}
