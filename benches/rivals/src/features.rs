//! The Rust rows of `python/benches/features.py`, which prepares their data and sends orders.
//!
//! `input NAME SIZE WORD...` defines an input. `FEATURE NAME REPEATS` repeats an operation on it,
//! and prints the seconds.

pub(crate) mod library;
pub(crate) mod peers;

use std::collections::HashMap;
use std::error::Error;
use std::time::Instant;

use bytes::Bytes;

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

const VALUE: Bytes = Bytes::from_static(&[b'v'; 128]);

/// The data of one measurement, and what its operation keeps between repetitions.
struct Input<K> {
    name: String,
    size: usize,
    /// A payload; values; or a revision, and the keys that were written after it.
    words: Vec<Bytes>,
    runs: u64,
    kept: K,
}

/// `run` runs the operation of a feature once, and returns the size of its result.
async fn take_orders<K: Default>(
    mut run: impl AsyncFnMut(&str, &mut Input<K>) -> Outcome<usize>,
) -> Outcome {
    let mut inputs = HashMap::new();
    println!("ready");
    for line in std::io::stdin().lines() {
        let line = line?;
        let words = Vec::from_iter(line.split(' '));
        let [order, name, number, words @ ..] = &words[..] else { return Err(line.into()) };
        let began = Instant::now();
        if *order == "input" {
            let words = words.iter().map(|it| Bytes::copy_from_slice(it.as_bytes())).collect();
            let name = (*name).to_owned();
            let size = number.parse()?;
            let input = Input { name, size, words, runs: 0, kept: K::default() };
            inputs.insert(input.name.clone(), input);
        } else {
            let input = inputs.get_mut(*name).ok_or("no such input")?;
            for _ in 0..number.parse::<usize>()? {
                assert_eq!(run(order, input).await?, input.size, "the size of the result");
                input.runs += 1;
            }
        }
        println!("{}", began.elapsed().as_secs_f64());
    }
    Ok(())
}
