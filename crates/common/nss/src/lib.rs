//! Looks up the host's users and groups, and makes lookups safe in a statically linked binary.
//!
//! glibc loads a plugin for each source in `/etc/nsswitch.conf`, such as `systemd` or `sss`. A
//! static binary would load the host's plugins, and with them a second C library of another
//! version, which can crash it. So [`init`] restricts a static binary to the sources that glibc has
//! built in. For accounts that those don't know, we ask the host's own programs, which can use
//! every plugin.

#[cfg(target_os = "linux")]
mod accounts;
#[cfg(target_os = "linux")]
mod command;

#[cfg(target_os = "linux")]
pub use crate::accounts::{HostUser, group_id, user};

/// Keeps a static binary from loading plugins. Call it before any thread exists.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[expect(unsafe_code, reason = "no crate wraps this function of glibc")]
pub fn init() {
    use std::ffi::{c_char, c_int};

    unsafe extern "C" {
        /// Declared in `nss.h`. It overrides one line of `nsswitch.conf` for this process.
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }

    let lines = [
        (c"passwd", c"files"),
        (c"group", c"files"),
        (c"initgroups", c"files"),
        (c"services", c"files"),
        (c"hosts", c"files dns"),
    ];
    for (database, sources) in lines {
        // SAFETY: both arguments are NUL-terminated and live for the whole program. The call only
        // fails for an unknown database or a malformed line.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}

/// Does nothing, because a dynamically linked binary can use the host's plugins.
#[cfg(not(all(target_env = "gnu", target_feature = "crt-static")))]
pub fn init() {}
