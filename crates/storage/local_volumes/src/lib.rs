//! Stores the volumes of one node, in the `volumes` directory of the data directory.
//!
//! [`VolumeStore`] creates, mounts, replaces and removes volumes, and tracks writes to them for
//! replication and backups. It knows nothing about containers: the container runtime makes sure
//! that a volume is not in use before it is removed or replaced. [`PluginVolumes`] does the same
//! for the volumes that plugins provide.

pub mod device_view;
pub mod host_directory;
mod identity;
mod mount;
mod plugin;
mod replace;
mod store;
mod task_origin;
mod tombstones;
mod tracker;

pub use crate::identity::{DirectoryIdentity, VolumeDirError};
pub use crate::plugin::{PluginVolumes, VolumeUse};
pub use crate::replace::IdleCheck;
pub use crate::store::{CONTENT_DIR, Volume, VolumeEvent, VolumeMark, VolumeStore};
pub use crate::task_origin::{MountedDirectory, Overlap, TaskOrigin};
pub use crate::tracker::{WriteWatch, mapped_files};
