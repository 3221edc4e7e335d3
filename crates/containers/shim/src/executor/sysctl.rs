//! Validates and sets a container's sysctls.
//!
//! A parameter is accepted only if it belongs to one of the container's own namespaces, so it can
//! never affect the host or another container.

use std::io;
use std::path::PathBuf;

use super::SpawnError;
use crate::oci::{NamespaceKind, OciConfig};

/// Must run in the host's namespaces, to tell them from the container's.
pub(super) fn check_all(config: &OciConfig) -> Result<(), SpawnError> {
    config.linux.sysctl.keys().try_for_each(|name| {
        check(&path(name), config)
            .map_err(SpawnError::at(format_args!("cannot set kernel parameter {name}")))
    })
}

/// Must run in the container's namespaces.
pub(super) fn set_all(config: &OciConfig) -> Result<(), SpawnError> {
    config.linux.sysctl.iter().try_for_each(|(name, value)| {
        std::fs::write(PathBuf::from("/proc/sys").join(path(name)), value)
            .map_err(SpawnError::at(format_args!("cannot set kernel parameter {name}")))
    })
}

/// Dots separate the components, unless a slash comes first, in which case a dot is part of a name.
fn path(name: &str) -> String {
    let by_dots = name.find(['.', '/']).is_none_or(|at| name.as_bytes()[at] == b'.');
    let swap = |c: char| match c {
        '.' => '/',
        '/' => '.',
        other => other,
    };
    if by_dots { name.chars().map(swap).collect() } else { name.to_owned() }
}

fn check(path: &str, config: &OciConfig) -> io::Result<()> {
    let refuse = |problem: &str| Err(io::Error::other(problem.to_owned()));
    if path.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return refuse("the name is not valid");
    }
    let is_own = |kind| config.linux.namespace(kind).is_some();
    if path.starts_with("fs/mqueue/") || IPC.contains(&path) {
        return match is_own(NamespaceKind::Ipc) {
            true => Ok(()),
            false => refuse("the container shares the host's IPC namespace"),
        };
    }
    if path.starts_with("net/") {
        return match is_own(NamespaceKind::Network) && !is_host_network(config)? {
            true => Ok(()),
            false => refuse("the container shares the host's network"),
        };
    }
    if path == "kernel/domainname" && is_own(NamespaceKind::Uts) {
        return Ok(());
    }
    refuse("it is not namespaced, so it would affect the whole host")
}

/// The path of a namespace to join may lead to the host's own.
fn is_host_network(config: &OciConfig) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    let path = config.linux.namespace(NamespaceKind::Network).and_then(|n| n.path.as_ref());
    let Some(path) = path else { return Ok(false) };
    let host = std::fs::metadata("/proc/self/ns/net")?;
    let own = std::fs::metadata(path)?;
    Ok((host.dev(), host.ino()) == (own.dev(), own.ino()))
}

const IPC: [&str; 8] = [
    "kernel/msgmax",
    "kernel/msgmnb",
    "kernel/msgmni",
    "kernel/sem",
    "kernel/shmall",
    "kernel/shmmax",
    "kernel/shmmni",
    "kernel/shm_rmid_forced",
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oci::{Linux, Namespace};

    #[test]
    fn names_have_dots_or_slashes() {
        for (name, expected) in [
            ("net.core.somaxconn", "net/core/somaxconn"),
            ("net/ipv4/conf/eth0.100/forwarding", "net/ipv4/conf/eth0.100/forwarding"),
            ("net.ipv4.conf.eth0/100.forwarding", "net/ipv4/conf/eth0.100/forwarding"),
        ] {
            assert_eq!(path(name), expected);
        }
    }

    #[test]
    fn only_parameters_of_own_namespaces_are_set() {
        let with = |kinds: &[NamespaceKind]| {
            let namespace = |kind: &NamespaceKind| Namespace { kind: *kind, path: None };
            let namespaces = kinds.iter().map(namespace).collect();
            OciConfig { linux: Linux { namespaces, ..Linux::default() }, ..OciConfig::default() }
        };
        let own = with(&[NamespaceKind::Ipc, NamespaceKind::Network, NamespaceKind::Uts]);
        for name in ["kernel/sem", "fs/mqueue/msg_max", "net/ipv4/ip_forward", "kernel/domainname"]
        {
            assert!(check(name, &own).is_ok(), "{name}");
            assert!(check(name, &with(&[])).is_err(), "{name}");
        }
        for name in ["vm/swappiness", "kernel/panic", "net/../kernel/panic", "kernel/hostname"] {
            assert!(check(name, &own).is_err(), "{name}");
        }
    }
}
