//! Gives rolling upgrades and reboots the leader's facts, and stores their progress.

use interfaces::store::Store;
use maintenance::{ClusterFacts, Run};
use problems::{Problem, ProblemKind};
use state::{ChangeAuthor, Snapshot};
use types::{FailoverRisk, Fault};

use super::ClusterApi;
use crate::leader::not_leader;

impl ClusterApi {
    /// Fails unless a quorum confirms that this manager leads.
    pub async fn maintenance_facts(&self) -> Result<ClusterFacts, Fault> {
        if !self.is_leader() || self.store.read_barrier().await.is_err() {
            return Err(not_leader(None));
        }

        let view = self.snapshot();
        let found = self.problems(&view, false);
        let host_findings =
            found.iter().filter(|it| it.is_host_finding()).map(problem_key).collect();
        let problems = found
            .into_iter()
            .filter(|it| it.kind != ProblemKind::MaintenanceUnfinished && !it.is_disconnection())
            .filter(|it| !it.is_setup())
            .map(|it| (problem_key(&it), it.message))
            .collect();
        let copy_ages = self.with_volumes(|input| {
            input.view.volumes().filter_map(|it| Some((it.id, input.copy_age(it)?))).collect()
        });
        let unready_standbys = self.with_volumes(|input| {
            let unready = input.view.volumes().filter(|volume| {
                volumes::failover_risks(input, volume).iter().any(FailoverRisk::concerns_copy)
            });
            unready.map(|it| it.id).collect()
        });
        Ok(ClusterFacts {
            view,
            now: self.now(),
            members: self.store.members(),
            leader: self.store.raft_id(),
            connected: self.dispatcher.greetings().keys().copied().collect(),
            copy_ages,
            unready_standbys,
            problems,
            host_findings,
        })
    }

    /// Stores the run or removes it. An update fails if the run has changed since `view`.
    pub async fn store_maintenance(&self, view: &Snapshot, run: Option<&Run>) -> Result<(), Fault> {
        let changes = maintenance::decide_changes(view, run, self.new_id());
        if changes.is_empty() {
            return Ok(());
        }
        self.store_changes(ChangeAuthor::Api, "", changes).await.map(drop)
    }

    /// Tries to make another manager the leader. The next step sees whether that has worked.
    pub async fn hand_over_for_maintenance(&self, facts: &ClusterFacts) {
        if let Some(next) = cluster::next_leader(&facts.view, &facts.members, facts.leader)
            && let Err(error) = self.store.transfer_leadership(next).await
        {
            tracing::warn!(%error, "cannot hand over the leadership before a restart");
        }
    }
}

fn problem_key(problem: &Problem) -> String {
    let kind = problem.kind.name();
    match problem.kind {
        // A node can have several conditions, and a known one must not hide a new one.
        ProblemKind::NodeUnhealthy => format!("{kind}/{}", problem.own_cause),
        _ => format!("{kind}/{}", problem.subject.id),
    }
}
