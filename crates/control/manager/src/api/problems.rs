//! Gathers what this manager knows beyond the store, and derives the cluster's problems from both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::Millis;
use cluster::Release;
use dispatch::UnknownTask;
use interfaces::Clock;
use interfaces::store::Store;
use problems::{LiveFacts, Problem, find_problems};
use state::{RaftMember, Snapshot, StoredObject};
use types::{NodeId, NodeState};
use volumes::VolumeInput;

use super::ClusterApi;
use crate::ca::SigningCa;

/// Enough for a running node to reconnect after a quick change of leader.
const RECONNECT_TIME: Millis = Millis::from_secs(2);
const RECONNECT_POLL: Duration = Duration::from_millis(25);

/// What the administrator should do about this manager, according to the other managers' answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryAdvice {
    pub text: String,
    /// The node was removed from the cluster.
    pub is_removed: bool,
}

impl ClusterApi {
    pub fn set_recovery_advice(&self, advice: Option<RecoveryAdvice>) {
        self.recovery_advice.send_replace(advice);
    }

    /// Gives the nodes a moment to connect if this leader has only just started.
    pub async fn wait_for_sessions(&self) {
        let deadline = Millis(self.dispatcher.volumes.borrow().leads_since.0 + RECONNECT_TIME.0);
        while self.clock.monotonic() < deadline
            && self.is_leader()
            && !self.disconnected_nodes(&self.snapshot()).is_empty()
        {
            tokio::time::sleep(RECONNECT_POLL).await;
        }
    }

    /// This can't be a node condition, because those have to be stored.
    pub fn set_store_stalled(&self, is_stalled: bool) {
        self.is_store_stalled.send_replace(is_stalled);
    }

    /// A manager whose disk hangs can't follow a leader, however good its links are.
    fn leaderless_advice(&self) -> Option<String> {
        let conditions = self.conditions.borrow();
        match conditions.iter().find(|it| it.code == types::ConditionCode::DiskFailing) {
            Some(disk) => Some(format!(
                "{}: use another manager, see this host's kernel log, and repair or replace the \
                 disk",
                disk.message
            )),
            None => self.recovery_advice.borrow().as_ref().map(|it| it.text.clone()),
        }
    }

    fn own_node(&self, view: &Snapshot) -> Option<NodeId> {
        let raft_id = self.store.raft_id();
        let mut managers = view.managers();
        let own =
            managers.find(|node| node.manager.as_ref().is_some_and(|it| it.raft_id == raft_id));
        own.map(|node| node.id)
    }

    fn disconnected_nodes(&self, view: &Snapshot) -> BTreeSet<NodeId> {
        let sessions = self.dispatcher.greetings();
        let ready =
            view.nodes().filter(|it| it.status.state == NodeState::Ready && !it.is_drained());
        ready.map(|node| node.id).filter(|id| !sessions.contains_key(id)).collect()
    }

    /// While a recovery waits for its nodes, their tasks may still be adopted automatically.
    fn running_unknown_tasks(&self, view: &Snapshot) -> BTreeMap<String, BTreeSet<NodeId>> {
        let mut found: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
        for (id, tasks) in self.dispatcher.unknown_tasks.borrow().iter() {
            let is_settled = view.node(*id).is_some_and(|node| !node.is_lost())
                && view.unsettled_nodes().all(|node| node != *id);
            for UnknownTask { task, service_name, .. } in tasks.iter().filter(|_| is_settled) {
                let is_over = task.status.state.is_terminal() || view.has_removed(task);
                if !is_over && view.task(task.id).is_none() {
                    found.entry(service_name.to_string()).or_default().insert(*id);
                }
            }
        }
        found
    }

