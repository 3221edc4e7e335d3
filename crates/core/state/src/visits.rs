//! Counts the objects that a thread reads through the snapshot's iterators.
//!
//! Tests compare the counts in clusters of two sizes, which reveals a scan without using a clock.
//! No decision depends on them.

use std::cell::Cell;

thread_local! {
    static VISITS: Cell<u64> = const { Cell::new(0) };
}

/// Returns how many stored objects `work` visits on this thread.
pub fn count_visits(work: impl FnOnce()) -> u64 {
    let before = VISITS.get();
    work();
    VISITS.get().wrapping_sub(before)
}

pub(crate) fn counted<I: Iterator>(objects: I) -> impl Iterator<Item = I::Item> {
    objects.inspect(|_| VISITS.set(VISITS.get().wrapping_add(1)))
}
