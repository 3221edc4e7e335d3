//! Spreads blocking work on many small files over several CPUs.
//!
//! Such work is mostly system calls, which a single thread cannot overlap.

use std::thread;

/// Below this many items, a thread costs more than it saves.
const ITEMS_PER_THREAD_MIN: usize = 128;
/// More threads only wait for the file system's locks.
const THREADS_MAX: usize = 4;

/// Applies `work` to every item, and returns the results in order or else the first error. Blocks.
pub(crate) fn try_map<T: Sync, R: Send, E: Send>(
    items: &[T],
    work: impl Fn(&T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let run = |share: &[T]| share.iter().map(&work).collect::<Result<Vec<R>, E>>();
    if items.len() < 2 * ITEMS_PER_THREAD_MIN {
        return run(items);
    }
    let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    let share = items.len().div_ceil(threads).max(ITEMS_PER_THREAD_MIN);
    thread::scope(|scope| {
        let start = |share| (share, thread::Builder::new().spawn_scoped(scope, move || run(share)));
        let started: Vec<_> = items.chunks(share).map(start).collect();
        let mut all = Vec::with_capacity(items.len());
        for (share, thread) in started {
            all.extend(match thread {
                Ok(thread) => thread.join().unwrap_or_else(|it| std::panic::resume_unwind(it))?,
                // The host has no threads to spare.
                Err(_) => run(share)?,
            });
        }
        Ok(all)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_keep_their_order_and_the_first_error_wins() {
        let items: Vec<u32> = (0..1_001).collect();
        assert_eq!(try_map(&items, |item| Ok::<_, u32>(*item)), Ok(items.clone()));
        let fail_some = |item: &u32| if item % 400 == 399 { Err(*item) } else { Ok(()) };
        assert_eq!(try_map(&items, fail_some), Err(399));
    }
}
