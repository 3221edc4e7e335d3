//! Port to the data of volumes on one node: rounds, copies, kept folders and backups.
//!
//! Owns: the channels between a node's agent and the keeper of its volumes.
//! Does not know: files, or how the managers decide.
//! Invariant: orders and reports are whole states, so that either side may begin anew.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use base::Millis;
use futures::future::BoxFuture;
pub use lifecycle::directory::Directory;
pub use lifecycle::word::Word;
use tokio::sync::{mpsc, oneshot, watch};
use types::{NodeId, NodeVolumes, Secret, Volume, VolumeId};

use crate::peers::PeerStream;

/// The record of a volume that concerns this node, with what is needed to act on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeOrder {
    pub volume: Volume,
    /// Address of the holder's port, if the holder is a manager.
    pub holder_address: Option<String>,
    /// Never on a node's disk: after a restart `None` until a manager is heard.
    pub backup_keys: Option<BackupKeys>,
    /// The volumes that share a task with this one, itself included, in ascending order. Empty if
    /// there are no others, or if the leader is from an earlier release.
    pub group: Vec<VolumeId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupKeys {
    /// The cluster's password of repositories.
    pub password: Secret,
    /// Content of the secret that `shoal.backup-secret` names; `None`: there is no such secret.
    pub target_secret: Option<Secret>,
    /// Sent during a verification, if this node may run `shoal.backup-verify-command`.
    pub verify: Option<types::VerifyContainer>,
}

/// An answer of a holder, which prolongs the lease of the home's tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HolderAnswer {
    pub holder: NodeId,
    pub generation: u64,
    /// The time at which the question was sent, by `Clock::monotonic`.
    pub asked: Millis,
    /// The moment of the last sync that this standby confirmed, by the same clock.
    pub synced: Option<Millis>,
}

/// The deadlines of a container with replicated volumes, by `Clock::monotonic`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeLease {
    /// After this, another node may start the task.
    pub kill_at: Millis,
    /// After this, a failover would lose more than `shoal.max-loss`. A later lease resumes it.
    pub pause_at: Option<Millis>,
}

/// Opens a stream to the keeper of another node; fails within half a minute.
pub type OpenPeer = Arc<dyn Fn(NodeId) -> BoxFuture<'static, io::Result<PeerStream>> + Send + Sync>;

/// The keeper's ends. They close when the membership ends or the daemon stops.
pub struct VolumeLinks {
    pub node: NodeId,
    pub orders: watch::Receiver<Vec<VolumeOrder>>,
    /// `None` until the disk has been read. Ages count from the sending: renew it every second.
    pub report: watch::Sender<Option<NodeVolumes>>,
    pub answers: watch::Sender<BTreeMap<VolumeId, HolderAnswer>>,
    pub open: OpenPeer,
    /// Streams that other nodes have opened.
    pub incoming: mpsc::Receiver<(NodeId, PeerStream)>,
    /// Asks for a last sync before the daemon stops. The sender inside is dropped when it is done.
    pub stop: mpsc::Receiver<oneshot::Sender<()>>,
}
