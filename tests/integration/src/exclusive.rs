//! Lets tests run in parallel, except for those that need the whole machine.
//!
//! Once a test waits to run alone, no new lab starts, so it cannot starve.

use std::cell::Cell;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Held by a lab that runs alongside others.
pub(crate) struct SharedGuard {
    counted: bool,
}

/// While it is held, this test has the machine to itself. Create its labs afterwards.
pub struct ExclusiveGuard(());

struct Turns {
    labs: usize,
    /// The number of tests that have or are waiting for exclusive access.
    alone: usize,
    is_taken: bool,
}

/// Waits until no other test has a lab, and blocks new labs until the guard is dropped.
#[must_use]
pub fn alone() -> ExclusiveGuard {
    let mut turns = lock();
    turns.alone += 1;
    turns = wait(turns, |turns| turns.labs > 0 || turns.is_taken);
    turns.is_taken = true;
    IS_ALONE.set(true);
    ExclusiveGuard(())
}

/// Waits until no test has or is waiting for exclusive access.
pub(crate) fn shared() -> SharedGuard {
    if IS_ALONE.get() {
        return SharedGuard { counted: false };
    }
    let mut turns = wait(lock(), |turns| turns.alone > 0);
    turns.labs += 1;
    SharedGuard { counted: true }
}

impl Drop for ExclusiveGuard {
    fn drop(&mut self) {
        let mut turns = lock();
        turns.alone -= 1;
        turns.is_taken = false;
        IS_ALONE.set(false);
        CHANGED.notify_all();
    }
}

impl Drop for SharedGuard {
    fn drop(&mut self) {
        if self.counted {
            lock().labs -= 1;
            CHANGED.notify_all();
        }
    }
}

fn lock() -> MutexGuard<'static, Turns> {
    TURNS.lock()
}

fn wait(
    mut turns: MutexGuard<'static, Turns>,
    while_true: impl Fn(&Turns) -> bool,
) -> MutexGuard<'static, Turns> {
    CHANGED.wait_while(&mut turns, |turns| while_true(turns));
    turns
}

static TURNS: Mutex<Turns> = Mutex::new(Turns { labs: 0, alone: 0, is_taken: false });
static CHANGED: Condvar = Condvar::new();

thread_local! {
    /// `true` while this thread's test has the machine for itself.
    static IS_ALONE: Cell<bool> = const { Cell::new(false) };
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use super::*;

    #[test]
    fn other_labs_wait_for_an_exclusive_test_but_its_own_do_not() {
        let alone = alone();
        drop(shared());
        let (reported, received) = sync_channel(1);
        let other = std::thread::spawn(move || {
            let place = shared();
            reported.send(()).unwrap();
            drop(place);
        });
        received.recv_timeout(Duration::from_millis(100)).unwrap_err();
        drop(alone);
        received.recv_timeout(Duration::from_secs(30)).unwrap();
        other.join().unwrap();
    }
}
