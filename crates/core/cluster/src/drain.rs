//! Decides whether the host of a drained node can be switched off.
//!
//! It can once its containers have exited, and other nodes have everything that they are going to
//! take over. Anything that no node will take over is a warning, unless a service depends on it.

use std::collections::BTreeSet;

use state::{RaftMember, SetAsideReasons, Snapshot};
use types::{Node, ReasonCode, SharedImage, Task, TaskId, Volume, VolumePhase};

use crate::down_nodes::sole_volumes;

/// What a drained node still holds.
#[derive(Debug, Default)]
pub struct DrainProgress<'a> {
    /// The tasks whose containers haven't exited.
    pub tasks: Vec<&'a Task>,
    /// The other steps that are under way.
    pub waiting: Vec<String>,
    /// The steps that can't finish until a user acts.
    pub blocked: Vec<String>,
    /// The tasks that stay with data that can't move, each with its reason.
    pub staying: Vec<(TaskId, String)>,
    /// What the cluster lacks while the host is off.
    pub warnings: Vec<String>,
}

/// What the nodes' reports say about a volume whose primary is another node.
#[derive(Clone, Copy, Debug)]
pub struct CopyFacts {
    /// The drained node has a copy.
    pub has_data: bool,
    /// Some node that isn't drained is the standby, or could be.
    pub has_other_standby: bool,
}

