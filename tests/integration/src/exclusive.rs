//! Lets tests run in parallel, except for those that need the whole machine.
//!
//! Once a test waits to run alone, no new lab starts, so it cannot starve.

use std::cell::Cell;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// Held by a lab that runs alongside others.
pub(crate) struct Place {
    counted: bool,
}

/// While it is held, this test has the machine to itself. Create its labs afterwards.
pub struct Alone(());

struct Turns {
    labs: usize,
    /// Tests that are alone or wait for it.
    alone: usize,
    is_taken: bool,
}

/// Waits until no other test has a lab, and keeps new ones waiting until the end of the value.
#[must_use]
pub fn alone() -> Alone {
    let mut turns = lock();
    turns.alone += 1;
    turns = wait(turns, |turns| turns.labs > 0 || turns.is_taken);
    turns.is_taken = true;
    IS_ALONE.set(true);
    Alone(())
}

/// Waits until no test is alone or wants to be.
pub(crate) fn beside_others() -> Place {
    if IS_ALONE.get() {
        return Place { counted: false };
    }
    let mut turns = wait(lock(), |turns| turns.alone > 0);
    turns.labs += 1;
    Place { counted: true }
}

impl Drop for Alone {
    fn drop(&mut self) {
        let mut turns = lock();
        turns.alone -= 1;
        turns.is_taken = false;
        IS_ALONE.set(false);
        CHANGED.notify_all();
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.counted {
            lock().labs -= 1;
            CHANGED.notify_all();
        }
    }
}

fn lock() -> MutexGuard<'static, Turns> {
    TURNS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn wait(
    turns: MutexGuard<'static, Turns>,
    while_true: impl Fn(&Turns) -> bool,
) -> MutexGuard<'static, Turns> {
    CHANGED.wait_while(turns, |turns| while_true(turns)).unwrap_or_else(PoisonError::into_inner)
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
    fn a_lab_waits_for_who_is_alone_and_has_labs_itself() {
        let alone = alone();
        drop(beside_others());
        let (told, heard) = sync_channel(1);
        let other = std::thread::spawn(move || {
            let place = beside_others();
            told.send(()).unwrap();
            drop(place);
        });
        heard.recv_timeout(Duration::from_millis(100)).unwrap_err();
        drop(alone);
        heard.recv_timeout(Duration::from_secs(30)).unwrap();
        other.join().unwrap();
    }
}
