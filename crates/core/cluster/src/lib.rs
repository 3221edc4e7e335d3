//! Reconciles Raft membership with node roles, one step at a time. Also decides when to raise the
//! format level and finish a CA rotation.
//!
//! No step is taken that would leave fewer than a majority of voters reachable.

mod down_nodes;
mod drain;
pub mod floating_ip;
mod releases;

use std::collections::{BTreeMap, BTreeSet};

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, RaftMember, Snapshot};
use types::{ConditionCode, ErrorCode, Fault, Node, NodeId, NodeRole, limits};

pub use down_nodes::{
    decide_node_removal, removal_time, sole_copies, sole_images, sole_volumes, why_node_is_kept,
};
pub use drain::{CopyFacts, DrainProgress};
pub use releases::{Release, Releases, awaited_upgrades, decide_end_of_wait};

/// One membership change. Decide again after it.
#[derive(Clone, Debug, PartialEq)]
pub enum MembershipStep {
    AddLearner {
        raft_id: u64,
        node: NodeId,
        address: String,
    },
    Promote {
        raft_id: u64,
    },
    Remove {
        raft_id: u64,
    },
    /// The leader itself must leave, so another manager has to take over first.
    TransferLeadership {
        to: u64,
    },
    Write(ChangeSet),
}

/// Returns the next step, or `None` if membership is as desired or no step is safe now.
#[must_use]
pub fn decide_membership(
    view: &Snapshot,
    members: &[RaftMember],
    leader: u64,
) -> Option<MembershipStep> {
    let find = |raft_id: u64| members.iter().find(|member| member.raft_id == raft_id);
    for node in view.managers() {
        let step = match (node.spec.role, &node.manager) {
            (NodeRole::Manager, _) if node.role == NodeRole::Worker => {
                Some(write(Change::SetNodeRole { id: node.id, role: NodeRole::Manager }))
            }
            (NodeRole::Manager, Some(manager)) => match find(manager.raft_id) {
                None => Some(MembershipStep::AddLearner {
                    raft_id: manager.raft_id,
                    node: node.id,
                    address: manager.address.clone(),
                }),
                // Until its agent has connected, a join can still fail and take its vote with it.
                Some(_) if node.status.state == types::NodeState::Unknown => None,
                Some(member) if !member.voter && member.caught_up => {
                    Some(MembershipStep::Promote { raft_id: member.raft_id })
                }
                Some(_) => None,
            },
            (NodeRole::Manager, None) => None,
            (NodeRole::Worker, manager) => {
                let member = manager.as_ref().and_then(|manager| find(manager.raft_id));
                decide_demotion(view, node, member, members, leader)
            }
        };
        if step.is_some() {
            return step;
        }
    }
    decide_orphaned_members(view, members, leader)
}

/// `true` if no step of any kind can become due until a node or the cluster's settings change.
#[must_use]
pub fn is_settled(view: &Snapshot, members: &[RaftMember]) -> bool {
    let votes = |node: &Node| {
        let raft_id = node.manager.as_ref().map(|manager| manager.raft_id);
        (node.spec.role, node.role) == (NodeRole::Manager, NodeRole::Manager)
            && members.iter().any(|member| member.voter && Some(member.raft_id) == raft_id)
    };
    let has_no_deadline = |cluster: &types::Cluster| {
        cluster.ca_rotation.is_none() && cluster.spec.remove_down_nodes_after().is_none()
    };
    view.managers().all(|node| votes(node))
        && view.managers().count() == members.len()
        && view.format_level() >= limits::FORMAT_LEVEL
        && view.cluster().is_some_and(|cluster| has_no_deadline(cluster))
}

fn decide_demotion(
    view: &Snapshot,
    node: &Node,
    member: Option<&RaftMember>,
    members: &[RaftMember],
    leader: u64,
) -> Option<MembershipStep> {
    match member {
        Some(member) => remove(view, member, members, leader),
        None if node.manager.is_some() || node.role == NodeRole::Manager => {
            let changes = vec![
                Change::SetNodeManager { id: node.id, manager: None },
                Change::SetNodeRole { id: node.id, role: NodeRole::Worker },
            ];
            Some(MembershipStep::Write(ChangeSet { author: ChangeAuthor::Cluster, changes }))
        }
        None => None,
    }
}

