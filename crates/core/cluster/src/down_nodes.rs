//! Removes workers that stay down, if the cluster's policy asks for that.
//!
//! A node stays if it may hold the only copy of a volume or an image, or if that is not known.

use std::collections::BTreeSet;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Snapshot};
use types::{MountKind, Node, NodeRole, Volume, VolumePhase};

use crate::MembershipStep;

/// A node that builds can have thousands of images.
const IMAGES_NAMED_MAX: usize = 10;

/// Removes one node that has been down for longer than the policy allows.
#[must_use]
pub fn decide_node_removal(view: &Snapshot, now: Timestamp) -> Option<MembershipStep> {
    let node = view.nodes().find(|node| {
        removal_time(view, node).is_some_and(|at| at <= now)
            && why_node_is_kept(view, node).is_none()
    })?;
    Some(MembershipStep::Write(ChangeSet::one(ChangeAuthor::Api, Change::RemoveNode(node.id))))
}

/// When the policy removes the node. `None` if there is no policy or the node is not down.
#[must_use]
pub fn removal_time(view: &Snapshot, node: &Node) -> Option<Timestamp> {
    let after = view.cluster()?.spec.remove_down_nodes_after()?;
    (node.is_lost() && node.status.since > Timestamp::ZERO).then(|| node.status.since + after)
}

/// Explains why the policy doesn't remove a node.
#[must_use]
pub fn why_node_is_kept(view: &Snapshot, node: &Node) -> Option<String> {
    if node.spec.role == NodeRole::Manager || node.manager.is_some() {
        return Some("it is a manager".to_owned());
    }
    if node.is_awaited() && view.usage(node.id).tasks > 0 {
        return Some("the leader is waiting for it to return".to_owned());
    }
    if let Some(volume) = view.csi_volume_on(node.id) {
        return Some(format!("it may be using cluster volume {}", volume.name()));
    }
    sole_copies(view, node).or_else(|| {
        node.description.volumes.is_none().then(|| "it has not reported its volumes".to_owned())
    })
}

/// Says which volumes and images would be lost with the node, if any.
#[must_use]
pub fn sole_copies(view: &Snapshot, node: &Node) -> Option<String> {
    let mut names = sole_volumes(view, node);
    let bindings = view.slot_records().flat_map(|record| &record.bindings);
    let fixed = bindings.filter(|it| it.data.fixed_node() == Some(node.id));
    names.extend(BTreeSet::from_iter(fixed.map(|binding| binding.data.to_string())));
    names.extend(sole_images(view, node));
    (!names.is_empty()).then(|| format!("it has the only copy of {}", names.join(", ")))
}

/// Lists the built and loaded images that this node has, and that no other node can supply.
#[must_use]
pub fn sole_images(view: &Snapshot, node: &Node) -> Option<String> {
    let others = || view.nodes().filter(|other| other.id != node.id && !other.is_lost());
    let sole = view.images().filter(|image| {
        // The node may have built the image after its last report.
        let has_it = image.node == node.id || node.reports_all_variants(image);
        has_it && !others().any(|other| other.reports_all_variants(image))
    });

    let names: BTreeSet<&str> = sole.map(|image| image.name.as_str()).collect();
    let shown = Vec::from_iter(names.iter().copied().take(IMAGES_NAMED_MAX)).join(", ");
    match names.len() {
        0 => None,
        1 => Some(format!("image {shown}")),
        2..=IMAGES_NAMED_MAX => Some(format!("images {shown}")),
        count => Some(format!("{count} images, including {shown}")),
    }
}

/// The named volumes whose newest data may exist only on this node.
#[must_use]
pub fn sole_volumes(view: &Snapshot, node: &Node) -> Vec<String> {
    let mut names: BTreeSet<&str> =
        node.description.volumes.iter().flatten().map(String::as_str).collect();
    // The node may have created a task's volume after its last report.
    let unfinished = view.tasks_on_node(node.id).filter(|task| !task.status.state.is_terminal());
    for revision in unfinished.filter_map(|task| view.revision(task.service, task.revision)) {
        let mounts = revision.spec.container.mounts.iter();
        let local = mounts.filter(|mount| mount.kind == MountKind::Volume && !mount.is_external());
        let sources = local.map(|mount| mount.source.as_str());
        names.extend(sources.filter(|name| !name.is_empty() && !name.contains("{{")));
    }
    let holds = |volume: &Volume| [volume.primary, volume.standby].contains(&Some(node.id));
    names.extend(view.volumes().filter(|volume| holds(volume)).map(|volume| volume.name.as_str()));
    names.retain(|name| {
        let is_safe = |volume: &Volume| is_elsewhere(view, volume, node);
        let records = || view.volumes_named(name);
        !records().any(|it| is_safe(it)) || records().any(|it| holds(it) && !is_safe(it))
    });
    names.into_iter().map(str::to_owned).collect()
}

