//! Finds other programs on the ports that Shoal uses.
//!
//! A cluster can choose other ports, so only a conflict with the daemon's own settings is an error.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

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

fn is_shoal(pid: u32) -> bool {
    let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let binary = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    runs_shoal(&binary, &line)
}

/// During an upgrade the daemon's binary isn't this one, so Shoal's name also counts.
fn runs_shoal(binary: &Path, command_line: &str) -> bool {
    let mut words = command_line.split('\0');
    let program = Path::new(words.next().unwrap_or_default());
    let mut names = [binary, program].into_iter().filter_map(Path::file_name);

    let is_ours = names.any(|name| name.to_string_lossy().starts_with("shoal"))
        || std::env::current_exe().is_ok_and(|own| own == binary);
    is_ours && matches!(words.next(), Some("daemon" | "netd" | "webd"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_programs_daemon_is_not_shoal() {
        assert!(!runs_shoal(Path::new("/usr/bin/ipfs"), "ipfs\0daemon"));
        assert!(!runs_shoal(Path::new("/usr/bin/shoal"), "shoal\0run\0daemon"));
        assert!(runs_shoal(Path::new("/usr/bin/shoal (deleted)"), "/proc/self/exe\0netd"));
        assert!(runs_shoal(&std::env::current_exe().unwrap(), "renamed\0daemon"));
    }
}