/// Removes members whose node has been removed.
fn decide_orphaned_members(
    view: &Snapshot,
    members: &[RaftMember],
    leader: u64,
) -> Option<MembershipStep> {
    let claimed: BTreeSet<u64> =
        view.managers().filter_map(|node| node.manager.as_ref().map(|m| m.raft_id)).collect();
    // One that is down may have to go first, before the quorum can spare one that is up.
    let mut strangers = members.iter().filter(|member| !claimed.contains(&member.raft_id));
    strangers.find_map(|stranger| remove(view, stranger, members, leader))
}

fn remove(
    view: &Snapshot,
    member: &RaftMember,
    members: &[RaftMember],
    leader: u64,
) -> Option<MembershipStep> {
    if member.raft_id == leader {
        return Some(MembershipStep::TransferLeadership {
            to: next_leader(view, members, leader)?,
        });
    }

    keeps_quorum_without(members, member.raft_id)
        .then_some(MembershipStep::Remove { raft_id: member.raft_id })
}

/// Chooses the member that the leader should hand over to.
#[must_use]
pub fn next_leader(view: &Snapshot, members: &[RaftMember], leader: u64) -> Option<u64> {
    let fit = |m: &&RaftMember| m.voter && m.takes_entries() && m.raft_id != leader;
    // A member that may not campaign would hand over leadership again at once.
    members.iter().filter(fit).map(|m| m.raft_id).min_by_key(|id| !may_campaign(view, *id))
}

/// `true` if the member may start an election, which requires that its clock agrees with the
/// managers', and that its disks work.
#[must_use]
pub fn may_campaign(view: &Snapshot, raft_id: u64) -> bool {
    let is_member = |node: &&std::sync::Arc<Node>| {
        node.manager.as_ref().is_some_and(|manager| manager.raft_id == raft_id)
    };
    let obstacles = [ConditionCode::ClockOff, ConditionCode::DiskFailing];
    let node = view.managers().find(is_member);
    node.is_none_or(|node| !obstacles.iter().any(|code| node.status.has(*code)))
}

/// `true` if the voters that remain without `raft_id` have a quorum that could commit a change.
#[must_use]
pub fn keeps_quorum_without(members: &[RaftMember], raft_id: u64) -> bool {
    let stay: Vec<&RaftMember> =
        members.iter().filter(|m| m.voter && m.raft_id != raft_id).collect();
    let answer = stay.iter().filter(|member| member.takes_entries()).count();
    !stay.is_empty() && answer > stay.len() / 2
}

fn write(change: Change) -> MembershipStep {
    MembershipStep::Write(ChangeSet::one(ChangeAuthor::Cluster, change))
}

/// Returns the format level to raise the cluster to, which every member must support. `levels`
/// holds the levels of connected nodes.
#[must_use]
pub fn decide_format_level(
    view: &Snapshot,
    members: &[RaftMember],
    levels: &BTreeMap<NodeId, u32>,
) -> Option<MembershipStep> {
    // Until an upgrade has succeeded, the old release must be able to read everything.
    if view.has_unfinished_upgrade() {
        return None;
    }

    let of_member = |member: &RaftMember| {
        let is_own = |node: &&std::sync::Arc<Node>| {
            node.manager.as_ref().is_some_and(|manager| manager.raft_id == member.raft_id)
        };
        view.managers().find(is_own).and_then(|node| levels.get(&node.id)).copied()
    };
    let known = members.iter().map(of_member).collect::<Option<Vec<u32>>>()?;
    let level = known.into_iter().min()?.min(limits::FORMAT_LEVEL);
    (level > view.format_level()).then(|| write(Change::RaiseFormatLevel(level)))
}

