//! Reads the sysctls that the administrator has configured for boot.

use std::fs;
use std::path::PathBuf;

use super::nft::expression::Family;

/// Returns `true` if any file turns forwarding on, even if another overrides it.
pub fn enables_forwarding(family: Family) -> bool {
    let entries = DIRS.iter().flat_map(fs::read_dir).flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "conf"))
        .chain(FILES.map(PathBuf::from))
        .flat_map(fs::read_to_string)
        .any(|text| text.lines().any(|line| enabled_family(line) == Some(family)))
}

fn enabled_family(line: &str) -> Option<Family> {
    let (name, _) = line.split_once('=').filter(|(_, value)| value.trim().starts_with('1'))?;
    let parts: Vec<&str> = name.trim().trim_start_matches('-').split(['.', '/']).collect();
    match parts[..] {
        ["net", "ipv4", "ip_forward"] | ["net", "ipv4", "conf", .., "forwarding"] => {
            Some(Family::V4)
        }
        ["net", "ipv6", "conf", .., "forwarding"] => Some(Family::V6),
        _ => None,
    }
}

const DIRS: [&str; 4] =
    ["/etc/sysctl.d", "/run/sysctl.d", "/usr/local/lib/sysctl.d", "/usr/lib/sysctl.d"];
const FILES: [&str; 2] = ["/etc/sysctl.conf", "/etc/ufw/sysctl.conf"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_active_lines_that_enable_forwarding_count() {
        for (line, family) in [
            (" net.ipv4.ip_forward = 1", Some(Family::V4)),
            ("-net/ipv4/conf/all/forwarding=1", Some(Family::V4)),
            ("net.ipv6.conf.*.forwarding=1", Some(Family::V6)),
            ("#net.ipv4.ip_forward=1", None),
            ("net.ipv4.ip_forward=0", None),
            ("net.ipv4.ip_forward_use_pmtu=1", None),
        ] {
            assert_eq!(enabled_family(line), family, "{line}");
        }
    }
}
