//! Chooses the cluster volumes that a task would get on a node.
//!
//! The scheduler asks this for each node that it considers, and `apply` asks again for the node
//! that it has chosen.

use std::collections::BTreeMap;

use base::Millis;
use types::csi::{
    CsiAttachmentState, CsiClaim, CsiDriverInfo, CsiMountState, CsiPhase, CsiSharing, CsiSource,
    CsiVolume, VOLUMES_PER_NODE_MAX,
};
use types::{Availability, Node, NodeId, Task, TaskId, VolumeId};

use super::CsiObstacle;
use crate::Snapshot;

/// The volumes that could serve the mounts of one task.
pub struct CsiPlacement<'a> {
    view: &'a Snapshot,
    task: TaskId,
    lease: Option<Millis>,
    mounts: Vec<WantedMount<'a>>,
    /// The result of [`Snapshot::csi_duplicates`] for each driver.
    duplicates: BTreeMap<&'a str, BTreeMap<NodeId, NodeId>>,
}

struct WantedMount<'a> {
    index: u32,
    is_writer: bool,
    /// The volumes that suit the mount on some node, or the reason why there are none.
    candidates: Result<Vec<&'a CsiVolume>, CsiObstacle<'a>>,
}

impl<'a> CsiPlacement<'a> {
    #[must_use]
    pub fn new(view: &'a Snapshot, task: &Task) -> Self {
        let container = view.revision(task.service, task.revision).map(|it| &it.spec.container);
        let service = view.service(task.service).map_or("", |service| &service.spec.name);

        let mut mounts = Vec::new();
        let mut duplicates = BTreeMap::new();
        for (index, mount) in container.into_iter().flat_map(|it| it.csi_mounts()) {
            let source = CsiSource::of(mount, service, task.slot);
            let source = source.unwrap_or_else(|| CsiSource::Volume(mount.source.clone()));
            let is_writer = !mount.read_only;
            let candidates = candidates(view, source, is_writer);
            for driver in candidates.iter().flatten().map(|volume| volume.driver()) {
                duplicates.entry(driver).or_insert_with(|| view.csi_duplicates(driver));
            }
            mounts.push(WantedMount { index, is_writer, candidates });
        }

        let lease = container.and_then(|container| container.isolation_wait());
        Self { view, task: task.id, lease, mounts, duplicates }
    }

