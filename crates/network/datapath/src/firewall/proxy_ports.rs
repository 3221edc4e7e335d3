//! Tracks the HTTP proxy's ports, which pass the host's firewall while it listens on them.
//!
//! The proxy outlives the daemon, so the ports are recorded for the next daemon to keep open.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::write_record;
use crate::{DataPath, DataPathError};

#[derive(Debug)]
pub(crate) struct ProxyPorts {
    file: PathBuf,
    ports: BTreeSet<u16>,
}

impl ProxyPorts {
    pub(crate) fn open(run_dir: &Path) -> Self {
        let file = run_dir.join("proxy-ports");
        let text = fs::read_to_string(&file).unwrap_or_default();
        Self { file, ports: text.lines().filter_map(|line| line.parse().ok()).collect() }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u16> {
        self.ports.iter().copied()
    }

    pub(super) fn set(&mut self, ports: BTreeSet<u16>) -> io::Result<()> {
        self.ports = ports;
        write_record(&self.file, self.ports.iter().map(u16::to_string))
    }
}

impl DataPath {
    /// Opens exactly these TCP ports for the HTTP proxy in the host's firewall.
    pub async fn set_proxy_ports(&self, ports: BTreeSet<u16>) -> Result<(), DataPathError> {
        self.with_node("cannot open the firewall for the HTTP proxy", move |node| {
            if node.proxy_ports.ports == ports {
                return Ok(());
            }

            // This makes even an idle node check for rules that block the ports.
            node.host.invalidate();
            node.proxy_ports.set(ports)?;
            node.open_firewalls().map(drop)
        })
        .await
    }
}
