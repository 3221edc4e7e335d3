//! What containers need of the kernel, and not every one has.
//!
//! Owns: finding out whether it is there. Does not know: containers.
//! Invariant: a kernel that may have it is not refused.

use std::io;
use std::sync::OnceLock;

/// Version and patch level, such as 6 and 1.
pub(crate) fn release() -> (u32, u32) {
    let text = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut parts = text.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse().unwrap_or(0));
    (parts.next().unwrap_or(0), parts.next().unwrap_or(0))
}

/// `true` if the kernel can make a mount read-only with all mounts below it: `mount_setattr`, since
/// Linux 5.12.
pub(crate) fn protects_mounts_below() -> bool {
    static FOUND: OnceLock<bool> = OnceLock::new();
    *FOUND.get_or_init(|| {
        // SAFETY: without attributes nothing is read, and nothing is changed.
        let answer = unsafe {
            libc::syscall(libc::SYS_mount_setattr, -1, c"".as_ptr(), 0, std::ptr::null::<u8>(), 0)
        };
        answer == 0 || io::Error::last_os_error().raw_os_error() != Some(libc::ENOSYS)
    })
}
