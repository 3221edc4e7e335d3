//! Detects optional kernel features that containers use.
//!
//! If the answer is unclear, the feature is assumed to be there.

use std::io;
use std::sync::OnceLock;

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
