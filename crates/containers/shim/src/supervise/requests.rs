//! Carries out the daemon's requests, and the actions that are due at a deadline.
//!
//! A container is killed at its deadline even if it is frozen, and even if no daemon is running.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::Shim;
use super::clients::Client;
use super::hold::Hold;
use super::lease::{Lease, instant_of, now};
use super::streams::Streams;
use crate::proto::{Report, Request};

impl Shim {
    pub(super) fn perform(
        &mut self,
        client: &mut Client,
        request: Request,
        streams: Option<&mut Streams>,
    ) {
        match (request, streams) {
            (Request::Attach(attach), Some(streams)) => {
                client.attach(attach);
                self.awaited = self.awaited.saturating_sub(1);
                if attach.recent {
                    for (stderr, bytes) in streams.recent() {
                        client.pass_on(stderr, bytes);
                    }
                }
            }
            (Request::Input(bytes), Some(streams)) => streams.type_in(&bytes),
            (Request::CloseInput, Some(streams)) => streams.close_input(),
            (Request::Resize { rows, columns }, Some(streams)) => streams.resize(rows, columns),
            (Request::File(piece), _) => {
                if let Some(Err(error)) = self.given.as_mut().map(|given| given.take(piece)) {
                    eprintln!("shoal shim: a secret or config: {error}");
                }
            }
            (Request::Signal(number), _) => self.signal(number),
            (Request::Lease { until_ms }, _) => {
                self.lease.iter_mut().for_each(|lease| lease.prolong(until_ms));
            }
            (Request::HangUp, _) => {
                if let Some(Report::Started { pid, .. }) = &self.latest {
                    let (group, session) = (&self.launch.cgroup, *pid as i32);
                    self.cgroups.signal_session(group, session, Signal::SIGHUP);
                }
            }
            (Request::KillAll, _) => self.kill_all(),
            (Request::KillAt { at_ms, pause_ms }, _) => {
                self.kill_at = (at_ms > 0).then_some(at_ms);
                self.write_limit.set(pause_ms);
            }
            (Request::Freeze { until_ms }, _) => {
                // The kill does not wait for a freeze.
                let give_up = instant_of(until_ms.min(self.kill_at.unwrap_or(u64::MAX)));
                let begin = || Hold::begin(&self.cgroups, &self.launch.cgroup, until_ms, give_up);
                client.hold = client.hold.take().or_else(begin);
                client.tell(&Report::Frozen(client.hold.is_some()));
            }
            (Request::KeepFrozen { until_ms }, _) => {
                client.hold.iter_mut().for_each(|hold| hold.until = until_ms);
            }
            (Request::Thaw, _) => {
                let was_intact = client.hold.take().is_some_and(|hold| hold.is_intact());
                client.tell(&Report::Frozen(was_intact));
            }
            (_, None) => {}
        }
    }

    /// Signals the main process if it is running. It has not been reaped yet, so its PID cannot
    /// have been reused.
    fn signal(&mut self, number: i32) {
        if number == libc::SIGKILL {
            // On cgroup v1 a frozen process does not die.
            self.write_limit.end();
        }
        if let Some(Report::Started { pid, .. }) = &self.latest
            && (1..=64).contains(&number)
        {
            // SAFETY: kill takes two numbers; real-time signals have no name in nix.
            unsafe { libc::kill(*pid as i32, number) };
        }
    }

    pub(super) fn perform_due(&mut self) {
        self.clients.iter_mut().for_each(|client| drop(client.hold.take_if(|hold| hold.is_over())));
        if self.kill_at.take_if(|at| *at <= now()).is_some() {
            eprintln!(
                "shoal shim: neither a manager nor its volume's holder has been heard: killed"
            );
            self.kill_all();
        } else if let Some(signal) = self.lease.as_mut().and_then(Lease::due) {
            eprintln!("shoal shim: no manager has been heard for too long: signal {signal}");
            self.signal(signal);
        } else {
            return;
        }
        // A paused container must end, too.
        let _ = self.cgroups.thaw(&self.launch.cgroup);
    }

    fn kill_all(&mut self) {
        self.signal(libc::SIGKILL);
        // The kernel kills the rest of the pid namespace with its first process; this is
        // for a process that was moved out of it.
        if self.launch.more.join.is_none() {
            for pid in self.cgroups.processes(&self.launch.cgroup) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
    }
}
