//! Decides the next step of a cluster volume (CSI): a change to its record, or a driver call.
//!
//! Attachments are derived from the tasks on each pass, so none outlives its last task. A call
//! follows from the stored record alone, and is repeated until it has a result. A volume is only
//! detached without its node's confirmation once the node's tasks have certainly stopped.

use std::collections::BTreeMap;

use base::Millis;
use state::{Change, Snapshot};
use types::csi::{
    CsiAttachment, CsiAttachmentState, CsiDisk, CsiMountState, CsiPhase, CsiSharing, CsiVolume,
};
use types::{Labels, NodeId};

/// A call to a driver's controller service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CsiCall {
    Create,
    Delete,
    Attach(NodeId),
    Detach(NodeId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CsiOutcome {
    Created(CsiDisk),
    /// The driver has returned this context for the node.
    Attached(Labels),
    /// The volume was detached or deleted.
    Done,
    /// The call has ended with this error.
    Rejected(String),
    /// The driver may still be working on the call.
    InDoubt(String),
}

/// How long this leader has seen each node as down or removed.
pub type DownTimes = BTreeMap<NodeId, Millis>;

/// Returns the volume's new record, if it has to change.
#[must_use]
pub fn decide_record(view: &Snapshot, volume: &CsiVolume, down: &DownTimes) -> Option<CsiVolume> {
    if is_frozen(view, volume) {
        return None;
    }

    let mut next = volume.clone();
    adopt_unknown_mounts(view, volume, &mut next);
    for node in next.nodes() {
        // The lease outlives its claims, in case the node fails before it has unmounted.
        let lease = next.lease_on(node);
        next.attachments.entry(node).and_modify(|attachment| attachment.lease = lease);
        next.claims.retain(|claim| claim.node != node || view.is_csi_claim_live(claim));

        if view.node(node).is_none_or(|node| node.is_lost()) {
            decide_absent_node(view, &mut next, node, down.get(&node).copied());
        } else if next.attachments.contains_key(&node) {
            decide_release(view, &mut next, node);
        } else if let Some(attachment) = new_attachment(view, &next, node) {
            next.attachments.insert(node, attachment);
        }
    }
    (next != *volume).then_some(next)
}

/// Returns the calls that the stored record asks for.
#[must_use]
pub fn pending_calls(view: &Snapshot, volume: &CsiVolume) -> Vec<CsiCall> {
    if is_frozen(view, volume) || view.csi_unknown_mounts(volume).next().is_some() {
        return Vec::new();
    }

    let of_node = |(node, attachment): (&NodeId, &CsiAttachment)| match attachment.state {
        CsiAttachmentState::Attaching => Some(CsiCall::Attach(*node)),
        CsiAttachmentState::Detaching => Some(CsiCall::Detach(*node)),
        CsiAttachmentState::Attached | CsiAttachmentState::Unmounting => None,
    };
    match volume.phase {
        CsiPhase::Creating => vec![CsiCall::Create],
        CsiPhase::Deleting if volume.attachments.is_empty() => vec![CsiCall::Delete],
        _ => volume.attachments.iter().filter_map(of_node).collect(),
    }
}

/// Returns the change that records a call's outcome, or `None` if that changes nothing.
#[must_use]
pub fn record_outcome(volume: &CsiVolume, call: CsiCall, outcome: CsiOutcome) -> Option<Change> {
    let mut next = volume.clone();
    match (call, outcome) {
        (CsiCall::Attach(node), outcome) => record_attach(&mut next, node, outcome)?,
        (CsiCall::Detach(node), CsiOutcome::Rejected(error) | CsiOutcome::InDoubt(error)) => {
            next.attachments.get_mut(&node)?.error = Some(error);
        }
        (CsiCall::Detach(node), _) => {
            next.attachments.remove(&node);
            next.claims.retain(|claim| claim.node != node);
        }
        (CsiCall::Create, CsiOutcome::Created(disk)) => {
            next.phase = CsiPhase::Ready;
            next.disk = Some(disk);
            next.error = None;
        }
        (CsiCall::Create, CsiOutcome::Rejected(error)) => {
            next.phase = CsiPhase::Rejected;
            next.error = Some(error);
        }
        (_, CsiOutcome::Rejected(error) | CsiOutcome::InDoubt(error)) => next.error = Some(error),
        (CsiCall::Delete, _) => return Some(Change::remove_csi_volume(volume.id)),
        (CsiCall::Create, _) => {}
    }
    (next != *volume).then(|| Change::set_csi_volume(next))
}

fn record_attach(volume: &mut CsiVolume, node: NodeId, outcome: CsiOutcome) -> Option<()> {
    let is_claimed = volume.claims_on(node).next().is_some();
    let attachment = volume.attachments.get_mut(&node)?;
    match outcome {
        _ if attachment.state != CsiAttachmentState::Attaching => {}
        CsiOutcome::Attached(context) => {
            attachment.context = context;
            attachment.error = None;
            attachment.state = CsiAttachmentState::Attached;
        }
        // A call that has failed may still have attached the volume.
        CsiOutcome::Rejected(_) if !is_claimed => {
            attachment.error = None;
            attachment.state = CsiAttachmentState::Detaching;
        }
        CsiOutcome::Rejected(error) | CsiOutcome::InDoubt(error) => attachment.error = Some(error),
        CsiOutcome::Created(_) | CsiOutcome::Done => {}
    }

    // The node has never been told about this attachment, so there is nothing to unmount.
    if attachment.state == CsiAttachmentState::Attached && !is_claimed {
        attachment.state = CsiAttachmentState::Detaching;
    }
    Some(())
}

/// After a restore, the record can't be trusted until the nodes have reported. A rehearsal must
/// never touch the real cluster's disks.
fn is_frozen(view: &Snapshot, volume: &CsiVolume) -> bool {
    view.is_rehearsal() || view.csi_awaited_node(volume).is_some()
}

/// Records the mounts that nodes made after the restored backup, in order to remove them. They are
/// not kept, because a worker's report must not be enough to get a volume.
fn adopt_unknown_mounts(view: &Snapshot, volume: &CsiVolume, next: &mut CsiVolume) {
    for (node, mount) in view.csi_unknown_mounts(volume) {
        let Some(driver) = node.description.csi.driver(volume.driver()) else { continue };
        let is_own_id = !view.csi_duplicates(volume.driver()).contains_key(&node.id);
        let attachment = CsiAttachment {
            serial: mount.serial,
            // With another node's ID, a worker could have that node's volume detached.
            driver_node: if is_own_id { driver.node_id.clone() } else { String::new() },
            state: CsiAttachmentState::Unmounting,
            is_read_only: false,
            context: Labels::new(),
            lease: None,
            error: None,
        };
        next.attachments.insert(node.id, attachment);
        next.claims.retain(|claim| claim.node != node.id);
    }
}

/// Takes the volume from a node that is down or removed, once that is safe.
fn decide_absent_node(view: &Snapshot, volume: &mut CsiVolume, node: NodeId, down: Option<Millis>) {
    let delay = match view.node(node) {
        Some(_) => volume.failover_delay(node),
        // By removing the node, a user has declared that its host is off.
        None => Some(volume.lease_on(node).unwrap_or_default()),
    };
    let has_stopped = delay.is_some_and(|delay| down.unwrap_or_default() >= delay);

    match volume.attachments.get_mut(&node) {
        Some(attachment) if attachment.state != CsiAttachmentState::Attaching => {
            if has_stopped {
                attachment.state = CsiAttachmentState::Detaching;
            }
        }
        // An attach to a host that is gone may never end, and the specification allows this.
        Some(attachment) if view.node(node).is_none() => {
            attachment.state = CsiAttachmentState::Detaching;
        }
        // No task can have started without an attachment.
        _ => volume.claims.retain(|claim| claim.node != node),
    }
}

fn decide_release(view: &Snapshot, volume: &mut CsiVolume, node: NodeId) {
    let is_claimed = volume.claims_on(node).next().is_some();
    let report = view.node(node).and_then(|node| node.description.csi.mount(volume.id));
    let Some(attachment) = volume.attachments.get_mut(&node) else { return };

    let confirmation = Some((attachment.serial, CsiMountState::Released));
    match attachment.state {
        CsiAttachmentState::Attached if !is_claimed => {
            attachment.state = CsiAttachmentState::Unmounting;
        }
        CsiAttachmentState::Unmounting
            if report.map(|it| (it.serial, it.state)) == confirmation =>
        {
            attachment.state = CsiAttachmentState::Detaching;
        }
        _ => {}
    }
}

fn new_attachment(view: &Snapshot, volume: &CsiVolume, node: NodeId) -> Option<CsiAttachment> {
    volume.claims_on(node).next()?;
    let driver = view.node(node)?.description.csi.driver(volume.driver())?;
    if view.csi_duplicates(volume.driver()).contains_key(&node) {
        return None;
    }

    // The scheduler has checked the other attachments, but a restore may have revealed more.
    let mode = &volume.request.spec.access_mode;
    let is_writer = volume.claims_on(node).any(|claim| claim.is_writer);
    let conflicts = |other: &CsiAttachment| {
        mode.is_single_node()
            || mode.sharing.excludes(is_writer, !other.is_read_only)
            || other.driver_node == driver.node_id
    };
    if volume.attachments.values().any(conflicts) {
        return None;
    }

    let is_read_only = match mode.sharing {
        CsiSharing::ReadOnly => true,
        CsiSharing::OneWriter => !is_writer && !mode.is_single_node(),
        CsiSharing::None | CsiSharing::All => false,
    };
    Some(CsiAttachment {
        serial: view.index(),
        driver_node: driver.node_id.clone(),
        state: CsiAttachmentState::Attaching,
        is_read_only,
        context: Labels::new(),
        lease: volume.lease_on(node),
        error: None,
    })
}