impl<'a> DrainProgress<'a> {
    #[must_use]
    pub fn of(
        view: &'a Snapshot,
        node: &Node,
        members: &[RaftMember],
        facts_of: impl Fn(&Volume) -> CopyFacts,
    ) -> Self {
        // A node that is down never reports that a task has stopped.
        let is_left = |task: &&Task| task.is_active() || task.holds_resources() && !node.is_lost();
        let tasks = view.tasks_on_node(node.id).map(|task| &**task).filter(is_left).collect();
        let mut progress = Self { tasks, ..Self::default() };

        let set_aside = SetAsideReasons::blocking_moves(view);
        for volume in view.volumes() {
            if volume.primary == Some(node.id) {
                progress.check_primary(view, node, volume, &set_aside);
            } else {
                progress.check_copy(view, node, volume, facts_of(volume));
            }
        }
        for image in view.images() {
            progress.check_image(view, node, image);
        }
        progress.check_anchors(view, node);
        progress.check_csi_volumes(view, node);
        progress.check_services(view, node);
        progress.check_floating_ips(view, node);
        progress.check_quorum(view, node, members);

        let mut staying = sole_volumes(view, node);
        staying.retain(|name| {
            let mut records = view.volumes_named(name).peekable();
            records.peek().is_none()
                || records.any(|it| it.primary == Some(node.id) && !view.moves_with_tasks(it))
        });
        if !staying.is_empty() {
            let names = staying.join(", ");
            progress.warnings.push(format!("volumes that no service follows stay on it: {names}"));
        }
        progress
    }

    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.tasks.is_empty() && self.waiting.is_empty() && self.blocked.is_empty()
    }

    fn check_anchors(&mut self, view: &Snapshot, node: &Node) {
        for task in self.tasks.iter().filter(|task| task.is_active()) {
            let service = view.service(task.service).filter(|it| !it.spec.mode.is_job());
            let anchor = view.anchor_of(task).filter(|anchor| anchor.node == node.id);
            let Some((service, anchor)) = service.zip(anchor) else { continue };

            let name = &service.spec.name;
            let reason = format!(
                "service {name} stays, because its {} can't move: {}",
                anchor.data,
                anchor.way_to_move(&service.spec)
            );
            self.staying.push((task.id, reason));
        }
    }

    fn check_csi_volumes(&mut self, view: &Snapshot, node: &Node) {
        for volume in view.csi_volumes().filter(|it| it.attachments.contains_key(&node.id)) {
            let status = view.csi_node_status(volume, node.id);
            let is_stuck = view.csi_node_error(volume, node.id).is_some()
                || node.is_lost() && volume.failover_delay(node.id).is_none();
            let list = if is_stuck { &mut self.blocked } else { &mut self.waiting };
            list.push(format!("volume {} is {status}", volume.name()));
        }
    }

    fn check_primary(
        &mut self,
        view: &Snapshot,
        node: &Node,
        volume: &Volume,
        set_aside: &SetAsideReasons<'_>,
    ) {
        if !view.moves_with_tasks(volume) || view.anchor_of_volume(volume).is_some() {
            return;
        }

        let name = &volume.name;
        if let Some(reason) = set_aside.of_volume_or_services(volume) {
            self.blocked.push(format!("volume {name} cannot move: {reason}"));
            return;
        }

        let failure = volume.outcome.as_ref().filter(|outcome| outcome.number == 0);
        let failure = failure.and_then(|outcome| outcome.result.as_ref().err());
        match (volume.target, failure) {
            (Some(target), _) => {
                self.waiting.push(format!("volume {name} is moving to {}", view.node_name(target)));
            }
            _ if node.is_lost() => {
                self.blocked.push(format!("volume {name} cannot move while its node is down"));
            }
            (None, Some(failure)) => self.blocked.push(format!("volume {name} was {failure}")),
            // The volume decider picks a target within a second if there is one.
            (None, None) => self.blocked.push(format!(
                "no other node has taken volume {name} (`shoal volume move {} NODE` says why)",
                view.volume_argument(volume)
            )),
        }
    }

    fn check_copy(&mut self, view: &Snapshot, node: &Node, volume: &Volume, facts: CopyFacts) {
        let name = &volume.name;
        let was_primary = volume.handover.is_some_and(|handover| handover.from == node.id);
        let is_standby = volume.standby == Some(node.id);
        let is_last_copy =
            is_standby || (was_primary || facts.has_data) && !volume.standby_is_complete;
        let primary = volume.primary.and_then(|id| view.node(id));

        if volume.target == Some(node.id) {
            self.waiting.push(format!("volume {name} is still moving to this node"));
        } else if was_primary && volume.phase == VolumePhase::Opening {
            // The volume comes back if its new primary can't open it.
            self.waiting.push(format!("volume {name} is starting on its new node"));
        } else if is_last_copy && volume.policy().is_replicated {
            if primary.is_none_or(|it| it.is_lost()) || volume.phase == VolumePhase::Missing {
                self.blocked.push(format!("it has the only available copy of volume {name}"));
            } else if !facts.has_other_standby {
                self.warnings.push(format!("no other node can be the standby of volume {name}"));
            } else if is_standby && volume.successor.is_none() || volume.standby.is_none() {
                self.blocked.push(format!("no other node has become the standby of volume {name}"));
            } else {
                self.waiting.push(format!("volume {name} is being copied to a new standby"));
            }
        }
    }

    fn check_floating_ips(&mut self, view: &Snapshot, node: &Node) {
        let Some(cluster) = view.cluster().filter(|_| !view.is_rehearsal()) else { return };
        for ip in cluster.floating_ips.iter().filter(|ip| ip.is_owned_by(node.id)) {
            let address = ip.address;
            if let Some(successor) = ip.successor {
                let name = view.node_name(successor.node);
                self.waiting.push(format!("floating IP {address} is moving to {name}"));
            } else if crate::floating_ip::has_spare(view, ip) {
                self.blocked.push(format!("no other node has taken floating IP {address}"));
            } else {
                self.warnings.push(format!("no other node can take floating IP {address}"));
            }
        }
    }

    fn check_image(&mut self, view: &Snapshot, node: &Node, image: &SharedImage) {
        // A node reports an image a few seconds after it has built it.
        let is_origin = image.node == node.id && image.replicas.contains(&node.id);
        let successors = || view.nodes().filter(|other| other.is_peer() && !other.is_drained());
        if !(is_origin || node.reports_all_variants(image))
            || successors().any(|other| other.reports_all_variants(image))
        {
            return;
        }

        let name = &image.name;
        match successors().next().filter(|_| node.is_peer()) {
            Some(_) => self.waiting.push(format!("image {name} is being copied to another node")),
            None => self.warnings.push(format!("no active node has a copy of image {name}")),
        }
    }

    fn check_services(&mut self, view: &Snapshot, node: &Node) {
        if node.is_lost() && view.tasks_on_node(node.id).any(|task| task.holds_resources()) {
            self.warnings.push("it is down, so its containers may still be running".to_owned());
        }

        let ids: BTreeSet<_> = view.tasks_on_node(node.id).map(|task| task.service).collect();
        for service in ids.into_iter().filter_map(|id| view.service(id)) {
            if service.reasons.iter().any(|reason| reason.code == ReasonCode::NoSuitableNode) {
                let name = &service.spec.name;
                self.warnings.push(format!("no other node can run a task of service {name}"));
            }
        }
    }

    fn check_quorum(&mut self, view: &Snapshot, node: &Node, members: &[RaftMember]) {
        let Some(manager) = &node.manager else { return };
        // A manager that is off still counts toward the size of the quorum.
        let voters = || members.iter().filter(|member| member.voter);
        let has_quorum_without = |off: &[u64]| {
            let staying = voters().filter(|it| it.takes_entries() && !off.contains(&it.raft_id));
            staying.count() > voters().count() / 2
        };

        if has_quorum_without(&[manager.raft_id]) {
            // Managers are often drained for good, so another drained one may well stay on.
            let drained = view.nodes().filter(|it| it.is_drained());
            let drained: Vec<u64> =
                drained.filter_map(|it| Some(it.manager.as_ref()?.raft_id)).collect();
            if !has_quorum_without(&drained) {
                let text = "other managers are drained too: switch them off one at a time";
                self.warnings.push(text.to_owned());
            }
        } else if voters().count() < 3 {
            self.warnings.push("the cluster has no leader while this manager is off".to_owned());
        } else {
            self.blocked.push("the quorum needs this manager until the others are back".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use state::{Change, ChangeAuthor};
    use testkit::{apply, fixture, node_id};
    use types::ManagerStatus;

    use super::*;

    fn cluster(lines: &str) -> Snapshot {
        fixture(&format!("node a ready drain\nnode b ready\nservice db mount=data\n{lines}")).view
    }

    /// The numbers of tasks, steps under way, blocked steps and warnings for node `a`.
    fn counts(view: &Snapshot, members: &[RaftMember]) -> [usize; 4] {
        let node = view.node(node_id("a")).unwrap();
        let facts = CopyFacts { has_data: true, has_other_standby: view.nodes().count() > 2 };
        let DrainProgress { tasks, waiting, blocked, warnings, .. } =
            DrainProgress::of(view, node, members, |_| facts);
        [tasks.len(), waiting.len(), blocked.len(), warnings.len()]
    }

    #[test]
    fn a_drain_lasts_until_tasks_have_exited_and_volumes_have_left() {
        for (lines, expected) in [
            ("service web\ntask web.1 @a running desired=shutdown", [1, 0, 0, 0]),
            ("service web\ntask web.1 @a shutdown desired=shutdown", [0, 0, 0, 0]),
            ("volume data @a for=db to=b", [0, 1, 0, 0]),
            ("volume data @a for=db", [0, 0, 1, 0]),
            ("volume unused @a", [0, 0, 0, 1]),
            ("volume data @b for=db", [0, 0, 0, 0]),
            ("volume data @b for=db standby=a shoal.copies=1", [0, 0, 0, 1]),
            ("node c ready\nvolume data @b for=db standby=a shoal.copies=1", [0, 0, 1, 0]),
            ("node c ready\nvolume data @b for=db standby=c shoal.copies=1", [0, 1, 0, 0]),
            ("node c down\nvolume data @c for=db standby=a shoal.copies=1", [0, 0, 1, 0]),
        ] {
            assert_eq!(counts(&cluster(lines), &[]), expected, "{lines}");
        }
    }

    #[test]
    fn a_manager_that_the_quorum_needs_must_stay_on() {
        let mut view = cluster("node c ready drain");
        let manager = Some(ManagerStatus { raft_id: 1, address: "a:2377".into() });
        let change = Change::SetNodeManager { id: node_id("a"), manager };
        apply(&mut view, ChangeAuthor::Cluster, change);
        let member = |raft_id, reachable| RaftMember {
            raft_id,
            voter: true,
            caught_up: true,
            lagging: false,
            reachable,
        };

        assert_eq!(counts(&view, &[member(1, true)]), [0, 0, 0, 1]);
        for (is_up, expected) in [(true, [0, 0, 0, 0]), (false, [0, 0, 1, 0])] {
            let members = [member(1, true), member(2, true), member(3, is_up)];
            assert_eq!(counts(&view, &members), expected);
        }
        assert_eq!(counts(&view, &[member(1, true), member(2, true)]), [0, 0, 0, 1]);

        let manager = Some(ManagerStatus { raft_id: 2, address: "c:2377".into() });
        let change = Change::SetNodeManager { id: node_id("c"), manager };
        apply(&mut view, ChangeAuthor::Cluster, change);
        assert_eq!(counts(&view, &[1, 2, 3].map(|id| member(id, true))), [0, 0, 0, 1]);
    }

    #[test]
    fn tasks_that_may_still_run_or_that_fit_nowhere_else_are_warnings() {
        let down = "node a down drain\nservice web\ntask web.1 @a running desired=shutdown";
        assert_eq!(counts(&fixture(down).view, &[]), [0, 0, 0, 1]);

        let pinned = "task db.1 @a shutdown desired=shutdown
             reason db scheduler no-suitable-node since=00:00:00 count=1 no suitable node";
        assert_eq!(counts(&cluster(pinned), &[]), [0, 0, 0, 1]);
    }
}
