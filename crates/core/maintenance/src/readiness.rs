//! Decides whether the cluster can spare another node.

use std::collections::{BTreeMap, BTreeSet};

use base::{Millis, Timestamp};
use state::{RaftMember, Snapshot};
use types::{ConditionCode, Node, NodeId, NodeState, TaskState, Volume, VolumeId, VolumePhase};

use crate::{Phase, Run};

/// The stored state, and what only the leader knows.
pub struct ClusterFacts {
    pub view: Snapshot,
    pub now: Timestamp,
    pub members: Vec<RaftMember>,
    /// The leader's Raft ID.
    pub leader: u64,
    pub connected: BTreeSet<NodeId>,
    pub copy_ages: BTreeMap<VolumeId, Millis>,
    /// The volumes whose standby has no current copy.
    pub unready_standbys: BTreeSet<VolumeId>,
    /// The messages of `shoal status`, by a key that stays the same while a problem lasts.
    pub problems: BTreeMap<String, String>,
    /// The keys of the problems that come from the checks of `shoal doctor`.
    pub host_findings: BTreeSet<String>,
}

impl ClusterFacts {
    pub(crate) fn is_leader(&self, node: &Node) -> bool {
        node.manager.as_ref().is_some_and(|manager| manager.raft_id == self.leader)
    }

    pub(crate) fn is_up(&self, node: &Node) -> bool {
        node.status.state == NodeState::Ready
            && self.connected.contains(&node.id)
            && !node.status.has(ConditionCode::ShuttingDown)
    }

    pub(crate) fn voters(&self) -> usize {
        self.members.iter().filter(|member| member.voter).count()
    }

    /// Followers go first, then the leader, then the workers.
    pub(crate) fn in_order(&self, run: &Run) -> Vec<(&Node, Phase)> {
        let mut nodes = run.phases(&self.view);
        nodes.sort_by_cached_key(|(node, _)| {
            let is_last = node.id.to_string() == run.last;
            (is_last, node.manager.is_none(), self.is_leader(node), node.hostname().to_owned())
        });
        nodes
    }

    /// One or two managers can never spare one, and the plan has warned of that.
    pub(crate) fn quorum_obstacle(&self, node: &Node) -> Option<String> {
        let own = node.manager.as_ref()?.raft_id;
        let others = self.members.iter().filter(|it| it.voter && it.raft_id != own);
        let working = others.filter(|it| it.raft_id == self.leader || it.takes_entries());
        let needed = (self.voters() / 2 + 1).min(self.voters().saturating_sub(1));
        (working.count() < needed).then(|| {
            format!("the quorum needs {} until the other managers are back", node.hostname())
        })
    }

    /// Adds what `shoal status` only reports after a grace period.
    pub(crate) fn all_problems(&self) -> BTreeMap<String, String> {
        let view = &self.view;
        let mut found = self.problems.clone();
        for node in view.nodes().filter(|node| !self.is_up(node)) {
            found.insert(node.id.to_string(), format!("node {} is not ready", node.hostname()));
        }

        for service in view.services().filter(|service| !service.spec.mode.is_job()) {
            let mut tasks = view.tasks_of_service(service.id);
            if tasks.any(|task| task.is_active() && task.status.state < TaskState::Running) {
                let message = format!("service {} is starting a task", service.spec.name);
                found.insert(service.id.to_string(), message);
            }
        }

        for volume in view.volumes().filter(|it| it.policy().is_replicated && !it.is_leased()) {
            found.insert(volume.id.to_string(), format!("volume {} has no standby", volume.name));
        }
        found.extend(self.overdue_standbys());
        found
    }

    /// Returns the standbys that are behind by more than a failover and a sync would take. A run
    /// may accept those, but not one that only happens to be late or unreported at its start.
    pub(crate) fn overdue_standbys(&self) -> BTreeMap<String, String> {
        let overdue = self.view.volumes().filter(|volume| self.is_overdue(volume));
        overdue.map(|volume| (standby_key(volume), describe_stale(volume))).collect()
    }

    pub(crate) fn is_overdue(&self, volume: &Volume) -> bool {
        let policy = volume.policy();
        let limit = Millis(policy.max_loss.0 + policy.sync_period().0);
        volume.is_leased() && self.copy_ages.get(&volume.id).is_some_and(|age| *age > limit)
    }

    /// Returns why the run must wait before its next node, or before it is complete.
    pub(crate) fn obstacle(&self, run: &Run) -> Option<String> {
        let mut problems = self.all_problems();
        problems.retain(|key, _| !run.known_problems.contains(key));
        // A reboot can change the host, as with a new kernel. An upgrade only changes the checks.
        if !run.job.is_reboot() {
            problems.retain(|key, _| !self.host_findings.contains(key));
        }

        problems.into_values().next().or_else(|| self.stale_standby(run))
    }

    fn stale_standby(&self, run: &Run) -> Option<String> {
        let is_alive = |id: Option<NodeId>| {
            id.and_then(|id| self.view.node(id)).is_some_and(|it| !it.is_lost())
        };
        let stale = self.view.volumes().find(|volume| {
            let is_current =
                volume.phase == VolumePhase::Open && !self.unready_standbys.contains(&volume.id);
            volume.is_leased()
                && is_alive(volume.primary)
                && is_alive(volume.standby)
                && !is_current
                && !run.known_problems.contains(&standby_key(volume))
        })?;
        Some(describe_stale(stale))
    }
}

fn standby_key(volume: &Volume) -> String {
    format!("{}/standby", volume.id)
}

fn describe_stale(volume: &Volume) -> String {
    format!("the standby of volume {} is not up to date", volume.name)
}
