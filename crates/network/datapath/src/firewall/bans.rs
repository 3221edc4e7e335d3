//! Keeps the kernel's copy of the bans that Shoal can't evaluate, such as one with `-m geoip`.
//!
//! A port gets its bans before it opens, and loses them after it has closed. If the kernel refuses
//! a copy, the ports close for every source that this ban may apply to.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use linux_net::nft::expression::Family;
use linux_net::nft::table::{Table, TableState};
use netplan::{Ban, PortBans};

use super::admission::RefusedCopies;
use super::tables;
use crate::state::DataPathState;

#[derive(Debug, Default)]
pub(crate) struct InstalledBans {
    ports: PortBans,
    /// Each with the fingerprint of its rules.
    tables: Vec<(Table, u64)>,
    /// The tables of an earlier daemon have been replaced or removed.
    is_complete: bool,
}

/// What became of the plan for the host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostPlan {
    Unchanged,
    /// Ports have been closed, so the kernel has to be compared with all of it.
    Replanned,
}

/// The ends of the tables' names.
const MAIN: &str = "";
/// Until all ports are known, an earlier daemon's table has to stay beside this one.
const EARLY: &str = "_early";
const TRIAL: &str = "_trial";

impl DataPathState {
    /// Call this before the host's table changes.
    pub(crate) fn add_bans(&mut self) -> HostPlan {
        let installed = &self.bans.ports;
        if self.planner.bans().iter().all(|(key, bans)| installed.get(key) == Some(bans)) {
            return HostPlan::Unchanged;
        }

        let mut all = installed.clone();
        all.extend(self.planner.bans().clone());
        // The ban of a port that is about to close may name an IP set that is gone.
        let installed = self.install_bans(all);
        let Err(error) = installed.or_else(|_| self.install_bans(self.planner.bans().clone()))
        else {
            return HostPlan::Unchanged;
        };

        tracing::warn!(%error, "cannot apply a ban of the firewall to published ports");
        let refused = self.refused_copies();
        self.refuse_copies(RefusedCopies::These(refused));
        if self.install_bans(self.planner.bans().clone()).is_err() {
            self.refuse_copies(RefusedCopies::All);
        }
        self.host.invalidate();
        HostPlan::Replanned
    }

    /// Call this after the host's table has changed.
    pub(crate) fn remove_stale_bans(&mut self) -> io::Result<()> {
        if self.bans.is_complete == self.knows_host_ports()
            && self.bans.ports == *self.planner.bans()
        {
            return Ok(());
        }
        self.install_bans(self.planner.bans().clone())
    }

    pub(crate) fn remove_bans(&mut self) -> io::Result<()> {
        self.bans = InstalledBans::default();
        [MAIN, EARLY, TRIAL].into_iter().try_for_each(|end| self.remove_ban_tables(end))
    }

    /// Makes [`Self::add_bans`] install the tables again if someone has changed or deleted one.
    pub(crate) fn check_bans(&mut self) -> io::Result<()> {
        let Some(socket) = self.host.filter() else { return Ok(()) };
        for (table, fingerprint) in &self.bans.tables {
            if socket.find(table)? != TableState::Matching(*fingerprint) {
                self.bans.ports.clear();
            }
        }
        Ok(())
    }

    /// Tries each ban by itself.
    fn refused_copies(&mut self) -> BTreeSet<Vec<Vec<u8>>> {
        let mut trials = BTreeMap::new();
        for (key, (address, protocol, bans)) in self.planner.bans() {
            for ban in bans.iter().flat_map(Ban::forms) {
                let trial = (ban.tests(), address.is_ipv4(), *protocol);
                trials.insert(trial, PortBans::from([(*key, (*address, *protocol, [ban].into()))]));
            }
        }
        trials.retain(|_, alone| self.install_ban_tables(TRIAL, alone).is_err());
        if let Err(error) = self.remove_ban_tables(TRIAL) {
            tracing::warn!(%error, "cannot remove a table of bans");
        }
        trials.into_keys().map(|(tests, ..)| tests).collect()
    }

    fn install_bans(&mut self, ports: PortBans) -> io::Result<()> {
        let is_complete = self.knows_host_ports();
        let tables = self.install_ban_tables(if is_complete { MAIN } else { EARLY }, &ports)?;
        if is_complete && !self.bans.is_complete {
            [EARLY, TRIAL].into_iter().try_for_each(|end| self.remove_ban_tables(end))?;
        }
        self.bans = InstalledBans { ports, tables, is_complete };
        Ok(())
    }

    fn remove_ban_tables(&mut self, end: &str) -> io::Result<()> {
        self.install_ban_tables(end, &PortBans::new()).map(drop)
    }

    fn install_ban_tables(&mut self, end: &str, ports: &PortBans) -> io::Result<Vec<(Table, u64)>> {
        let name = format!("{}{end}", self.names.bans_table);
        let mut installed = Vec::new();
        let Some(socket) = self.host.filter() else { return Ok(installed) };
        for family in Family::ALL {
            match tables::bans::table(&name, family, ports) {
                Some((table, elements)) => {
                    let fingerprint = socket.install(&table, &elements)?;
                    installed.push((table, fingerprint));
                }
                None if socket.has_table(family.number(), &name)? => {
                    socket.remove(family.number(), &name)?;
                }
                None => {}
            }
        }
        Ok(installed)
    }
}
