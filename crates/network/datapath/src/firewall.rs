//! Defines Shoal's nftables tables, and makes its traffic pass the host's own firewall.
//!
//! Rules that belong to anyone else are never changed or removed.

pub(crate) mod admission;
mod advice;
pub(crate) mod bans;
pub(crate) mod blocked_ports;
mod blockers;
pub(crate) mod closed_ports;
pub(crate) mod egress;
pub(crate) mod firewalld;
mod firewalld_bus;
pub(crate) mod forwarding;
pub(crate) mod host_firewall;
pub(crate) mod iptables_legacy;
pub(crate) mod proxy_ports;
pub(crate) mod tables;
pub(crate) mod user_namespace;

use std::path::Path;
use std::{fs, io};

/// Replaces a file in the run directory in one step, or removes it if there are no lines.
fn write_record(file: &Path, lines: impl Iterator<Item = String>) -> io::Result<()> {
    let text: String = lines.map(|line| line + "\n").collect();
    if text.is_empty() {
        return if file.exists() { fs::remove_file(file) } else { Ok(()) };
    }
    safefs::write_volatile(file, text.as_bytes())
}
