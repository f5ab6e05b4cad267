//! Tests of reservations, of the order of waiting, and of shared buffers.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use super::Priority::{Anonymous, Reply, Request};
use super::*;

const MIB: usize = 1 << 20;

fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

fn budget() -> Budget {
    Budget::new(64 * MIB)
}

#[test]
fn shares_add_up_to_the_budget() {
    for bytes in [0, 1, 1_000, 64 * MIB + 7, usize::MAX] {
        assert_eq!(Budget::new(bytes).limit(), bytes);
    }
}

/// This is why the holder of a request can wait for its reply, and why unauthenticated clients
/// cannot starve others.
#[test]
fn exhausted_share_leaves_the_others_free() {
    let budget = budget();
    let fill = |priority| budget.try_reserve(budget.largest(priority), priority).unwrap();
    let _held = [Anonymous, Request].map(fill);
    assert!(budget.try_reserve(MIB, Request).unwrap_err().is_temporary());
    assert!(poll(pin!(budget.reserve(budget.largest(Reply), Reply))).is_ready());
}

#[test]
fn reservation_that_can_never_fit_fails_immediately() {
    let budget = budget();
    let refused = poll(pin!(budget.reserve(budget.largest(Reply) + 1, Reply)));
    assert!(matches!(refused, Poll::Ready(Err(error)) if !error.is_temporary()));
    assert_eq!(budget.usage(Reply).refused, 1);
}

#[test]
fn large_reservations_wait_in_order_and_small_ones_pass() {
    let budget = budget();
    let mut held = budget.try_reserve(budget.largest(Reply), Reply).unwrap();
    let mut first = pin!(budget.reserve(4 * MIB, Reply));
    let mut second = pin!(budget.reserve(MIB, Reply));
    assert!(poll(first.as_mut()).is_pending() && poll(second.as_mut()).is_pending());
    assert!(budget.try_reserve(1_000, Reply).is_ok(), "kept for small reservations");
    held.shrink_to(held.bytes() - 2 * MIB);
    assert!(poll(first.as_mut()).is_pending() && poll(second.as_mut()).is_pending());
    assert!(budget.try_reserve(MIB, Reply).is_err(), "overtook the queue");
    drop(held);
    assert!(poll(first).is_ready() && poll(second).is_ready());
    assert_eq!((budget.usage(Reply).used, budget.usage(Reply).waiting), (0, 0));
}

#[test]
fn abandoned_wait_lets_the_next_one_through() {
    let budget = budget();
    let _held = budget.try_reserve(budget.largest(Reply) - MIB, Reply).unwrap();
    let mut first = Box::pin(budget.reserve(4 * MIB, Reply));
    let mut second = pin!(budget.reserve(MIB, Reply));
    assert!(poll(first.as_mut()).is_pending() && poll(second.as_mut()).is_pending());
    drop(first);
    assert!(poll(second).is_ready());
    assert_eq!(budget.usage(Reply).refused, 1);
}

#[test]
fn failed_growth_changes_nothing() {
    let budget = budget();
    let mut held = budget.try_reserve(0, Request).unwrap();
    held.try_grow(MIB).unwrap();
    assert!(held.try_grow(usize::MAX).is_err());
    assert_eq!((held.bytes(), budget.usage(Request).used), (MIB, MIB));
}

#[test]
fn equal_buffers_are_kept_and_charged_once_until_the_last_slice_is_dropped() {
    let budget = budget();
    let share = |bytes: Bytes| budget.share(bytes, Reply).unwrap();
    let first = share(vec![7; MIB].into());
    let second = share(vec![7; MIB].into());
    assert_eq!(first.as_ptr(), second.as_ptr());
    let slice = share(second.slice(10..));
    drop((first, second));
    assert_eq!(budget.usage(Reply).used, MIB);
    drop(slice);
    assert_eq!(budget.usage(Reply).used, 0);
}

/// A published message reaches each subscriber as a clone that is not charged.
#[test]
fn buffer_stays_charged_for_a_later_user_of_the_original() {
    let budget = budget();
    let original = Bytes::from(vec![7; MIB]);
    let first = budget.share(original.clone(), Reply).unwrap();
    let second = budget.share(original.slice(1..), Reply).unwrap();
    drop(first);
    assert_eq!((second.len(), budget.usage(Reply).used), (MIB - 1, MIB));
}

/// The buffers differ in a byte that no fingerprint reads.
#[test]
fn similar_buffers_are_not_confused() {
    let budget = budget();
    let mut other = vec![7; MIB];
    other[1_000] = 8;
    let _first = budget.share(vec![7; MIB].into(), Reply).unwrap();
    let second = budget.share(other.into(), Reply).unwrap();
    assert_eq!((second[1_000], budget.usage(Reply).used), (8, 2 * MIB));
}

#[test]
fn reservation_that_fits_overtakes_a_larger_one_after_its_delay() {
    let budget = budget();
    let _held = budget.try_reserve(budget.largest(Reply) - MIB, Reply).unwrap();
    let mut first = pin!(budget.reserve(4 * MIB, Reply));
    assert!(poll(first.as_mut()).is_pending());
    let second = pin!(budget.reserve_or_overtake(MIB, Reply, std::future::ready(())));
    assert!(matches!(poll(second), Poll::Ready(Ok(_))));
}

#[test]
fn holder_waits_to_grow_unless_that_would_deadlock() {
    let budget = budget();
    let half = budget.largest(Reply) / 2;
    let [mut first, mut second] = [half; 2].map(|it| budget.try_reserve(it, Reply).unwrap());
    let mut growing = pin!(first.grow(MIB));
    assert!(poll(growing.as_mut()).is_pending());
    assert!(matches!(poll(pin!(second.grow(MIB))), Poll::Ready(Err(it)) if it.is_temporary()));
    drop(second);
    assert_eq!(poll(growing), Poll::Ready(Ok(())));
    assert_eq!((budget.usage(Reply).used, budget.usage(Reply).refused), (half + MIB, 1));
}
