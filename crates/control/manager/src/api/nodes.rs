//! Updates, promotes, demotes and removes nodes.
//!
//! A change that would lose the quorum is rejected before anything is stored. The membership loop
//! carries out role changes.

use std::time::Duration;

use base::Timestamp;
use interfaces::Clock;
use interfaces::store::{ProposeError, Store};
use state::{Change, Snapshot};
use types::labels::{self, LabelObject};
use types::{ConditionCode, ErrorCode, Fault, Node, NodeCondition, NodeId, NodeRole, NodeSpec};

use super::{ClusterApi, ClusterRequest};
use crate::ca::SigningCa;
use crate::membership::wait_until_demoted;

/// How long the dispatcher may take to store that it has given up on some nodes.
const GIVE_UP_TIMEOUT: Duration = Duration::from_secs(20);
const GIVE_UP_POLL: Duration = Duration::from_millis(50);

impl ClusterRequest {
    /// Replaces a node's spec; `expect` is the version that the user has seen.
    pub async fn update_node(&self, id: NodeId, expect: u64, spec: NodeSpec) -> Result<(), Fault> {
        types::validate_node_spec(&spec)?;
        let view = &self.view;
        if let Some(node) = view.node(id) {
            labels::check_changed(LabelObject::Node, &spec.labels, &node.spec.labels)?;
        }
        let store = &self.api.store;
        let demoted = view
            .node(id)
            .filter(|node| node.spec.role == NodeRole::Manager && spec.role == NodeRole::Worker);
        if let Some(node) = demoted {
            cluster::check_demotion(view, node, &store.members())?;
        }
        if spec.role == NodeRole::Manager
            && let Some(node) = view.node(id).filter(|it| it.spec.role != spec.role)
        {
            // A node that isn't connected is checked when it asks to join the managers.
            if let Some(level) = self.api.dispatcher.format_levels().get(&id) {
                cluster::check_format_level(view, node, *level)?;
            }
            self.check_external_ca().await?;
        }
        self.write(vec![Change::UpdateNode { id, expect, spec }]).await?;
        // Wait, because the caller may remove the node or turn it off next.
        if demoted.is_some() && !wait_until_demoted(store, &self.api.clock, id).await {
            let message =
                "the node is being demoted, but it has not been removed from the Raft members yet";
            return Err(Fault::new(ErrorCode::TimedOut, message));
        }
        Ok(())
    }

    /// A promoted node can't become a manager without a new certificate.
    async fn check_external_ca(&self) -> Result<(), Fault> {
        let cluster = super::cluster_record(&self.view)?;
        match SigningCa::from_cluster(cluster) {
            Ok(ca) if ca.is_external() => {
                self.api.signer.try_out(&ca, cluster, self.api.new_id(), self.api.now()).await
            }
            _ => Ok(()),
        }
    }

    /// Hands over the leadership if the node that is to be demoted is this leader, and redirects
    /// the request. A leader never learns that its own removal from Raft has been committed, so
    /// only its successor can tell the caller when the host may be switched off.
    pub async fn hand_over_before_demotion(&self, node: &Node) -> Result<(), Fault> {
        let store = &self.api.store;
        let is_own = node.manager.as_ref().is_some_and(|it| it.raft_id == store.raft_id());
        if !is_own || !self.api.is_leader() {
            return Ok(());
        }

        let members = store.members();
        cluster::check_demotion(&self.view, node, &members)?;
        let Some(next) = cluster::next_leader(&self.view, &members, store.raft_id()) else {
            return Ok(());
        };
        match store.transfer_leadership(next).await {
            Ok(()) | Err(ProposeError::NotLeader { .. }) => {
                Err(self.api.leader.redirection().await)
            }
            Err(error) => Err(crate::proposal_fault(&error)),
        }
    }