/// Ends a CA rotation, or one of its phases, once every node has followed it. Nodes with expired
/// certificates are not waited for, since they must rejoin anyway.
#[must_use]
pub fn decide_ca_rotation(view: &Snapshot, now: Timestamp) -> Option<MembershipStep> {
    let cluster = view.cluster().filter(|cluster| cluster.ca_rotation.is_some())?;
    let is_late = |node: &Node| node.certificate_expires > now && cluster.has_stale_trust(node);
    let is_done = !view.nodes().any(|node| is_late(node));
    is_done.then(|| write(Change::FinishCaRotation { trust: cluster.trust.clone() }))
}

/// Refuses a demotion that would leave the cluster without managers or without a quorum.
pub fn check_demotion(view: &Snapshot, node: &Node, members: &[RaftMember]) -> Result<(), Fault> {
    let managers = view.managers().filter(|n| n.spec.role == NodeRole::Manager).count();
    if managers <= 1 {
        return Err(refusal("attempting to demote the last manager of the swarm")
            .hint("promote another node first: shoal node promote NODE"));
    }
    let Some(manager) = &node.manager else { return Ok(()) };
    if !members.iter().any(|m| m.raft_id == manager.raft_id)
        || keeps_quorum_without(members, manager.raft_id)
    {
        return Ok(());
    }
    Err(refusal("can't remove member from the raft: this would result in a loss of quorum")
        .hint("bring the other managers back and let them catch up, or promote more nodes"))
}

/// Refuses a manager whose release can't read the cluster's log. `node_level` is zero for the first
/// release.
pub fn check_format_level(view: &Snapshot, node: &Node, node_level: u32) -> Result<(), Fault> {
    let reads = node_level.max(1);
    let written = view.format_level();
    if reads >= written {
        return Ok(());
    }

    let name = node.hostname();
    let message = format!(
        "node {name}: its version of Shoal is too old to manage this cluster: it reads format \
         {reads}, but the managers write {written}"
    );
    Err(refusal(message).hint("upgrade Shoal on that node"))
}

/// Refuses to remove a node that is a manager, or that is not down unless forced.
pub fn check_removal(node: &Node, force: bool) -> Result<(), Fault> {
    let name = node.hostname();
    if node.spec.role == NodeRole::Manager || node.manager.is_some() {
        let message = format!(
            "node {name} is a cluster manager and is a member of the raft cluster. It must be \
             demoted to worker before removal"
        );
        return Err(refusal(message).hint(format!("shoal node demote {name}")));
    }
    if !force && node.status.state == types::NodeState::Ready {
        return Err(refusal(format!("node {name} is not down and can't be removed"))
            .hint("run `shoal swarm leave` on it first, or use --force"));
    }
    Ok(())
}

fn refusal(message: impl Into<String>) -> Fault {
    Fault::new(ErrorCode::FailedPrecondition, message)
}

#[cfg(test)]
mod tests {
    use state::SnapshotBuilder;
    use testkit::{fixture, node_id};
    use types::ManagerStatus;

    use super::*;

    /// Nodes are `name[*]wanted[:raft id]`, a star for those whose certificate is a manager's.
    fn view(nodes: &[(&str, NodeRole, NodeRole, Option<u64>)]) -> Snapshot {
        let mut restore = SnapshotBuilder::new(1, base::Timestamp(1));
        let text: String = nodes.iter().map(|(name, ..)| format!("node {name} ready\n")).collect();
        for node in fixture(&text).view.nodes() {
            let mut node = (**node).clone();
            let (_, wanted, role, raft) =
                nodes.iter().find(|(name, ..)| node_id(name) == node.id).unwrap();
            node.spec.role = *wanted;
            node.role = *role;
            node.manager = raft.map(|raft_id| ManagerStatus { raft_id, address: "x:1".into() });
            restore.node(node);
        }
        restore.finish().unwrap()
    }

    fn member(raft_id: u64, voter: bool, reachable: bool) -> RaftMember {
        RaftMember { raft_id, voter, caught_up: true, lagging: false, reachable }
    }

    use NodeRole::{Manager, Worker};

