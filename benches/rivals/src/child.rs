//! What the processes of all systems have in common.
//!
//! Each prints a line when it is ready, and ends with its input. A sender reads numbers of batches,
//! and prints a line when it has sent them. A receiver prints one for each batch of one-way
//! messages.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::runtime::Builder;

use crate::shape::Shape;

/// The timeout of everything.
pub(crate) const WAIT: Duration = Duration::from_secs(60);

/// Runs a future as the body of `main`.
pub(crate) fn block_on(shape: &Shape, main: impl Future<Output = ()>) {
    let mut runtime = if shape.has("multi-thread") {
        Builder::new_multi_thread()
    } else {
        Builder::new_current_thread()
    };
    runtime.enable_all().build().unwrap().block_on(main);
}

/// Reports that the process is ready, and calls `send` with each number of messages that is
/// ordered.
pub(crate) async fn take_orders(shape: &Shape, mut send: impl AsyncFnMut(usize)) {
    println!("ready");
    let next_line = || std::io::stdin().lines().next();
    while let Some(line) = tokio::task::spawn_blocking(next_line).await.unwrap() {
        let batches: usize = line.unwrap().parse().unwrap();
        send(batches * shape.batch()).await;
        println!("sent");
    }
    std::process::exit(0);
}

/// Reports that the process is ready, and waits for its end.
pub(crate) async fn serve(shape: &Shape) {
    take_orders(shape, async |_| {}).await;
}

/// Makes `count` calls in one task. Each gets its number.
pub(crate) async fn concurrent(shape: &Shape, count: usize, call: impl AsyncFn(usize)) {
    let each = count / shape.in_flight();
    let repeat = async || {
        for number in 0..each {
            call(number).await;
        }
    };
    join_all((0..shape.in_flight()).map(|_| repeat())).await;
}

/// Makes `count` calls with sockets, whose replies arrive in order.
pub(crate) async fn pipelined(
    shape: &Shape,
    count: usize,
    send: impl AsyncFn(usize),
    receive: impl AsyncFn(),
) {
    let in_flight = shape.in_flight();
    for number in 0..count + in_flight {
        if number >= in_flight {
            receive().await;
        }
        if number < count {
            send(number).await;
        }
    }
}

/// Returns the function that counts a one-way message.
pub(crate) fn counter(shape: &Shape) -> impl Fn() + Copy + use<> {
    static COUNT: AtomicUsize = AtomicUsize::new(1);
    let batch = shape.batch();
    move || {
        if COUNT.fetch_add(1, Ordering::Relaxed).is_multiple_of(batch) {
            println!("counted");
        }
    }
}
