//! Computes a container's capabilities as a bit set, starting from Docker's default.
//!
//! A set never contains a capability that the running kernel lacks.

use std::fs;

use shim::oci::Capabilities;
use types::{CAPABILITIES, Capability};

/// Docker's default capabilities.
const DEFAULT: [&str; 14] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "FSETID",
    "FOWNER",
    "MKNOD",
    "NET_RAW",
    "SETGID",
    "SETUID",
    "SETFCAP",
    "SETPCAP",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
    "KILL",
    "AUDIT_WRITE",
];

/// Returns the bit for a name that is known to exist, for use in constants.
pub(crate) const fn bit(name: &str) -> u64 {
    let mut at = 0;
    while at < CAPABILITIES.len() {
        if names_match(CAPABILITIES[at].as_bytes(), name.as_bytes()) {
            return 1 << at;
        }
        at += 1;
    }
    panic!("no such capability");
}

/// Applies `add` and `drop` to the default set. Both accept `ALL`: an added name overrides `drop:
/// ALL`, and a dropped name overrides `add: ALL`. The error is the name that does not exist.
pub(crate) fn resolve(add: &[String], drop: &[String]) -> Result<u64, String> {
    resolve_with(add, drop, available())
}

/// `available` holds the capabilities that this process can pass on.
fn resolve_with(add: &[String], drop: &[String], available: u64) -> Result<u64, String> {
    let added = parse(add)?;
    let dropped = parse(drop)?;
    let default = DEFAULT.iter().fold(0, |set, name| set | bit(name));
    let base = if added.all {
        u64::MAX
    } else if dropped.all {
        0
    } else {
        default
    };
    // If the daemon runs in a container, drop the unavailable capabilities that were not requested
    // by name.
    Ok((base & !dropped.named & available | added.named) & supported())
}

/// Puts the same capabilities into every set that applies to the process.
pub(crate) fn to_oci_sets(bits: u64) -> Capabilities {
    let names = CAPABILITIES.iter().enumerate().filter(|(number, _)| bits & (1 << number) != 0);
    let names: Vec<String> = names.map(|(_, name)| format!("CAP_{name}")).collect();
    Capabilities {
        bounding: names.clone(),
        effective: names.clone(),
        permitted: names,
        ..Capabilities::default()
    }
}

#[derive(Default)]
struct CapabilityNames {
    all: bool,
    named: u64,
}

fn parse(names: &[String]) -> Result<CapabilityNames, String> {
    let mut parsed = CapabilityNames::default();
    for name in names {
        match Capability::parse(name) {
            Some(Capability::All) => parsed.all = true,
            Some(Capability::One(number)) => parsed.named |= 1 << number,
            None => return Err(name.clone()),
        }
    }
    Ok(parsed)
}

/// Returns all capabilities of this kernel.
fn supported() -> u64 {
    let last: u32 = fs::read_to_string("/proc/sys/kernel/cap_last_cap")
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(CAPABILITIES.len() as u32 - 1);
    u64::MAX >> (63 - last.min(63))
}

/// Returns the capabilities that this process can pass on.
fn available() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bits = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    bits.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).unwrap_or(u64::MAX)
}

const fn names_match(a: &[u8], b: &[u8]) -> bool {
    if a.len() != b.len() {
        return false;
    }
    let mut at = 0;
    while at < a.len() {
        if a[at] != b[at] {
            return false;
        }
        at += 1;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_added_and_dropped_as_docker_does() {
        let names = |list: &[&str]| list.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        // The default set as the kernel prints it for a Docker container.
        let default = 0xa804_25fb;
        type Case = (Vec<String>, Vec<String>, Result<u64, String>);
        let cases: Vec<Case> = vec![
            (vec![], vec![], Ok(default)),
            (names(&["NET_ADMIN"]), vec![], Ok(default | bit("NET_ADMIN"))),
            (names(&["cap_net_admin"]), vec![], Ok(default | bit("NET_ADMIN"))),
            (vec![], names(&["CAP_KILL"]), Ok(default & !bit("KILL"))),
            (vec![], names(&["all"]), Ok(0)),
            (names(&["CHOWN"]), names(&["ALL"]), Ok(bit("CHOWN"))),
            (names(&["ALL"]), vec![], Ok(supported())),
            (names(&["ALL"]), names(&["SYS_ADMIN"]), Ok(supported() & !bit("SYS_ADMIN"))),
            (names(&["ADMIN"]), vec![], Err("ADMIN".into())),
        ];
        for (add, drop, expected) in cases {
            assert_eq!(resolve_with(&add, &drop, u64::MAX), expected, "add {add:?} drop {drop:?}");
        }
        // A daemon in a container grants what it has, and fails only if more is requested by name.
        let some = bit("CHOWN") | bit("KILL");
        let all = names(&["ALL"]);
        assert_eq!(resolve_with(&all, &[], some), Ok(some));
        let named = names(&["ALL", "SYS_ADMIN"]);
        assert_eq!(resolve_with(&named, &[], some), Ok(some | bit("SYS_ADMIN")));
    }
}
