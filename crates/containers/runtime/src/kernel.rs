//! Detects optional kernel features that containers use.
//!
//! If the answer is unclear, the feature is assumed to be there.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::OnceLock;

use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use safefs::mount::{MountEntry, mount_table};

/// Returns the kernel's major and minor version, such as 6 and 1.
pub(crate) fn release() -> (u32, u32) {
    let text = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut parts = text.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse().unwrap_or(0));
    (parts.next().unwrap_or(0), parts.next().unwrap_or(0))
}

/// Returns `true` if the kernel can make a mount read-only together with its submounts. That needs
/// `mount_setattr`, from Linux 5.12.
pub(crate) fn supports_recursive_readonly() -> bool {
    static FOUND: OnceLock<bool> = OnceLock::new();
    *FOUND.get_or_init(|| {
        // SAFETY: with null attributes the call reads and changes nothing.
        let result = unsafe {
            libc::syscall(libc::SYS_mount_setattr, -1, c"".as_ptr(), 0, std::ptr::null::<u8>(), 0)
        };
        result == 0 || io::Error::last_os_error().raw_os_error() != Some(libc::ENOSYS)
    })
}

/// Returns the mount that `path` is on.
pub(crate) fn mount_of(path: &Path) -> io::Result<MountEntry> {
    let file = open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let details = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = details.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    let found = mount_table()?.into_iter().find(|mount| Some(mount.id) == id);
    Ok(found.ok_or(io::ErrorKind::NotFound)?)
}
