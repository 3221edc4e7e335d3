//! Looks into the block device of a volume, whether or not a container has it mounted.
//!
//! Another host may have the disk mounted, so nothing is written, not even a journal's replay.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen,
};
use types::Labels;

/// These understand the option `norecovery`.
const FILE_SYSTEMS: [&str; 5] = ["btrfs", "ext3", "ext4", "f2fs", "xfs"];

/// A mount that is in no namespace, and ends when this is dropped.
pub struct DeviceView(OwnedFd);

impl DeviceView {
    /// Returns `None` unless these options of the local driver name such a file system. It blocks.
    pub fn open(options: &Labels) -> io::Result<Option<Self>> {
        let kind = options.get("type").filter(|kind| FILE_SYSTEMS.contains(&kind.as_str()));
        let Some((kind, device)) = kind.zip(options.get("device")) else { return Ok(None) };
        let words = options.get("o").into_iter().flat_map(|list| list.split(','));
        let settings = words.filter_map(|word| word.split_once('='));
        let subvolume = settings.filter(|(name, _)| name.starts_with("subvol"));

        let mount = |flags: &[&str]| {
            let context = fsopen(kind.as_str(), FsOpenFlags::FSOPEN_CLOEXEC)?;
            fsconfig_set_string(&context, "source", device.as_str())?;
            subvolume.clone().try_for_each(|(name, it)| fsconfig_set_string(&context, name, it))?;
            flags.iter().try_for_each(|flag| fsconfig_set_flag(&context, *flag))?;
            fsconfig_create(&context)?;
            fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_RDONLY)
        };
        let mounted = match mount(&["ro", "norecovery"]) {
            // This host has it mounted writable, so the view shares that file system.
            Err(Errno::BUSY) => mount(&[]),
            mounted => mounted,
        };
        Ok(Some(Self(mounted?)))
    }

    #[must_use]
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}
