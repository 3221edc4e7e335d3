//! Asks all managers at once who leads, if the node has no leader or its leader is silent.
//!
//! A leader whose host has failed closes no connection, and a busy one looks the same. So the node
//! keeps its session or its attempt until another manager names another leader.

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
    /// Returns when to give up on a silent manager. That leaves two thirds of a lease to find the
    /// next leader before tasks are stopped.
    pub(super) fn deadline(&self) -> Millis {
        let settings = self.heartbeats.settings.borrow();
        let share = settings.lease.map_or(u64::MAX, |lease| lease.0 / 3);
        Millis(self.last_received.0 + share.min(settings.period.0 * 3))
    }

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
        let mut is_due = self.search.due() <= now;
        if is_due {
            self.search.begin_round(now);
        }
        let current = match &mut self.connection {
            Connection::Waiting { .. } => None,
            Connection::Dialling { address, .. } => Some(address.as_str()),
            Connection::Up(session) => {
                if session.next_leader_check() <= now {
                    session.leader_checks += 1;
                    is_due = true;
                }
                Some(session.address.as_str())
            }
        };
        if !is_due {
            return;
        }

        self.leader_check.abort_all();
        for other in self.managers.all_except(current) {
            let dialer = Arc::clone(&self.dialer);
            self.leader_check.spawn(async move {
                dialer.find_leader(&other).await.map(NamedLeader::ByOtherManager)
            });
        }
    }

    pub(super) fn session_ended(&mut self) {
        let Connection::Up(session) = &self.connection else { return };
        let why = session.failure.get().cloned();
        self.close_session(why.as_deref().unwrap_or("closed by the manager"));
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
        let leader = match (named, &mut self.connection) {
            (Some(NamedLeader::ByOtherManager(leader)), _) => leader,
            (Some(NamedLeader::BySessionManager(own)), Connection::Up(session)) => {
                return session.advertised = Some(own);
            }
            _ => return,
        };

        let now = self.node.clock.monotonic();
        let is_better = match &self.connection {
            Connection::Up(session) if !self.search.is_running() => {
                let is_still_silent = session.leader_checks > 0;
                is_still_silent && session.advertised.as_ref().is_some_and(|own| *own != leader)
            }
            _ if !self.search.is_running() => false,
            // A leader that has just turned this node away may be overloaded.
            _ if self.managers.has_just_dialled(&leader) => false,
            Connection::Waiting { .. } => true,
            Connection::Dialling { .. } | Connection::Up(_) => {
                self.search.may_replace(self.dialled_at, now)
            }
        };
        if is_better {
            self.managers.redirected(leader);
            self.close_session("another manager leads");
            self.leader_check.abort_all();
            self.dial(now);
        }
    }
}