    /// Returns the problems in `view`. A follower only finds those that the store shows.
    #[must_use]
    pub fn problems(&self, view: &Snapshot, is_leaderless: bool) -> Vec<Problem> {
        let reachability = self.dispatcher.reachability(view);
        let reasons = view.services().filter_map(|service| {
            view.isolate("reachability", service.id, || {
                (service.id, reachability.reachability_reasons(service))
            })
        });
        let broken_paths =
            view.isolate("broken-paths", StoredObject::Cluster, || reachability.broken_paths());
        let ca =
            view.cluster().and_then(|it| pki::CaCertificate::from_pem(&it.ca_certificate).ok());
        let signing = view.cluster().and_then(|it| SigningCa::from_cluster(it).ok());
        let external = signing.filter(SigningCa::is_external);
        let releases = self.dispatcher.releases.lock().clone();
        let nodes_with = |wanted: Release| {
            let found = releases.iter().filter(|(_, release)| **release == wanted);
            found.map(|(node, _)| *node).collect()
        };
        // While it awaits an upgrade, a manager also answers by itself if it has a leader.
        let has_leader = view.awaits_upgrade() && self.leader.address().is_some();
        let mut facts = LiveFacts {
            is_leaderless: is_leaderless && !has_leader,
            refused_nodes: nodes_with(Release::TooOld),
            // A manager that awaits an upgrade can't mark these nodes as down yet.
            disconnected_nodes: nodes_with(Release::GivenUp),
            awaited_upgrades: cluster::awaited_upgrades(view, &releases).map(|it| it.id).collect(),
            recovery_advice: self.leaderless_advice(),
            web_plan: self.dispatcher.checked_web_plan(view),
            unreachable_services: reasons.filter(|(_, reasons)| !reasons.is_empty()).collect(),
            broken_paths: broken_paths.unwrap_or_default(),
            ca_expires: ca.map(|ca| ca.not_after()),
            certificate_lifetime: external.as_ref().and_then(|_| self.signer.own_lifetime()),
            signing_failure: external.and_then(|ca| self.signer.recent_failure(&ca)),
            ..LiveFacts::default()
        };
        // This manager needs no upgrade, so the wait only lacks its session.
        let unconnected = self.own_node(view).filter(|own| facts.awaited_upgrades.remove(own));
        facts.disconnected_nodes.extend(unconnected);
        if self.is_leader() {
            let members = self.store.members();
            let managers = |is_wanted: fn(&RaftMember) -> bool| {
                let wanted = |id: u64| members.iter().any(|it| it.raft_id == id && is_wanted(it));
                let found = view
                    .managers()
                    .filter(|node| node.manager.as_ref().is_some_and(|it| wanted(it.raft_id)));
                found.map(|node| node.id).collect()
            };
            facts.unreachable_managers = managers(|it| it.voter && !it.reachable);
            facts.lagging_managers = managers(|it| it.reachable && it.lagging);
            facts.learners = managers(|it| !it.voter);
            facts.disconnected_nodes = self.disconnected_nodes(view);
            facts.stalled_leader = self.own_node(view).filter(|_| *self.is_store_stalled.borrow());
            facts.overdue_nodes = self.dispatcher.overdue_nodes.borrow().clone();
            facts.unknown_tasks = self.running_unknown_tasks(view);
            facts.provider_failures = self.provider_failures(view);
            facts.floating_outages = self.floating_outages();
            self.dispatcher.with_volumes(view, &self.clock, |it| add_volume_facts(it, &mut facts));
        }
        find_problems(view, &facts, self.now())
    }
}

/// Adds what the nodes' reports say about each volume.
pub fn add_volume_facts(input: VolumeInput<'_>, facts: &mut LiveFacts) {
    for volume in input.view.volumes() {
        let id = volume.id;
        input.view.isolate("volume-status", StoredObject::Volume(volume.key()), || {
            facts.volume_conditions.extend(volumes::condition(input, volume).map(|it| (id, it)));
            let risk = volumes::failover_risks(input, volume).into_iter().next();
            facts.failover_risks.extend(risk.map(|risk| (id, risk)));
        });
    }
}
