//! The reasons why a task can't get a cluster volume, and how they are explained to users.

use types::NodeId;
use types::csi::{CsiAttachmentState, CsiMountState, CsiPhase, CsiSource, CsiVolume};

use crate::Snapshot;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CsiObstacle<'a> {
    Missing(CsiSource),
    Rehearsal,
    /// The volume is paused or drained, or is being created or deleted.
    Unavailable(&'a CsiVolume),
    ReadOnly(&'a CsiVolume),
    /// This node has not reported its mounts since a restore.
    Restored(&'a CsiVolume, NodeId),
    /// A task on this node has a claim that excludes another one.
    InUse(&'a CsiVolume, NodeId),
    /// The volume has to be detached from this node first.
    Attached(&'a CsiVolume, NodeId),
    AttachedReadOnly(&'a CsiVolume, NodeId),
    StaleMount(&'a CsiVolume, NodeId),
    NoDriver(&'a CsiVolume),
    DuplicateId {
        node: NodeId,
        owner: NodeId,
    },
    Topology(&'a CsiVolume),
    NodeFull(&'a CsiVolume),
}

impl CsiObstacle<'_> {
    #[must_use]
    pub fn describe(&self, view: &Snapshot) -> String {
        let host = |node: &NodeId| view.unambiguous_node_name(*node);
        match self {
            Self::Missing(CsiSource::Volume(name)) => {
                format!("cluster volume {name} does not exist")
            }
            Self::Missing(CsiSource::Group(name)) => format!("group {name} has no cluster volumes"),
            Self::Rehearsal => "a rehearsal does not attach cluster volumes".to_owned(),
            Self::Unavailable(volume) => {
                format!("volume {} is {}", volume.name(), view.csi_status(volume))
            }
            Self::ReadOnly(volume) => {
                format!("volume {} is read-only: add `readonly` to the mount", volume.name())
            }
            Self::Restored(volume, node) => format!(
                "volume {} may be mounted on {1}, which has not reconnected since the restore: if \
                 that host is gone, run `shoal node rm --force {1}`",
                volume.name(),
                host(node)
            ),
            Self::InUse(volume, node) | Self::Attached(volume, node) => {
                let advice = view.csi_advice(volume, *node).map(|it| format!(": {it}"));
                let status = view.csi_node_status(volume, *node);
                format!("volume {} is {status}{}", volume.name(), advice.unwrap_or_default())
            }
            Self::AttachedReadOnly(volume, node) => {
                format!("volume {} is attached read-only to {}", volume.name(), host(node))
            }
            Self::StaleMount(volume, node) => {
                format!(
                    "{} has an old mount of volume {} to remove first",
                    host(node),
                    volume.name()
                )
            }
            Self::NoDriver(volume) => format!("missing CSI plugin {}", volume.driver()),
            Self::DuplicateId { node, owner } => {
                format!("{} reports the same CSI node ID as {}", host(node), host(owner))
            }
            Self::Topology(volume) => format!("outside the topology of volume {}", volume.name()),
            Self::NodeFull(volume) => {
                format!("at the volume limit of CSI plugin {}", volume.driver())
            }
        }
    }
}

impl Snapshot {
    /// Describes a volume's state, so that the text can follow "the volume is".
    #[must_use]
    pub fn csi_status(&self, volume: &CsiVolume) -> String {
        let availability = volume.request.spec.availability;
        let phase = match volume.phase {
            CsiPhase::Creating => Some("being created"),
            CsiPhase::Rejected => Some("not created"),
            CsiPhase::Deleting => Some("being deleted"),
            CsiPhase::Ready if volume.is_drained() => Some("drained"),
            CsiPhase::Ready => (availability == types::Availability::Pause).then_some("paused"),
        };

        let mut parts = Vec::from_iter(phase.map(|phase| with_error(phase, volume.error.as_ref())));
        let nodes = volume.nodes();
        let shown = nodes.iter().take(NODES_SHOWN_MAX);
        parts.extend(shown.map(|node| self.csi_node_status(volume, *node)));
        if nodes.len() > NODES_SHOWN_MAX {
            parts.push(format!("and on {} more nodes", nodes.len() - NODES_SHOWN_MAX));
        }
        if parts.is_empty() { "not in use".to_owned() } else { parts.join(", ") }
    }

    /// Like [`Self::csi_status`], for one node that has a claim or an attachment.
    #[must_use]
    pub fn csi_node_status(&self, volume: &CsiVolume, node: NodeId) -> String {
        let host = self.node_name(node);
        let state = volume.attachments.get(&node).map(|attachment| attachment.state);
        let is_down = self.node(node).is_some_and(|node| node.is_lost());
        let status = match state {
            None | Some(CsiAttachmentState::Attaching) => format!("being attached to {host}"),
            Some(CsiAttachmentState::Detaching) => format!("being detached from {host}"),
            Some(_) if is_down => format!("attached to {host}, which is down"),
            Some(CsiAttachmentState::Attached) => format!("in use on {host}"),
            Some(CsiAttachmentState::Unmounting) => format!("being unmounted on {host}"),
        };
        with_error(&status, self.csi_node_error(volume, node))
    }

    /// The error of the last failed call for this node, whether the leader or the node made it.
    #[must_use]
    pub fn csi_node_error<'a>(&'a self, volume: &'a CsiVolume, node: NodeId) -> Option<&'a String> {
        let attachment = volume.attachments.get(&node)?;
        let report = self.node(node).and_then(|node| node.description.csi.mount(volume.id));
        let report = report.filter(|report| report.state != CsiMountState::Released);
        attachment.error.as_ref().or(report.and_then(|report| report.error.as_ref()))
    }

    /// Says what has to happen before a volume can leave a node that is down.
    #[must_use]
    pub fn csi_advice(&self, volume: &CsiVolume, node: NodeId) -> Option<String> {
        use CsiAttachmentState::{Attached, Unmounting};

        let state = volume.attachments.get(&node)?.state;
        self.node(node).filter(|node| node.is_lost() && matches!(state, Attached | Unmounting))?;
        Some(match volume.failover_delay(node) {
            Some(_) => "it is detached once its task's isolation timeout has passed".to_owned(),
            None => {
                let host = self.unambiguous_node_name(node);
                format!("power that host off, and then run `shoal node rm --force {host}`")
            }
        })
    }
}

fn with_error(status: &str, error: Option<&String>) -> String {
    error.map_or_else(|| status.to_owned(), |error| format!("{status} ({error})"))
}

const NODES_SHOWN_MAX: usize = 3;