    /// Returns a claim for each of the task's mounts, with the volume that it is on.
    pub fn choose(&self, node: &Node) -> Result<Vec<(VolumeId, CsiClaim)>, CsiObstacle<'a>> {
        let mut chosen: Vec<(&CsiVolume, CsiClaim)> = Vec::new();
        for mount in &self.mounts {
            let mut candidates = mount.candidates.clone()?;

            // The mounts of a group get different volumes, and attached ones are the fastest.
            let is_taken = |volume: &CsiVolume| chosen.iter().any(|(it, _)| it.id == volume.id);
            candidates.sort_by_key(|it| (is_taken(it), !it.attachments.contains_key(&node.id)));

            let mut results = candidates.into_iter().map(|volume| {
                let driver = self.check_driver(volume, node)?;
                self.check_attachments(volume, node, mount.is_writer)?;
                self.check_limit(volume, (node.id, driver), &chosen).map(|()| volume)
            });
            let Some(first) = results.next() else { continue };
            let volume = first.or_else(|obstacle| results.find_map(Result::ok).ok_or(obstacle))?;

            let WantedMount { index: mount, is_writer, .. } = *mount;
            let lease = self.lease;
            chosen.push((
                volume,
                CsiClaim { task: self.task, node: node.id, mount, is_writer, lease },
            ));
        }
        Ok(chosen.into_iter().map(|(volume, claim)| (volume.id, claim)).collect())
    }

    fn check_driver<'n>(
        &self,
        volume: &'a CsiVolume,
        node: &'n Node,
    ) -> Result<&'n CsiDriverInfo, CsiObstacle<'a>> {
        let driver = node.description.csi.driver(volume.driver()).filter(|it| !it.is_stopped);
        let driver = driver.ok_or(CsiObstacle::NoDriver(volume))?;
        if let Some(owner) = self.duplicates.get(volume.driver()).and_then(|it| it.get(&node.id)) {
            return Err(CsiObstacle::DuplicateId { node: node.id, owner: *owner });
        }

        let locations = volume.disk.as_ref().map_or(&[][..], |disk| &disk.topology);
        match locations.is_empty() || locations.iter().any(|it| it.contains(&driver.topology)) {
            true => Ok(driver),
            false => Err(CsiObstacle::Topology(volume)),
        }
    }

    fn check_attachments(
        &self,
        volume: &'a CsiVolume,
        node: &Node,
        is_writer: bool,
    ) -> Result<(), CsiObstacle<'a>> {
        let mode = &volume.request.spec.access_mode;
        let claims = volume.claims.iter().filter(|claim| self.view.is_csi_claim_live(claim));
        let claims = claims.map(|claim| (claim.node, claim.is_writer));
        let attachments = volume.attachments.iter().map(|(id, it)| (*id, !it.is_read_only));
        let conflicts = |(other, writes): &(NodeId, bool)| {
            *other != node.id
                && (mode.is_single_node() || mode.sharing.excludes(is_writer, *writes))
        };
        if let Some((other, _)) = claims.chain(attachments).find(conflicts) {
            return Err(CsiObstacle::Attached(volume, other));
        }

        // A node that was cut off still has a mount, whose cached data is out of date.
        let report = node.description.csi.mount(volume.id);
        let Some(attachment) = volume.attachments.get(&node.id) else {
            let is_mounted = report.is_some_and(|it| it.state == CsiMountState::Mounted);
            return if is_mounted { Err(CsiObstacle::StaleMount(volume, node.id)) } else { Ok(()) };
        };

        // An attachment that has failed is given up, so that another node can be tried.
        let is_usable = attachment.state <= CsiAttachmentState::Attached
            && attachment.serial >= self.view.restore_index()
            && attachment.error.is_none()
            && report.is_none_or(|report| report.error.is_none());
        if !is_usable {
            return Err(CsiObstacle::Attached(volume, node.id));
        }
        match is_writer && attachment.is_read_only {
            true => Err(CsiObstacle::AttachedReadOnly(volume, node.id)),
            false => Ok(()),
        }
    }

    fn check_limit(
        &self,
        volume: &'a CsiVolume,
        (node, driver): (NodeId, &CsiDriverInfo),
        chosen: &[(&CsiVolume, CsiClaim)],
    ) -> Result<(), CsiObstacle<'a>> {
        let is_on_node = |other: &CsiVolume| {
            other.attachments.contains_key(&node)
                || other.claims_on(node).any(|claim| self.view.is_csi_claim_live(claim))
                || chosen.iter().any(|(it, _)| it.id == other.id)
        };
        if is_on_node(volume) {
            return Ok(());
        }

        let used: Vec<_> = self.view.csi_volumes().filter(|other| is_on_node(other)).collect();
        let of_driver = used.iter().filter(|other| other.driver() == volume.driver()).count();
        let is_full = used.len() >= VOLUMES_PER_NODE_MAX
            || driver.volumes_max != 0 && of_driver as u64 >= driver.volumes_max;
        if is_full { Err(CsiObstacle::NodeFull(volume)) } else { Ok(()) }
    }
}

/// Returns at least one volume.
fn candidates(
    view: &Snapshot,
    source: CsiSource,
    is_writer: bool,
) -> Result<Vec<&CsiVolume>, CsiObstacle<'_>> {
    let mut usable = Vec::new();
    let mut first_obstacle = None;
    for volume in view.csi_volumes().filter(|volume| source.matches(volume)) {
        match check_volume(view, volume, is_writer) {
            Ok(()) => usable.push(volume),
            Err(obstacle) => first_obstacle = first_obstacle.or(Some(obstacle)),
        }
    }

    match usable.is_empty() {
        true => Err(first_obstacle.unwrap_or(CsiObstacle::Missing(source))),
        false => Ok(usable),
    }
}

/// Runs the checks that don't depend on the node.
fn check_volume<'a>(
    view: &Snapshot,
    volume: &'a CsiVolume,
    is_writer: bool,
) -> Result<(), CsiObstacle<'a>> {
    let spec = &volume.request.spec;
    let sharing = spec.access_mode.sharing;
    if view.is_rehearsal() {
        return Err(CsiObstacle::Rehearsal);
    }
    if volume.phase != CsiPhase::Ready || spec.availability != Availability::Active {
        return Err(CsiObstacle::Unavailable(volume));
    }
    if is_writer && sharing == CsiSharing::ReadOnly {
        return Err(CsiObstacle::ReadOnly(volume));
    }

    if let Some(node) = view.csi_awaited_node(volume) {
        return Err(CsiObstacle::Restored(volume, node));
    }
    if let Some((node, _)) = view.csi_unknown_mounts(volume).next() {
        return Err(CsiObstacle::StaleMount(volume, node.id));
    }

    let mut live = volume.claims.iter().filter(|claim| view.is_csi_claim_live(claim));
    match live.find(|claim| sharing.excludes(is_writer, claim.is_writer)) {
        Some(claim) => Err(CsiObstacle::InUse(volume, claim.node)),
        None => Ok(()),
    }
}
