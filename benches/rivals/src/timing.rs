//! Times zmesh beside its rivals, and prints the shapes that are furthest from their goals first.

use std::time::Duration;

use crate::processes::Processes;
use crate::shape::Shape;
use crate::{RIVALS, System, mesh};

/// The result of one shape.
struct Row {
    shape: String,
    rate: f64,
    /// zmesh's rate divided by that of each rival.
    ratios: Vec<Option<f64>>,
}

/// Running processes, and the number of batches that take them one round.
struct Contender {
    processes: Processes,
    batches: usize,
    messages: usize,
}

pub(crate) fn compare(shapes: &[Shape], rounds: usize, length: Duration) {
    let mut rows = Vec::new();
    for (number, shape) in (1..).zip(shapes) {
        eprintln!("{number} of {}: {}", shapes.len(), shape.name);
        rows.push(Row::measure(shape, rounds, length));
    }
    rows.sort_by(|one, other| one.share_of_goal().total_cmp(&other.share_of_goal()));
    let rivals = String::from_iter(RIVALS.iter().map(|rival| format!(" to {} |", rival.name)));
    println!("| shape | a second |{rivals}");
    println!("|---|--:|{}", "--:|".repeat(RIVALS.len()));
    for Row { shape, rate, ratios } in rows {
        let cell = |ratio: Option<f64>| ratio.map_or(" |".to_owned(), |it| format!(" {it:.2} |"));
        println!("| {shape} | {rate:.0} |{}", String::from_iter(ratios.into_iter().map(cell)));
    }
}

impl Row {
    fn measure(shape: &Shape, rounds: usize, length: Duration) -> Self {
        let mut own = Contender::start(&mesh::SYSTEM, shape, length);
        let start = |rival| Some(Contender::start(rival, &(rival.counterpart)(shape)?, length));
        let mut rivals = Vec::from_iter(RIVALS.iter().map(start));
        let mut rates = Vec::new();
        let mut ratios = vec![Vec::new(); rivals.len()];
        for _ in 0..rounds {
            let rate = own.rate();
            rates.push(rate);
            for (rival, ratios) in rivals.iter_mut().zip(&mut ratios) {
                ratios.extend(rival.as_mut().map(|rival| rate / rival.rate()));
            }
        }
        Self {
            shape: shape.name.clone(),
            rate: median(rates).expect("there is a round"),
            ratios: ratios.into_iter().map(median).collect(),
        }
    }

    fn share_of_goal(&self) -> f64 {
        let pairs = self.ratios.iter().zip(RIVALS);
        let shares = pairs.filter_map(|(ratio, rival)| Some((*ratio)? / rival.goal));
        shares.fold(f64::INFINITY, f64::min)
    }
}

impl Contender {
    /// Starts the processes, and warms them up until a round has about this length.
    fn start(system: &System, shape: &Shape, length: Duration) -> Self {
        let mut processes = Processes::start(system, shape, None);
        processes.exchange(1);
        let mut batches = 1;
        while processes.exchange(batches) < length * 2 / 3 {
            batches *= 2;
        }
        Self { processes, batches, messages: batches * shape.batch() }
    }

    /// Runs one round, and returns the messages per second.
    fn rate(&mut self) -> f64 {
        self.messages as f64 / self.processes.exchange(self.batches).as_secs_f64()
    }
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}