    #[test]
    fn only_a_node_that_reads_the_log_may_manage() {
        let view = fixture("node a ready").view;
        let check = |level| check_format_level(&view, view.node(node_id("a")).unwrap(), level);
        assert_eq!(check(view.format_level()), Ok(()));
        assert!(check(view.format_level() - 1).unwrap_err().message.contains("too old"));
    }

    #[test]
    fn a_new_manager_is_a_learner_before_it_votes() {
        let view = view(&[("a", Manager, Manager, Some(1)), ("b", Manager, Manager, Some(2))]);
        let item = [member(1, true, true)];
        let step = decide_membership(&view, &item, 1);
        assert_eq!(
            step,
            Some(MembershipStep::AddLearner {
                raft_id: 2,
                node: node_id("b"),
                address: "x:1".into()
            })
        );
        let behind = RaftMember { caught_up: false, ..member(2, false, true) };
        assert_eq!(decide_membership(&view, &[item[0], behind], 1), None);
        let step = decide_membership(&view, &[item[0], member(2, false, true)], 1);
        assert_eq!(step, Some(MembershipStep::Promote { raft_id: 2 }));
        assert_eq!(decide_membership(&view, &[item[0], member(2, true, true)], 1), None);
    }

    #[test]
    fn a_manager_gets_no_vote_before_its_first_session() {
        let mut view = view(&[("a", Manager, Manager, Some(1)), ("b", Manager, Manager, Some(2))]);
        let change = Change::SetNodeStatus { id: node_id("b"), status: Default::default() };
        let sets = vec![ChangeSet::one(ChangeAuthor::Dispatch, change)];
        view.apply_proposal(2, &state::Proposal::new(view.time(), sets), &mut Vec::new());

        let members = [member(1, true, true), member(2, false, true)];
        assert_eq!(decide_membership(&view, &members, 1), None);
    }

    #[test]
    fn a_demoted_manager_leaves_raft_before_its_role_changes() {
        let nodes = |raft| {
            [
                ("a", Manager, Manager, Some(1)),
                ("b", Worker, Manager, raft),
                ("c", Manager, Manager, Some(3)),
            ]
        };
        let all = [member(1, true, true), member(2, true, true), member(3, true, true)];
        let step = decide_membership(&view(&nodes(Some(2))), &all, 1);
        assert_eq!(step, Some(MembershipStep::Remove { raft_id: 2 }));
        let step = decide_membership(&view(&nodes(Some(2))), &[all[0], all[2]], 1);
        assert!(matches!(step, Some(MembershipStep::Write(_))), "{step:?}");
    }

    #[test]
    fn a_leader_that_is_demoted_hands_over_first() {
        let view = view(&[("a", Worker, Manager, Some(1)), ("b", Manager, Manager, Some(2))]);
        let members = [member(1, true, true), member(2, true, true)];
        assert_eq!(
            decide_membership(&view, &members, 1),
            Some(MembershipStep::TransferLeadership { to: 2 })
        );
        assert_eq!(
            decide_membership(&view, &members, 2),
            Some(MembershipStep::Remove { raft_id: 1 })
        );
    }

    #[test]
    fn a_removal_must_leave_a_quorum() {
        let view = view(&[
            ("a", Manager, Manager, Some(1)),
            ("b", Manager, Manager, Some(2)),
            ("c", Worker, Manager, Some(3)),
        ]);
        let members = [member(1, true, true), member(2, true, false), member(3, true, true)];
        assert_eq!(decide_membership(&view, &members, 1), None);
        let fault = check_demotion(&view, view.node(node_id("c")).unwrap(), &members).unwrap_err();
        assert!(fault.message.contains("loss of quorum"));
    }

    #[test]
    fn a_member_that_cannot_be_spared_does_not_block_the_removal_of_another() {
        let view = view(&[("a", Manager, Manager, Some(1))]);
        let members = [member(1, true, true), member(2, true, true), member(3, true, false)];
        let step = decide_membership(&view, &members, 1);
        assert_eq!(step, Some(MembershipStep::Remove { raft_id: 3 }));
    }

