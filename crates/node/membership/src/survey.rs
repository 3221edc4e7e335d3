//! Asks the other managers whether they have a leader, and what their logs are like.
//!
//! This is the one probe behind repairs, `shoal status`, `--force-new-cluster` and `swarm restore`.
//! The `recovery` crate draws the conclusions.

use std::net::SocketAddr;
use std::sync::Arc;

use pki::NodeTls;
use recovery::{Answer, NamedManagers, Reply, Survey};
use tokio::time::timeout;
use types::{FaultCause, NodeId};

use crate::Member;
use crate::leader_calls::{self, PROBE_TIMEOUT};

/// Leaves room in a survey for the managers that are known.
const WORKERS_ASKED_MAX: usize = 32;

impl Member {
    /// The managers that this node knows, and those that know this node.
    pub(super) fn managers_to_ask(&self) -> Vec<String> {
        let mut addresses = self.other_managers();
        let Some(manager) = &self.manager else { return addresses };
        let store = manager.store().raft();
        let view = store.view();

        addresses.extend(store.members().into_iter().map(|member| member.address));
        let strangers = store.strangers().into_iter();
        let admitted = strangers.filter(|stranger| !view.is_removed(NodeId(stranger.node)));
        addresses.extend(admitted.map(|stranger| stranger.address));
        addresses
    }

    /// If this manager's state is outdated, its oldest workers are likely to have become managers.
    pub(super) fn possible_managers(&self) -> Vec<String> {
        let store = self.manager.as_ref().map(|manager| manager.store().raft());
        let Some(store) = store.filter(|store| store.may_miss_managers()) else {
            return Vec::new();
        };

        // The real managers are none of a rehearsal's business, and would reject it.
        let view = store.view();
        if view.is_rehearsal() {
            return Vec::new();
        }

        let mut workers = Vec::from_iter(view.nodes().filter(|node| node.manager.is_none()));
        workers.sort_by_key(|node| node.meta.created);
        let hosts = workers.iter().filter_map(|node| node.status.address.parse().ok());
        let port = self.settings.advertise.port();
        hosts.take(WORKERS_ASKED_MAX).map(|ip| SocketAddr::new(ip, port).to_string()).collect()
    }
}

/// Asks these managers at once, and then any others that they name.
pub(super) async fn ask_managers(
    tls: &Arc<NodeTls>,
    own_address: &str,
    managers: Vec<String>,
) -> Survey {
    let mut survey = Survey::new(tls.identity().node, own_address, managers);
    while let Some(round) = survey.next_round() {
        let answers = futures::future::join_all(round.iter().map(|it| ask(tls, it))).await;
        round.into_iter().zip(answers).for_each(|(address, it)| survey.record(address, it));
    }
    survey
}

async fn ask(tls: &Arc<NodeTls>, address: &str) -> Answer {
    // A call's error doesn't say who was at the other end, so a plain handshake comes first.
    let Ok(dialer) = pki::connector(tls, pki::ExpectedPeer::default()) else {
        return Answer::Rejected;
    };
    match timeout(PROBE_TIMEOUT, dialer.open(address)).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) if pki::is_from_own_cluster(&error) => return Answer::Rejected,
        Ok(Err(_)) | Err(_) => return Answer::Absent,
    }

    let named = timeout(PROBE_TIMEOUT, ask_for_managers(tls, address));
    let log = timeout(PROBE_TIMEOUT, store::ask_for_log(tls, address));
    let (named, log) = tokio::join!(named, log);
    Answer::of(named.unwrap_or(Reply::TimedOut), log.unwrap_or(Reply::TimedOut))
}

async fn ask_for_managers(tls: &Arc<NodeTls>, address: &str) -> Reply<NamedManagers> {
    match leader_calls::managers_at(tls, address).await {
        Ok(named) => Reply::Given(NamedManagers {
            leader: Some(named.leader).filter(|leader| !leader.is_empty()),
            managers: named.managers,
        }),
        Err(fault) if fault.cause == FaultCause::NodeRemoved => Reply::Removed,
        Err(_) => Reply::Failed,
    }
}
