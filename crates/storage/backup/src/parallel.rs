//! Runs requests in parallel, because a server's latency costs more than its bandwidth.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Each thread holds up to one pack in memory.
const THREADS: usize = 6;

/// Returns the results in the order of `items`. After an error no further item is started.
pub(crate) fn map<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> io::Result<R> + Sync,
) -> io::Result<Vec<R>> {
    if items.len() < 2 {
        return items.iter().map(work).collect();
    }
    let next = AtomicUsize::new(0);
    let drain = || -> io::Result<Vec<(usize, R)>> {
        let mut done = Vec::new();
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(at) else { return Ok(done) };
            let result = work(item).inspect_err(|_| next.store(items.len(), Ordering::Relaxed));
            done.push((at, result?));
        }
    };
    let mut all = std::thread::scope(|scope| -> io::Result<Vec<(usize, R)>> {
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, drain);
        let threads = (0..THREADS.min(items.len())).map(spawn).collect::<io::Result<Vec<_>>>()?;
        let mut all = Vec::new();
        for thread in threads {
            all.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(all)
    })?;
    all.sort_by_key(|(at, _)| *at);
    Ok(all.into_iter().map(|(_, result)| result).collect())
}