    #[test]
    fn the_format_is_raised_once_every_manager_reads_it() {
        let nodes = [("a", Manager, Manager, Some(1)), ("b", Manager, Manager, Some(2))];
        let mut restore = SnapshotBuilder::new(1, base::Timestamp(1));
        let fixture = fixture("node a ready");
        let old = types::Cluster { format_level: 1, ..(**fixture.view.cluster().unwrap()).clone() };
        restore.cluster(old);
        view(&nodes).nodes().for_each(|node| restore.node((**node).clone()));
        let view = restore.finish().unwrap();
        let members = [member(1, true, true), member(2, true, false)];
        let raised = |levels: &[(&str, u32)]| {
            let levels = levels.iter().map(|(name, level)| (node_id(name), *level)).collect();
            decide_format_level(&view, &members, &levels)
        };
        let newest = limits::FORMAT_LEVEL;
        assert_eq!(raised(&[("a", newest)]), None, "b is away");
        assert_eq!(raised(&[("a", newest), ("b", 1)]), None, "b is older");
        let step = Some(write(Change::RaiseFormatLevel(newest)));
        assert_eq!(raised(&[("a", newest), ("b", newest + 1)]), step);

        let label = (types::labels::MAINTENANCE.to_owned(), "upgrade".to_owned());
        let spec = std::sync::Arc::new(types::SecretOrConfigSpec {
            name: types::labels::MAINTENANCE_CONFIG.into(),
            labels: [label].into(),
            content: types::SensitiveBytes(b"{}".to_vec()),
            template: String::new(),
            driver: None,
        });
        let id = types::SecretOrConfigId(node_id("run").0);
        let kind = types::SecretOrConfigKind::Config;
        let levels = BTreeMap::from([(node_id("a"), newest), (node_id("b"), newest)]);
        let mut view = view.clone();
        testkit::apply(&mut view, ChangeAuthor::Cluster, Change::RaiseFormatLevel(newest - 1));
        testkit::apply(
            &mut view,
            ChangeAuthor::Api,
            Change::CreateSecretOrConfig { id, kind, spec },
        );
        assert_eq!(decide_format_level(&view, &members, &levels), None, "an upgrade is unfinished");
    }

    #[test]
    fn a_new_ca_takes_over_once_every_node_trusts_it() {
        let now = base::Timestamp(1_000);
        let trust = || "both".to_owned();
        let view = |output: &[(&str, &str, u64)], has_next: bool| {
            let mut restore = SnapshotBuilder::new(1, now);
            let fixture = fixture("node a ready");
            let next = types::CaRotation {
                certificate: String::new(),
                key: String::new(),
                cross_signed: String::new(),
                worker_token: String::new(),
                manager_token: String::new(),
                trust_both: trust(),
                trust: "new".into(),
                phase: None,
                outgoing: Vec::new(),
            };
            let ca_rotation = has_next.then(|| Box::new(next));
            let known = (**fixture.view.cluster().unwrap()).clone();
            restore.cluster(types::Cluster { trust: trust(), ca_rotation, ..known });
            for (name, output, expires) in output {
                let mut node = (**fixture.view.nodes().next().unwrap()).clone();
                node.id = node_id(name);
                node.description.trust = (*output).to_owned();
                node.certificate_expires = base::Timestamp(*expires);
                restore.node(node);
            }
            restore.finish().unwrap()
        };
        let done = Some(write(Change::FinishCaRotation { trust: trust() }));
        for (output, has_next, step) in [
            (&[("a", "both", 2_000), ("b", "both", 2_000)][..], true, done.clone()),
            (&[("a", "both", 2_000), ("b", "old", 2_000)], true, None),
            (&[("a", "both", 2_000), ("b", "", 2_000)], true, None),
            // It has to rejoin, whichever CA signs.
            (&[("a", "both", 2_000), ("b", "old", 999)], true, done),
            (&[("a", "both", 2_000)], false, None),
        ] {
            assert_eq!(decide_ca_rotation(&view(output, has_next), now), step, "{output:?}");
        }
    }

    #[test]
    fn the_last_manager_cannot_be_demoted() {
        let view = view(&[("a", Manager, Manager, Some(1)), ("b", Worker, Worker, None)]);
        let fault =
            check_demotion(&view, view.node(node_id("a")).unwrap(), &[member(1, true, true)]);
        assert_eq!(
            fault.unwrap_err().message,
            "attempting to demote the last manager of the swarm"
        );
    }

