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

/// One of the host's mounts.
pub(crate) struct HostMount {
    /// As the kernel prints it, with spaces escaped.
    pub(crate) point: String,
    pub(crate) is_shared: bool,
}

/// Returns the mount that `path` is on.
pub(crate) fn mount_of(path: &Path) -> io::Result<HostMount> {
    let file = open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let details = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = details.lines().find_map(|line| line.strip_prefix("mnt_id:")).map(str::trim);
    let table = fs::read("/proc/self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    let line = table.lines().find(|line| line.split(' ').next() == id);
    let mut fields = line.ok_or(io::ErrorKind::NotFound)?.split(' ');
    let point = fields.nth(4).unwrap_or_default().to_owned();
    let mut optional = fields.take_while(|field| *field != "-");
    Ok(HostMount { point, is_shared: optional.any(|field| field.starts_with("shared:")) })
}
