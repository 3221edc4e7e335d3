//! Carries out the daemon's requests, and the actions that are due at a deadline.
//!
//! A container is killed at its deadline even if it is frozen, and even if no daemon is running.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use process_setup::log_line;

use super::Shim;
use super::clients::Client;
use super::freeze::Freeze;
use super::lease::{Lease, instant_of, now};
use super::stdio::Stdio;
use crate::proto::{ShimReport, ShimRequest};

impl Shim {
    pub(super) fn handle_request(
        &mut self,
        client: &mut Client,
        request: ShimRequest,
        streams: Option<&mut Stdio>,
    ) {
        match (request, streams) {
            (ShimRequest::Attach(attach), Some(streams)) => {
                client.attach(attach);
                self.expected_readers = self.expected_readers.saturating_sub(1);
                if attach.recent {
                    for (stderr, bytes) in streams.recent() {
                        client.send_output(stderr, bytes);
                    }
                }
            }
            (ShimRequest::Input(bytes), Some(streams)) => streams.queue_input(&bytes),
            (ShimRequest::CloseInput, Some(streams)) => streams.close_input(),
            (ShimRequest::Resize { rows, columns }, Some(streams)) => streams.resize(rows, columns),
            (ShimRequest::File(piece), _) => {
                if let Some(Err(error)) = self.secrets.as_mut().map(|given| given.receive(piece)) {
                    log_line!("shoal shim: a secret or config: {error}");
                }
            }
            (ShimRequest::Signal(number), _) => self.signal(number),
            (ShimRequest::Stop { signal, grace_ms }, _) => self.begin_stop(signal, grace_ms),
            (ShimRequest::Lease { until_ms }, _) => {
                self.lease.iter_mut().for_each(|lease| lease.extend(until_ms));
            }
            (ShimRequest::HangUp, _) => {
                if let Some(ShimReport::Started { pid, .. }) = &self.latest {
                    let group = &self.launch.cgroup;
                    let pid = *pid as i32;
                    match &self.runtime {
                        Some(runtime) => {
                            runtime.signal_exec(pid, Signal::SIGHUP, group, &self.cgroups)
                        }
                        None => self.cgroups.signal_session(group, pid, Signal::SIGHUP),
                    }
                }
            }
            (ShimRequest::KillAll, _) => self.kill_all(),
            (ShimRequest::KillAt { at_ms, pause_ms }, _) => {
                self.kill_at = (at_ms > 0).then_some(at_ms);
                self.write_limit.set(pause_ms);
            }
            (ShimRequest::Freeze { until_ms }, _) => {
                // The kill does not wait for a freeze.
                let give_up = instant_of(until_ms.min(self.kill_at.unwrap_or(u64::MAX)));
                let begin = || Freeze::start(&self.cgroups, &self.launch.cgroup, until_ms, give_up);
                client.freeze = client.freeze.take().or_else(begin);
                client.send(&ShimReport::Frozen(client.freeze.is_some()));
            }
            (ShimRequest::KeepFrozen { until_ms }, _) => {
                client.freeze.iter_mut().for_each(|hold| hold.until = until_ms);
            }
            (ShimRequest::Thaw, _) => {
                let was_intact = client.freeze.take().is_some_and(|hold| hold.is_intact());
                client.send(&ShimReport::Frozen(was_intact));
            }
            (_, None) => {}
        }
    }

    /// Signals the main process if it is running. It has not been reaped yet, so its PID cannot
    /// have been reused.
    pub(super) fn signal(&mut self, number: i32) {
        if number == libc::SIGKILL {
            // On cgroup v1 a frozen process does not die.
            self.write_limit.end();
        }
        let container_runtime = self.runtime.as_ref().filter(|_| self.launch.more.join.is_none());
        if let Some(ShimReport::Started { pid, .. }) = &self.latest
            && (1..=64).contains(&number)
            && !container_runtime.is_some_and(|runtime| runtime.forward_signal(number))
        {
            // SAFETY: kill takes two numbers; real-time signals have no name in nix.
            unsafe { libc::kill(*pid as i32, number) };
        }
    }

    /// Passes the current deadline on. `pid` must not have been reaped yet.
    pub(super) fn arm_watchdog(&mut self, pid: i32) {
        let deadline = self.lease.iter().map(Lease::kill_at).chain(self.kill_at).min();
        if let Err(error) = self.watchdog.set(deadline, pid, &self.launch, &self.cgroups) {
            log_line!("shoal shim: cannot set the watchdog for the container's lease: {error}");
        }
    }

    pub(super) fn handle_deadlines(&mut self) {
        self.clients
            .iter_mut()
            .for_each(|client| drop(client.freeze.take_if(|hold| hold.has_expired())));
        if self.kill_at.take_if(|at| *at <= now()).is_some() {
            log_line!(
                "shoal shim: killed the container: no contact with a manager or with its volume's \
                 standby"
            );
            self.kill_all();
        } else if self.stop.take_due_kill() {
            self.kill_all();
        } else if let Some(signal) = self.lease.as_mut().and_then(Lease::due_signal) {
            log_line!(
                "shoal shim: no contact with a manager for too long: sending signal {signal}"
            );
            self.signal_stop(signal);
        } else {
            return;
        }
        // A paused container has to be thawed to exit.
        let _ = self.cgroups.thaw(&self.launch.cgroup);
    }

    fn kill_all(&mut self) {
        self.signal(libc::SIGKILL);
        // The kernel kills the rest of the PID namespace with its init. This catches processes that
        // were moved out of the namespace.
        if self.launch.more.join.is_none() {
            for pid in self.cgroups.processes(&self.launch.cgroup) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
    }
}