    /// Ends the leader's wait for silent nodes, so that their tasks are replaced. Returns their
    /// host names once that is stored.
    pub async fn give_up_awaited_nodes(&self) -> Result<Vec<String>, Fault> {
        if self.view.awaits_upgrade() {
            return self.give_up_lost_upgrades().await;
        }

        let dispatcher = &self.api.dispatcher;
        let Some(nodes) = dispatcher.give_up_awaited_nodes().await else {
            return Err(self.api.leader.redirection().await);
        };

        let stored = async {
            loop {
                let view = self.api.snapshot();
                let sessions = dispatcher.greetings();
                let absent = nodes.iter().filter(|id| !sessions.contains_key(id));
                let absent: Vec<_> = absent.filter_map(|id| view.node(*id)).collect();
                if absent.iter().all(|node| node.is_lost() && !node.is_awaited()) {
                    return absent.iter().map(|node| node.hostname().to_owned()).collect();
                }
                tokio::time::sleep(GIVE_UP_POLL).await;
            }
        };
        let stored = tokio::time::timeout(GIVE_UP_TIMEOUT, stored).await;
        stored.map_err(|_| crate::proposal_fault(&ProposeError::TimedOut))
    }

    pub async fn remove_node(&self, node: &Node, force: bool) -> Result<(), Fault> {
        cluster::check_removal(node, force)?;
        if let Some(volume) = self.view.csi_volume_on(node.id).filter(|_| !force) {
            let host = node.hostname();
            let message = format!("node {host} may still be writing to volume {}", volume.name());
            let hint = "power that host off, and then remove the node with --force";
            return Err(Fault::new(types::ErrorCode::FailedPrecondition, message).hint(hint));
        }

        self.write(vec![Change::RemoveNode(node.id)]).await.map(drop)
    }
}

impl ClusterApi {
    /// Returns a node's conditions as stored. For this manager's own node, all of them except that
    /// for a wrong clock come from the manager itself: the store may not be able to know them.
    fn conditions_of(&self, node: &Node) -> Vec<NodeCondition> {
        let mut conditions = node.status.conditions.clone();
        if node.manager.as_ref().is_some_and(|m| m.raft_id == self.store.raft_id()) {
            conditions.retain(|condition| condition.code == ConditionCode::ClockOff);
            conditions.extend(self.conditions.borrow().iter().cloned());
        }
        conditions
    }

    #[must_use]
    pub fn node_facts(&self, view: &Snapshot, node: &Node) -> NodeFacts {
        let leader = self.store.leadership().borrow().leader.clone().map(|(id, _)| id);
        let raft_id = node.manager.as_ref().map(|manager| manager.raft_id);
        let members = self.store.members();
        let member = members.iter().find(|member| Some(member.raft_id) == raft_id);
        NodeFacts {
            leader: raft_id.is_some() && raft_id == leader,
            // A learner can't be counted on as a manager, even if it is reachable.
            reachable: member
                .filter(|member| member.voter)
                .map(|member| member.raft_id == self.store.raft_id() || member.reachable),
            conditions: self.conditions_of(node),
            tls_status: tls_status(view, node, self.clock.now()),
            tasks: u64::from(view.usage(node.id).tasks),
            floating_ips: super::floating_ips::owned_by(view, node.id),
        }
    }
}

/// Facts about a node in addition to its record.
#[derive(Clone, Debug)]
pub struct NodeFacts {
    pub leader: bool,
    /// Only for managers.
    pub reachable: Option<bool>,
    pub conditions: Vec<NodeCondition>,
    pub tls_status: &'static str,
    pub tasks: u64,
    pub floating_ips: Vec<String>,
}

impl NodeFacts {
    /// The conditions that `node ls` appends to the status. A node whose disk is only nearly full,
    /// whose host has findings or that keeps an old log still works, and scripts expect it to be
    /// plain `Ready`. Likewise, an awaited node is plain `Down`.
    #[must_use]
    pub fn status_conditions(&self) -> Vec<String> {
        let hidden = [
            ConditionCode::DiskLow,
            ConditionCode::HostFindings,
            ConditionCode::LogSetAside,
            ConditionCode::Awaited,
        ];
        let shown = self.conditions.iter().filter(|item| !hidden.contains(&item.code));
        shown.map(|condition| condition.message.clone()).collect()
    }
}

/// The status of a node's certificate, in Docker's terms where it has one.
fn tls_status(view: &Snapshot, node: &Node, now: Timestamp) -> &'static str {
    match node.certificate_expires {
        Timestamp::ZERO => "Unknown",
        expires if expires <= now => "Expired",
        // The certificate is for a different role than the desired one.
        _ if node.role != node.spec.role => "Needs Rotation",
        _ if view.cluster().is_some_and(|cluster| cluster.has_stale_trust(node)) => {
            "Needs Rotation"
        }
        _ => "Ready",
    }
}
