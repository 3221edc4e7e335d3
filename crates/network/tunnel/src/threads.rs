//! Runs the tunnel's two I/O threads, and decides which of them serves which direction.
//!
//! While one direction is light, as the acknowledgements of a stream are, one thread serves both.
//! Waking a second thread would cost more than doing the work, especially if its CPU is asleep.
//! When both directions are heavy, the second thread takes over the device. Each direction always
//! has exactly one thread.

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::engine::Shared;
use crate::receive::Inbound;
use crate::sys::go_first;

/// Says whether each thread serves one direction, or one thread serves both.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    apart: AtomicBool,
    lock: Mutex<bool>,
    changed: Condvar,
}

impl Turns {
    fn are_apart(&self) -> bool {
        self.apart.load(Ordering::Acquire)
    }

    fn set_apart(&self, apart: bool) {
        let _stopped = self.stopped();
        self.apart.store(apart, Ordering::Release);
        self.changed.notify_all();
    }

    /// Wakes the waiting thread for shutdown.
    pub(crate) fn stop(&self) {
        *self.stopped() = true;
        self.changed.notify_all();
    }

    /// Returns `true` once the directions are split, or `false` on shutdown.
    fn await_apart(&self) -> bool {
        let idle = |stopped: &mut bool| !*stopped && !self.are_apart();
        let waited = self.changed.wait_while(self.stopped(), idle);
        !*waited.unwrap_or_else(PoisonError::into_inner)
    }

    fn stopped(&self) -> MutexGuard<'_, bool> {
        self.lock.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Serves the socket, and usually the device too.
pub(crate) fn mind_both(shared: &Shared) -> io::Result<()> {
    go_first();
    let mut inbound = Inbound::new(shared);
    let mut load = Load::new(Instant::now());
    // Whether there may be something.
    let mut of_socket = true;
    while !shared.is_stopped() {
        let apart = shared.turns.are_apart();
        let mut more = of_socket && inbound.step()?;
        of_socket = true;
        // Always: what comes in makes the kernel send, above all acknowledgements do.
        if !apart {
            more |= shared.outbound().step(shared)?;
        }
        let sent = shared.counters.traffic().sent_packets;
        let wanted = load.wants_apart(Instant::now(), inbound.messages(), sent, apart);
        let (socket, device) = (shared.socket.as_fd(), shared.tun.as_fd());
        if wanted != apart {
            shared.turns.set_apart(wanted);
        } else if !more && apart {
            shared.wake.wait([socket])?;
        } else if !more {
            [of_socket, _] = shared.wake.wait([socket, device])?;
        }
    }
    Ok(())
}

/// Serves the device while both directions are heavy.
pub(crate) fn mind_device(shared: &Shared) -> io::Result<()> {
    go_first();
    while shared.turns.await_apart() {
        let more = shared.outbound().step(shared)?;
        if !more {
            shared.wake.wait([shared.tun.as_fd()])?;
        }
    }
    Ok(())
}

/// Measures the load in each direction.
#[derive(Debug)]
struct Load {
    since: Instant,
    received: u64,
    sent: u64,
}

impl Load {
    fn new(now: Instant) -> Self {
        Self { since: now, received: 0, sent: 0 }
    }

    /// Decides from the packet rates since the previous decision, once enough time has passed.
    fn wants_apart(&mut self, now: Instant, received: u64, sent: u64, apart: bool) -> bool {
        let time = now.saturating_duration_since(self.since);
        if time < DECISION {
            return apart;
        }
        let lighter = (received - self.received).min(sent.saturating_sub(self.sent));
        *self = Self { since: now, received, sent };
        let limit = if apart { LIGHT } else { HEAVY };
        lighter as f64 >= limit * time.as_secs_f64()
    }
}

const DECISION: Duration = Duration::from_millis(5);
/// In packets per second. Each costs about a microsecond, so this is 5% of a CPU.
const HEAVY: f64 = 50_000.0;
/// Far enough below `HEAVY` to keep the mode from flapping.
const LIGHT: f64 = 20_000.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directions_part_when_both_are_heavy_and_join_when_one_is_light() {
        let begun = Instant::now();
        let at = |ms: u64| begun + Duration::from_millis(ms);
        let mut load = Load::new(begun);
        // A stream: many packets, few acknowledgements.
        assert!(!load.wants_apart(at(10), 4_000, 100, false));
        assert!(!load.wants_apart(at(20), 4_100, 4_100, false));
        // Both, but it is too early to tell.
        assert!(!load.wants_apart(at(21), 5_000, 5_000, false));
        assert!(load.wants_apart(at(30), 8_000, 8_000, false));
        // What would not part them does not join them either.
        assert!(load.wants_apart(at(40), 8_300, 12_000, true));
        assert!(!load.wants_apart(at(50), 8_400, 16_000, true));
        // After a pause a burst is nothing.
        assert!(!load.wants_apart(at(10_050), 9_400, 17_000, false));
    }

    #[test]
    fn who_waits_for_them_to_part_is_told_and_stopped() {
        let turns = Turns::default();
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| turns.await_apart());
            turns.set_apart(true);
            assert!(waiting.join().unwrap());
            turns.set_apart(false);
            let waiting = scope.spawn(|| turns.await_apart());
            turns.stop();
            assert!(!waiting.join().unwrap());
        });
    }
}
