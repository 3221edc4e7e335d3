//! Runs the tunnel's two I/O threads, and decides which of them serves which direction.
//!
//! While one direction is light, as the acknowledgements of a stream are, one thread serves both.
//! Waking a second thread would cost more than doing the work, especially if its CPU is asleep.
//! When both directions are heavy, the second thread takes over the device. Each direction always
//! has exactly one thread.

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::engine::Shared;
use crate::receive::Inbound;
use crate::sys::raise_priority;

/// Says whether each thread serves one direction, or one thread serves both.
#[derive(Debug, Default)]
pub(crate) struct ThreadMode {
    is_split: AtomicBool,
    lock: Mutex<bool>,
    changed: Condvar,
}

impl ThreadMode {
    fn is_split(&self) -> bool {
        self.is_split.load(Ordering::Acquire)
    }

    fn set_split(&self, split: bool) {
        let _stopped = self.stopped();
        self.is_split.store(split, Ordering::Release);
        self.changed.notify_all();
    }

    /// Wakes the waiting thread for shutdown.
    pub(crate) fn stop(&self) {
        *self.stopped() = true;
        self.changed.notify_all();
    }

    /// Returns `true` once the directions are split, or `false` on shutdown.
    fn wait_for_split(&self) -> bool {
        let idle = |stopped: &mut bool| !*stopped && !self.is_split();
        let mut stopped = self.stopped();
        self.changed.wait_while(&mut stopped, idle);
        !*stopped
    }

    fn stopped(&self) -> MutexGuard<'_, bool> {
        self.lock.lock()
    }
}

/// Serves the socket, and usually the device too.
pub(crate) fn run_socket_thread(shared: &Shared) -> io::Result<()> {
    raise_priority();
    let mut inbound = Inbound::new(shared);
    let mut load = Load::new(Instant::now());
    // Whether there may be data to read.
    let mut of_socket = true;
    while !shared.is_stopped() {
        let split = shared.turns.is_split();
        let mut more = of_socket && inbound.step()?;
        of_socket = true;
        // Always check the device: inbound packets make the kernel send, especially ACKs.
        if !split {
            more |= shared.outbound().step(shared)?;
        }
        let sent = shared.counters.traffic().sent_packets;
        let wanted = load.should_split(Instant::now(), inbound.messages(), sent, split);
        let socket = shared.socket.as_fd();
        let device = shared.tun.as_fd();
        if wanted != split {
            shared.turns.set_split(wanted);
        } else if !more && split {
            shared.wake.wait([socket])?;
        } else if !more {
            [of_socket, _] = shared.wake.wait([socket, device])?;
        }
    }
    Ok(())
}

/// Serves the device while both directions are heavy.
pub(crate) fn run_device_thread(shared: &Shared) -> io::Result<()> {
    raise_priority();
    while shared.turns.wait_for_split() {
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
    fn should_split(&mut self, now: Instant, received: u64, sent: u64, split: bool) -> bool {
        let time = now.saturating_duration_since(self.since);
        if time < DECISION_PERIOD {
            return split;
        }
        let lighter = (received - self.received).min(sent.saturating_sub(self.sent));
        *self = Self { since: now, received, sent };
        let limit = if split { LIGHT } else { HEAVY };
        lighter as f64 >= limit * time.as_secs_f64()
    }
}

const DECISION_PERIOD: Duration = Duration::from_millis(5);
/// In packets per second. Each costs about a microsecond, so this is 5% of a CPU.
const HEAVY: f64 = 50_000.0;
/// Far enough below `HEAVY` to keep the mode from flapping.
const LIGHT: f64 = 20_000.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directions_split_when_both_are_heavy_and_merge_when_one_is_light() {
        let started = Instant::now();
        let at = |ms: u64| started + Duration::from_millis(ms);
        let mut load = Load::new(started);
        // A stream: many packets, few acknowledgements.
        assert!(!load.should_split(at(10), 4_000, 100, false));
        assert!(!load.should_split(at(20), 4_100, 4_100, false));
        // Traffic in both directions, but it is too early to tell.
        assert!(!load.should_split(at(21), 5_000, 5_000, false));
        assert!(load.should_split(at(30), 8_000, 8_000, false));
        // A load that is too low to split the threads doesn't merge them either.
        assert!(load.should_split(at(40), 8_300, 12_000, true));
        assert!(!load.should_split(at(50), 8_400, 16_000, true));
        // A burst after a pause doesn't count.
        assert!(!load.should_split(at(10_050), 9_400, 17_000, false));
    }

    #[test]
    fn the_waiting_thread_wakes_on_split_and_on_stop() {
        let turns = ThreadMode::default();
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| turns.wait_for_split());
            turns.set_split(true);
            assert!(waiting.join().unwrap());
            turns.set_split(false);
            let waiting = scope.spawn(|| turns.wait_for_split());
            turns.stop();
            assert!(!waiting.join().unwrap());
        });
    }
}
