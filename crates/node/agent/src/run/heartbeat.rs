//! Sends heartbeats with this node's conditions, and compares its clock with the manager's.
//!
//! The comparison is accurate to half the round-trip time.

use base::Millis;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use types::limits::BEAT_PERIOD_MAX;
use types::volume_policy::LEASE;
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::{Agent, Connection};
use crate::logs::LogUplink;

/// A larger change of the clock offset between two heartbeats is not drift.
const CLOCK_JUMP: Millis = Millis(500);

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Sends a heartbeat and schedules the next one.
    pub(super) fn send_heartbeat(&mut self) {
        let now = self.node.clock.monotonic();
        let lease = self.shortest_lease();
        let Connection::Up(session) = &mut self.connection else { return };
        session.lease = lease;
        session.idle_until = Millis::ZERO;
        session.schedule.sent(now);
        // Replies arrive in order, so the next one belongs to the oldest heartbeat.
        session.heartbeat_sent.get_or_insert(now);
        let conditions = self.conditions.borrow_and_update().iter().map(Into::into).collect();
        let failed_requests =
            self.contact.links.failed_requests.borrow().iter().map(Into::into).collect();
        let reports = &mut self.contact.links.floating.reports;
        let floating_ips = reports.borrow_and_update().iter().map(Into::into).collect();
        let beat = v1::Heartbeat {
            asked_ms: now.0,
            clock_ahead_ms: session.clock_offset.map(|(ahead, _)| ahead),
            clock_error_ms: session.clock_offset.map_or(0, |(_, error)| error),
            conditions,
            failed_requests,
            floating_ips,
            paths: self.contact.links.bad.borrow_and_update().iter().map(Into::into).collect(),
        };
        self.send(Out::Heartbeat(beat));
    }

    fn shortest_lease(&self) -> Option<Millis> {
        let live = self.tasks.values().filter(|task| !task.status.state.is_terminal());
        let of_volumes = self.volumes.has_lease(self.node_id).then_some(LEASE);
        live.filter_map(|task| task.isolation_stop).chain(of_volumes).min()
    }

    /// Estimates the clock offset from a heartbeat reply, and schedules the next heartbeat for when
    /// the manager expects it.
    pub(super) fn handle_heartbeat_ack(&mut self, now: Millis, ack: &v1::HeartbeatAck) {
        let wall = self.node.clock.now();
        let Connection::Up(session) = &mut self.connection else { return };
        let before = session.clock_offset;
        if let Some(requested) = session.heartbeat_sent.take() {
            session.clock_offset =
                Some(clock_offset(wall.0, ack.time, now.0.saturating_sub(requested.0)));
            self.last_acknowledged.send_replace(Some(requested));
        }
        // The next heartbeat reports the new offset, so it must not wait if the clock has jumped.
        let offsets = before.zip(session.clock_offset);
        let has_jumped = offsets.is_some_and(|(old, new)| old.0.abs_diff(new.0) > CLOCK_JUMP.0);
        session.schedule.follow(if has_jumped { Millis::ZERO } else { Millis(ack.next_ms) });
        session.idle_until = Millis(session.next_heartbeat().0.saturating_sub(BEAT_PERIOD_MAX.0));
    }
}

/// Returns how far the local clock is ahead of a remote one, and the error bound. The remote clock
/// was read at some point within the last `round_ms`.
fn clock_offset(own_ms: u64, read_ms: u64, round_ms: u64) -> (i64, u64) {
    let error = round_ms.div_ceil(2);
    let then = read_ms.saturating_add(error);
    let distance = i64::try_from(own_ms.abs_diff(then)).unwrap_or(i64::MAX);
    (if own_ms < then { -distance } else { distance }, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_compared_at_half_of_the_round_trip() {
        for (own, read, round, want) in [
            (1_000, 1_000, 0, (0, 0)),
            (61_050, 1_000, 100, (60_000, 50)),
            (1_050, 61_000, 100, (-60_000, 50)),
            (1_000, 1_000, 3, (-2, 2)),
            (0, u64::MAX, u64::MAX, (-i64::MAX, u64::MAX / 2 + 1)),
        ] {
            assert_eq!(clock_offset(own, read, round), want, "{own} {read} {round}");
        }
    }
}