    #[test]
    fn a_promoted_worker_first_gets_the_role_for_its_certificate() {
        let view = view(&[("a", Manager, Manager, Some(1)), ("b", Manager, Worker, None)]);
        let step = decide_membership(&view, &[member(1, true, true)], 1);
        assert!(matches!(step, Some(MembershipStep::Write(_))));
    }

    #[test]
    fn a_manager_with_clock_skew_or_a_failing_disk_does_not_campaign() {
        assert_prevents_campaign(ConditionCode::ClockOff);
        assert_prevents_campaign(ConditionCode::DiskFailing);
    }

    fn assert_prevents_campaign(obstacle: ConditionCode) {
        let view = view(&[("a", Manager, Manager, Some(1)), ("b", Manager, Manager, Some(2))]);
        let mut restore = SnapshotBuilder::new(1, base::Timestamp(1));
        for node in view.nodes() {
            let mut node = (**node).clone();
            let message = "a problem".to_owned();
            let code = match node.id == node_id("b") {
                true => obstacle,
                false => ConditionCode::DiskFull,
            };
            node.status.conditions = vec![types::NodeCondition::new(code, message)];
            restore.node(node);
        }
        let view = restore.finish().unwrap();
        let all = [member(1, true, true), member(2, true, true), member(3, true, true)];
        let step = |members: &[RaftMember]| remove(&view, &members[0], members, 1);
        assert_eq!(step(&all), Some(MembershipStep::TransferLeadership { to: 3 }), "not to b");
        assert_eq!(
            step(&all[..2]),
            Some(MembershipStep::TransferLeadership { to: 2 }),
            "there is only b"
        );
        let stand = [1, 2, 3].map(|raft_id| may_campaign(&view, raft_id));
        assert_eq!(stand, [true, false, true], "one that is not known yet is not hindered");
    }

    #[test]
    fn members_of_removed_nodes_are_removed() {
        let view = view(&[("a", Manager, Manager, Some(1))]);
        let members = [member(1, true, true), member(9, true, false)];
        assert_eq!(
            decide_membership(&view, &members, 1),
            Some(MembershipStep::Remove { raft_id: 9 })
        );
    }

    #[test]
    fn managers_and_live_nodes_are_not_removed() {
        let view = view(&[("a", Manager, Manager, Some(1)), ("b", Worker, Worker, None)]);
        assert!(check_removal(view.node(node_id("a")).unwrap(), true).is_err());
        assert!(check_removal(view.node(node_id("b")).unwrap(), false).is_err());
        assert!(check_removal(view.node(node_id("b")).unwrap(), true).is_ok());
    }

    #[test]
    fn membership_is_not_settled_while_any_role_or_vote_is_missing() {
        let base = fixture("node a ready").view;
        let settled = |nodes: &[_], members: &[RaftMember]| {
            let mut restore = SnapshotBuilder::new(1, base::Timestamp(1));
            let format_level = limits::FORMAT_LEVEL;
            restore.cluster(types::Cluster { format_level, ..(**base.cluster().unwrap()).clone() });
            view(nodes).nodes().for_each(|node| restore.node((**node).clone()));
            is_settled(&restore.finish().unwrap(), members)
        };
        let first = ("a", Manager, Manager, Some(1));
        let both = [member(1, true, true), member(2, true, false)];
        assert!(settled(&[first, ("b", Worker, Worker, None)], &both[..1]));
        assert!(settled(&[first, ("b", Manager, Manager, Some(2))], &both));
        assert!(!settled(&[first, ("b", Manager, Worker, None)], &both[..1]));
        assert!(!settled(&[first, ("b", Worker, Manager, Some(2))], &both));
        assert!(!settled(&[first], &both), "a member's node was removed");
        let learning = [both[0], member(2, false, true)];
        assert!(!settled(&[first, ("b", Manager, Manager, Some(2))], &learning));
    }
}
