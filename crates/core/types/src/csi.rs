//! Cluster volumes, which a CSI driver creates and attaches to the nodes that need them.
//!
//! The scheduler *claims* a volume for a task, the leader *attaches* it to that task's node, and
//! the node mounts it. All three steps are undone in reverse order once the task has ended.

mod mounts;
mod node;
mod spec;
mod volume;

pub use mounts::CsiSource;
pub use node::{
    CsiDriverInfo, CsiMountReport, CsiMountRequest, CsiMountState, CsiOrder, CsiOrders, CsiReport,
    CsiSecrets,
};
pub use spec::{
    CsiAccessMode, CsiBlockOptions, CsiCapacity, CsiMountOptions, CsiScope, CsiSecret, CsiSharing,
    CsiSpec, CsiTopology, CsiTopologyRequirement,
};
pub use volume::{
    CsiAttachment, CsiAttachmentState, CsiClaim, CsiDisk, CsiPhase, CsiVolume, CsiVolumeRequest,
};

pub use crate::labels::CSI_NAME as NAME_LABEL;

/// The directory, below a node's data directory, in which its volumes are mounted.
pub const MOUNTS_DIR: &str = "csi";

/// Finding a volume by its name or by a task scans all of them.
pub const VOLUMES_MAX: usize = 1_000;
/// A node reports each of its volumes in its description.
pub const VOLUMES_PER_NODE_MAX: usize = 256;
/// The CSI specification's limits for a string, for a node's ID and for a map.
pub const TEXT_BYTES_MAX: usize = 128;
pub const NODE_ID_BYTES_MAX: usize = 256;
pub const MAP_BYTES_MAX: usize = 4_096;
pub const TOPOLOGIES_MAX: usize = 64;
/// A driver's error message is cut to this length.
pub const ERROR_BYTES_MAX: usize = 512;

/// Returns the size of a map, as the CSI specification counts it.
#[must_use]
pub fn map_bytes(map: &crate::Labels) -> usize {
    map.iter().map(|(key, value)| key.len() + value.len()).sum()
}

/// Makes an error from a driver or a node safe to store and to print.
#[must_use]
pub fn error_text(text: &str) -> String {
    text[..text.floor_char_boundary(ERROR_BYTES_MAX)].replace(char::is_control, " ")
}