/// `true` if the node's data for this volume also exists on a node that is up.
fn is_elsewhere(view: &Snapshot, volume: &Volume, node: &Node) -> bool {
    let primary = volume.primary.filter(|id| *id != node.id).and_then(|id| view.node(id));
    let has_handed_over = volume.handover.is_some_and(|handover| {
        handover.from == node.id && handover.kind != types::HandoverKind::Empty
    });
    primary.is_some_and(|primary| !primary.is_lost())
        && volume.phase == VolumePhase::Open
        && (volume.standby == Some(node.id) || has_handed_over)
}

#[cfg(test)]
mod tests {
    use base::Millis;
    use testkit::{apply, fixture, node_id};
    use types::{HandoverKind, VolumeHandover, VolumeId, labels};

    use super::*;

    /// Node `b` has been down for an hour, and has reported these volumes.
    fn cluster(policy: &str, volumes: Option<&[&str]>) -> (Snapshot, Timestamp) {
        let testkit::Fixture { mut view, now } =
            fixture("now 12:00:00\nnode a ready\nnode b down since=3600s");
        let known = view.cluster().unwrap().clone();
        let mut spec = Box::new(known.spec.clone());
        spec.labels.insert(labels::REMOVE_DOWN_NODES.into(), policy.into());
        let expect = known.meta.spec_version;
        apply(&mut view, ChangeAuthor::Api, Change::UpdateCluster { expect, spec });
        let mut description = Box::new(view.node(node_id("b")).unwrap().description.clone());
        description.volumes =
            volumes.map(|names| names.iter().map(|name| (*name).into()).collect());
        let id = node_id("b");
        apply(&mut view, ChangeAuthor::Dispatch, Change::DescribeNode { id, description });
        (view, now)
    }

    #[test]
    fn a_worker_is_removed_once_it_has_been_down_long_enough() {
        let (view, now) = cluster("2h", Some(&[]));
        assert_eq!(decide_node_removal(&view, now), None);
        let removal = ChangeSet::one(ChangeAuthor::Api, Change::RemoveNode(node_id("b")));
        let later = now + Millis::from_secs(3_600);
        assert_eq!(decide_node_removal(&view, later), Some(MembershipStep::Write(removal)));
    }

    #[test]
    fn a_node_with_its_own_or_unknown_volumes_stays() {
        for volumes in [Some(&["data"][..]), None] {
            let (view, now) = cluster("1m", volumes);
            assert_eq!(decide_node_removal(&view, now), None);
        }
    }

    #[test]
    fn only_shares_and_memory_are_external() {
        for (kind, is_external) in
            [("nfs", true), ("tmpfs", true), ("none", false), ("ext4", false)]
        {
            let options = [("type".to_owned(), kind.to_owned())].into();
            assert_eq!(types::is_external_volume(&options), is_external, "{kind}");
        }
    }

    #[test]
    fn a_volume_only_holds_its_node_while_no_other_node_has_the_data() {
        let a = node_id("a");
        let b = node_id("b");
        for (primary, standby, handover, is_removed) in [
            (b, Some(a), None, false),
            (a, Some(b), None, true),
            (a, None, Some(HandoverKind::Failover), true),
            (a, None, Some(HandoverKind::Empty), false),
            (a, None, None, false),
        ] {
            let (mut view, now) = cluster("1m", Some(&["data"]));
            let volume = Volume {
                primary: Some(primary),
                standby,
                handover: handover.map(|kind| VolumeHandover::new(b, now, kind)),
                ..Volume::new(VolumeId::MAX, "data".into(), now)
            };
            apply(&mut view, ChangeAuthor::Dispatch, Change::SetVolume(Box::new(volume)));
            assert_eq!(decide_node_removal(&view, now).is_some(), is_removed, "{handover:?}");
        }
    }
}
