//! Detects the properties of the host that change what root may do with files.

use std::path::Path;
use std::sync::LazyLock;

/// Returns `true` if root is not the machine's root, as in an unprivileged LXC container.
///
/// The first call reads `/proc`, so it must come before a change of the root directory.
#[must_use]
pub fn is_in_user_namespace() -> bool {
    static FOUND: LazyLock<bool> = LazyLock::new(|| {
        std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| !maps_every_id(&map))
    });
    *FOUND
}

/// Returns `true` if SELinux labels this host's files, whether or not it is enforcing.
#[must_use]
pub fn has_selinux() -> bool {
    static FOUND: LazyLock<bool> = LazyLock::new(|| Path::new("/sys/fs/selinux/enforce").exists());
    *FOUND
}

fn maps_every_id(map: &str) -> bool {
    map.split_whitespace().eq(["0", "0", "4294967295"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_initial_namespace_maps_every_id() {
        assert!(maps_every_id("         0          0 4294967295\n"));
        for map in ["0 100000 65536\n", "0 0 1\n1 100000 65535\n", ""] {
            assert!(!maps_every_id(map), "{map}");
        }
    }
}
