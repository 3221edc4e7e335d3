//! Finds out whether a silent leader has been replaced.
//!
//! A leader whose host has failed closes no connection, and a busy one looks the same. So the node
//! keeps its session, and asks the other managers who leads.

use std::sync::Arc;

use base::Millis;
use futures::FutureExt as _;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use supervision::Backoff;
use wire::v1::{ManagerMessage, NodeMessage};

use super::{Agent, Connection, Session};
use crate::logs::LogUplink;

/// The time without a reply before the first check. It doubles after each, so that a leader that is
/// only slow doesn't cause a flood of connections to the other managers.
const FIRST_CHECK: Millis = Millis(1_000);
/// The same for a leader whose replies have lately been slow.
const FIRST_CHECK_MAX: Millis = Millis(4_000);

/// The leader's advertised address, and who has named it.
pub(super) enum NamedLeader {
    BySessionManager(String),
    ByOtherManager(String),
}

impl Session {
    pub(super) fn record_reply(&mut self, at: Millis) {
        let delay = self.heartbeat_sent.take().map_or(0, |sent| at.0.saturating_sub(sent.0));
        self.slowest_reply = Millis(delay.max(self.slowest_reply.0 * 7 / 8));
        self.last_received = self.last_received.max(at);
        self.leader_checks = 0;
    }

    pub(super) fn next_leader_check(&self) -> Millis {
        let Some(sent) = self.heartbeat_sent else { return Millis::MAX };
        let first = self.slowest_reply.saturating_mul(2).clamp(FIRST_CHECK, FIRST_CHECK_MAX);
        let wait =
            Backoff::from_millis(first, Millis::MAX).millis_after(self.leader_checks.min(16));
        Millis(sent.max(self.last_received).0 + wait.0)
    }
}

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    pub(super) fn check_leader_if_due(&mut self, now: Millis) {
        let Connection::Up(session) = &mut self.connection else { return };
        if now < session.next_leader_check() {
            return;
        }
        session.leader_checks += 1;
        self.leader_check.abort_all();
        let Some(other) = self.managers.other_than(&session.address) else { return };
        let dialer = Arc::clone(&self.dialer);
        self.leader_check.spawn(async move {
            dialer.find_leader(&other).await.map(NamedLeader::ByOtherManager)
        });
    }

    /// A session may have been opened through a DNS name or NAT, while the other managers only know
    /// the address that the leader advertises.
    pub(super) fn learn_advertised_address(&mut self) {
        let Connection::Up(session) = &mut self.connection else { return };
        let address = session.address.clone();
        if self.managers.managers().contains(&address) {
            session.advertised = Some(address);
            return;
        }
        let dialer = Arc::clone(&self.dialer);
        let named = async move { dialer.find_leader(&address).await };
        self.leader_check.spawn(named.map(|it| it.map(NamedLeader::BySessionManager)));
    }

    pub(super) fn follow_new_leader(&mut self, named: Option<NamedLeader>) {
        let Connection::Up(session) = &mut self.connection else { return };
        let leader = match named {
            None => return,
            Some(NamedLeader::BySessionManager(own)) => return session.advertised = Some(own),
            Some(NamedLeader::ByOtherManager(leader)) => leader,
        };
        let is_still_silent = session.leader_checks > 0;
        if is_still_silent && session.advertised.as_ref().is_some_and(|own| *own != leader) {
            self.managers.redirected(leader);
            self.close_session("another manager leads");
        }
    }
}
