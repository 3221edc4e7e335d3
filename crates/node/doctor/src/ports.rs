//! Finds other programs on the ports that Shoal uses.
//!
//! A cluster can choose other ports, so only a conflict with the daemon's own settings is an error.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use membership::{PortOwner, bound_port_owner};
use types::limits::{DATA_PATH_PORT_DEFAULT, ENCRYPTION_PORTS_DEFAULT};

use crate::{Check, DoctorOptions, Finding, MANAGER_PORT, is_root};

pub(crate) fn conflicts(options: &DoctorOptions) -> Vec<Finding> {
    let mut cluster = vec![
        ("tcp", MANAGER_PORT, "--listen-addr"),
        ("udp", MANAGER_PORT, "--listen-addr"),
        ("udp", DATA_PATH_PORT_DEFAULT, "--data-path-port"),
    ];
    cluster.extend(ENCRYPTION_PORTS_DEFAULT.map(|port| ("udp", port, "--encryption-ports")));

    let mut found = Vec::new();
    for (protocol, port, option) in cluster {
        let fix = format!("stop it, or choose another port with `shoal swarm init {option}`");
        found.extend(conflict(protocol, port, &fix));
    }
    if options.serves_web {
        let fix = "stop it if this node should serve host names, or set `web = false`";
        found.extend([80, 443].into_iter().filter_map(|port| conflict("tcp", port, fix)));
    }
    found.extend(options.listeners.iter().filter_map(|(name, address)| listener(name, *address)));

    if found.is_empty() {
        found.push(Check::Ports.ok("no other program uses Shoal's ports"));
    }
    found
}

fn conflict(protocol: &str, port: u16, fix: &str) -> Option<Finding> {
    let owner = bound_port_owner(protocol, port)?;
    match owner {
        PortOwner::Process { pid, .. } if is_shoal(pid) => None,
        PortOwner::Kernel if !is_root() => {
            Some(Check::Ports.needs_root(&format!("see who uses port {port}/{protocol}")))
        }
        // Shoal's own VXLAN and WireGuard devices look like this.
        PortOwner::Kernel if protocol == "udp" => None,
        _ => {
            Some(Check::Ports.warning(format!("port {port}/{protocol} is in use by {owner}"), fix))
        }
    }
}

fn listener(setting: &str, address: SocketAddr) -> Option<Finding> {
    let error = TcpListener::bind(address).err()?;
    if !is_root() && error.kind() != ErrorKind::AddrNotAvailable {
        return Some(Check::Ports.needs_root(&format!("test {setting} {address}")));
    }

    let reason = match bound_port_owner("tcp", address.port()) {
        Some(PortOwner::Process { pid, .. }) if is_shoal(pid) => return None,
        Some(owner) => format!("it is in use by {owner}"),
        None => error.to_string(),
    };
    Some(Check::Ports.error(
        format!("the daemon cannot listen on {address}: {reason}"),
        format!("set `{setting}` to a free port on one of this host's addresses"),
    ))
}

/// The binary can have any name, so this goes by the subcommand.
fn is_shoal(pid: u32) -> bool {
    let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    matches!(line.split('\0').nth(1), Some("daemon" | "netd" | "webd"))
}
