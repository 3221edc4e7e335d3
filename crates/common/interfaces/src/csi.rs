//! The interface through which a task gets its cluster volumes (CSI) on its node.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
pub use lifecycle::csi_mount;
use types::{Fault, TaskId};

/// A volume that is ready for a container.
#[derive(Clone, Debug)]
pub struct CsiMount {
    /// A directory, or the device of a block volume.
    pub path: PathBuf,
    pub is_block: bool,
    /// The volume stays mounted while this exists, and then for as long as the task's container
    /// runs.
    pub hold: Arc<()>,
}

pub trait CsiMounter: Send + Sync {
    /// Waits until the volume for the task's mount with this index is attached and mounted, and no
    /// conflicting container is running. The caller must limit the wait.
    fn mount(
        &self,
        task: TaskId,
        index: u32,
        is_writer: bool,
    ) -> BoxFuture<'_, Result<CsiMount, Fault>>;
}
