//! Feeds a service manager's watchdog for as long as the loops of this process make progress.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;
use std::{fs, io};

use crate::progress::find_stalled;

const CHECKS_PER_TIMEOUT: u32 = 4;
/// Enough that the short writes of a healthy disk don't look like one long wait.
const DISK_SAMPLES: u32 = 10;

/// Starts a thread that calls `feed` several times per `timeout`, unless a loop hangs.
///
/// # Errors
/// If the thread can't be started.
pub fn start_watchdog(timeout: Duration, feed: impl Fn() + Send + 'static) -> io::Result<()> {
    let period = timeout / CHECKS_PER_TIMEOUT;
    let watch = move || {
        loop {
            let loops = find_stalled().join(", ");
            if loops.is_empty() {
                feed();
            } else if is_waiting_for_disk(period / 2, threads_in_disk_wait) {
                // A new process would wait for the same disk.
                feed();
                tracing::warn!(loops, "some loops are stalled while the daemon waits for a disk");
            } else {
                tracing::error!(loops, "some loops are stalled; not feeding the watchdog");
            }
            sleep(period);
        }
    };
    std::thread::Builder::new().name("watchdog".to_owned()).spawn(watch).map(drop)
}

/// `true` if one thread waits for a disk throughout `time`. It needn't be a stalled loop's own
/// thread, because it may hold a lock that the loop needs.
fn is_waiting_for_disk(time: Duration, mut sample: impl FnMut() -> BTreeSet<PathBuf>) -> bool {
    let mut waiting = sample();
    for _ in 1..DISK_SAMPLES {
        sleep(time / DISK_SAMPLES);
        waiting = &waiting & &sample();
    }
    !waiting.is_empty()
}

fn threads_in_disk_wait() -> BTreeSet<PathBuf> {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let files = threads.map(|thread| thread.path().join("status"));
    files
        .filter(|file| fs::read_to_string(file).is_ok_and(|it| it.contains("\nState:\tD")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_thread_that_keeps_waiting_excuses_a_stall() {
        for (threads, expected) in [(["1", "1"], true), (["1", "2"], false)] {
            let mut threads = threads.into_iter().cycle().map(PathBuf::from);
            let sample = || BTreeSet::from_iter(threads.next());
            assert_eq!(is_waiting_for_disk(Duration::ZERO, sample), expected);
        }
    }
}
