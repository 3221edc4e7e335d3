//! The channels between a node's agent and its volume workers.
//!
//! Orders and reports always carry the full state, so either side can restart at any time.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use base::Millis;
use futures::future::BoxFuture;
pub use lifecycle::lease::LeasePromise;
pub use lifecycle::volume_data;
pub use lifecycle::volume_dir::VolumeDirState;
use tokio::sync::{mpsc, oneshot, watch};
use types::lineage::Lineage;
use types::{NodeId, NodeVolumes, RedactedString, Volume, VolumeId};

use crate::peers::PeerStream;

/// The record of a volume that concerns this node, with what is needed to act on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeOrder {
    pub volume: Volume,
    /// The standby's address, if it is a manager.
    pub standby_address: Option<String>,
    /// For the primary: the standby's IP address, for reconnecting without a manager.
    pub standby_host: Option<String>,
    /// For a former standby: the lineage that the primary last reported. It is `None` if a user has
    /// removed the primary's data.
    pub lineage: Option<Lineage>,
    /// Never stored on a node's disk, so this is `None` after a restart until a manager sends it.
    pub backup_keys: Option<BackupKeys>,
    /// The volumes that share a task with this one, itself included, in ascending order. Empty if
    /// there are no others, or if the leader is from an earlier release.
    pub group: Vec<VolumeId>,
    /// During a restore from another volume's backups: that volume's record and keys. It is never
    /// stored either.
    pub source: Option<Box<VolumeOrder>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupKeys {
    /// The cluster's password of repositories.
    pub password: RedactedString,
    /// A repository keeps the password that it was created with, so it may need one of these.
    pub former_passwords: Vec<RedactedString>,
    /// A user has supplied the password, so the target should have a lost cluster's backups.
    pub is_imported: bool,
    /// Content of the secret that `shoal.backup-secret` names; `None`: there is no such secret.
    pub target_secret: Option<RedactedString>,
    /// Sent during a verification, if this node may run `shoal.backup-verify-command`.
    pub verify: Option<types::VerifyContainer>,
    /// The cluster's ID. Empty if the leader runs 0.5.
    pub cluster: String,
    /// Tells this cluster's backups from those of its copies: see [`types::RestoreInfo::lineage`].
    pub lineage: Vec<u64>,
}

/// A reply from the standby, which extends the lease of the primary's tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StandbyAck {
    pub standby: NodeId,
    pub generation: u64,
    /// When the request was sent, by `Clock::monotonic`.
    pub sent_at: Millis,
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

/// Opens a stream to another node's volume workers. Fails within 30 seconds.
pub type OpenPeer = Arc<dyn Fn(NodeId) -> BoxFuture<'static, io::Result<PeerStream>> + Send + Sync>;

/// The volume workers' ends of the channels. They close when the node leaves or the daemon stops.
pub struct VolumeWorkerChannels {
    pub node: NodeId,
    pub orders: watch::Receiver<Vec<VolumeOrder>>,
    /// `None` until the disk has been read. Ages count from the sending: renew it every second.
    pub report: watch::Sender<Option<NodeVolumes>>,
    pub acks: watch::Sender<BTreeMap<VolumeId, StandbyAck>>,
    pub open: OpenPeer,
    /// Streams that other nodes have opened.
    pub incoming: mpsc::Receiver<(NodeId, PeerStream)>,
    /// Asks for a last sync before the daemon stops. The sender inside is dropped when it is done.
    pub stop: mpsc::Receiver<oneshot::Sender<()>>,
}

/// The channels of [`VolumeWorkerChannels`] that lead to the agent.
#[derive(Clone, Debug)]
pub struct VolumeChannels {
    pub orders: watch::Receiver<Vec<VolumeOrder>>,
    pub report: watch::Sender<Option<NodeVolumes>>,
    pub answers: watch::Sender<BTreeMap<VolumeId, StandbyAck>>,
}
