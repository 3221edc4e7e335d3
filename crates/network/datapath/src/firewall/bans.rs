//! Keeps the kernel's copy of the bans that Shoal can't evaluate, such as one with `-m geoip`.
//!
//! A port gets its bans before it opens, and loses them after it has closed. If the kernel refuses
//! a copy, the ports close for every source that such a ban may apply to.

use std::io;

use linux_net::nft::expression::Family;
use linux_net::nft::table::{Table, TableState};
use netplan::PortBans;

use super::tables;
use crate::state::DataPathState;

#[derive(Debug, Default)]
pub(crate) struct InstalledBans {
    /// `None` until this daemon has replaced or removed the tables of an earlier one.
    ports: Option<PortBans>,
    /// Each with the fingerprint of its rules.
    tables: Vec<(Table, u64)>,
}

/// What became of the plan for the host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostPlan {
    Unchanged,
    /// Ports have been closed, so the kernel has to be compared with all of it.
    Replanned,
}

impl DataPathState {
    /// Call this before the host's table changes.
    pub(crate) fn add_bans(&mut self) -> HostPlan {
        let wanted = self.planner.bans();
        let installed = self.bans.ports.as_ref();
        if wanted.iter().all(|(key, bans)| installed.and_then(|all| all.get(key)) == Some(bans)) {
            return HostPlan::Unchanged;
        }
        // An earlier daemon's tables also have the bans of ports that aren't known yet.
        if installed.is_none() && !self.knows_host_ports() && self.has_ban_tables() {
            return HostPlan::Unchanged;
        }

        let mut all = self.bans.ports.clone().unwrap_or_default();
        all.extend(self.planner.bans().clone());
        // The ban of a port that is about to close may name an IP set that is gone.
        let installed = self.install_bans(all);
        let Err(error) = installed.or_else(|_| self.install_bans(self.planner.bans().clone()))
        else {
            return HostPlan::Unchanged;
        };

        tracing::warn!(%error, "cannot apply the firewall's bans to published ports; closing them");
        self.close_banned_ports();
        self.host.invalidate();
        HostPlan::Replanned
    }

    /// Call this after the host's table has changed.
    pub(crate) fn remove_stale_bans(&mut self) -> io::Result<()> {
        if !self.knows_host_ports() || self.bans.ports.as_ref() == Some(self.planner.bans()) {
            return Ok(());
        }
        self.install_bans(self.planner.bans().clone())
    }

    /// Makes [`Self::add_bans`] install the tables again if someone has changed or deleted one.
    pub(crate) fn check_bans(&mut self) -> io::Result<()> {
        let Some(socket) = self.host.filter() else { return Ok(()) };
        for (table, fingerprint) in &self.bans.tables {
            if socket.find(table)? != TableState::Matching(*fingerprint) {
                self.bans.ports = Some(PortBans::new());
            }
        }
        Ok(())
    }

    fn has_ban_tables(&mut self) -> bool {
        let name = &self.names.bans_table;
        let Some(socket) = self.host.filter() else { return false };
        Family::ALL.iter().any(|family| socket.has_table(family.number(), name).unwrap_or(false))
    }

    pub(crate) fn install_bans(&mut self, ports: PortBans) -> io::Result<()> {
        let name = &self.names.bans_table;
        let Some(socket) = self.host.filter() else { return Ok(()) };
        let mut installed = Vec::new();
        for family in Family::ALL {
            match tables::bans::table(name, family, &ports) {
                Some((table, elements)) => {
                    let fingerprint = socket.install(&table, &elements)?;
                    installed.push((table, fingerprint));
                }
                None if socket.has_table(family.number(), name)? => {
                    socket.remove(family.number(), name)?;
                }
                None => {}
            }
        }
        self.bans = InstalledBans { ports: Some(ports), tables: installed };
        Ok(())
    }
}
