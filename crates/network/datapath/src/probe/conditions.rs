//! Describes this node's network problems as conditions.
//!
//! A condition lasts as long as its cause, and keeps the same wording.

use std::collections::BTreeSet;
use std::io;

use linux_net::conntrack::{self, TableUsage};
use linux_net::netns::enter;
use linux_net::sysctl;
use netplan::NamespaceId;
use types::limits::CONDITION_PORTS_MAX;
use types::port_access::ClosedBy;
use types::{ConditionCode, NodeCondition, PortBinding};

use crate::state::DataPathState;

impl DataPathState {
    /// Returns all current problems, except for the repairs that keep failing.
    pub(crate) fn conditions(&mut self) -> io::Result<Vec<NodeCondition>> {
        let reservations = &self.host_programs.reservations;
        let in_use = reservations.in_use.intersection(self.planner.bindings());
        let mut ports = Vec::from_iter(in_use.chain(self.planner.yielded_bindings()).copied());
        let held = |binding: &PortBinding| {
            format!("port {} is in use by a host process: not published", describe(binding))
        };
        let mut taken: Vec<String> = ports.iter().map(held).collect();
        let failed = reservations.failed.iter().filter(|it| self.planner.bindings().contains(it.0));
        let failed =
            failed.map(|(it, cause)| format!("cannot publish port {}: {cause}", describe(it)));
        let unreserved = Vec::from_iter(failed);
        let contested = self.planner.contested();
        taken.extend(contested.iter().map(|binding| {
            let holder = self.planner.container_on(binding).and_then(|item| item.names.first());
            format!(
                "port {} is in use by container {}: not published for service {}",
                describe(binding),
                holder.map_or("", String::as_str),
                self.planner.service_on(binding).unwrap_or_default(),
            )
        }));
        ports.extend(contested);
        ports.truncate(CONDITION_PORTS_MAX);
        let drops = self.foreign_drops()?;
        let clear = self.clear_text()?;
        self.client_sets.retain(|id, _| self.planner.containers().contains_key(id));
        let full = [self.full_conntrack_tables(), self.full_client_sets()].concat();
        let failures = [self.network_failures(), self.closed_uplinks()?, unreserved];
        let found = [
            (ConditionCode::PortTaken, taken),
            (ConditionCode::FirewallDrops, drops),
            (ConditionCode::PortClosed, Vec::from_iter(self.closed_ports(ClosedBy::InputRules))),
            (ConditionCode::PortDropped, Vec::from_iter(self.closed_ports(ClosedBy::Blocker))),
            (ConditionCode::FirewallBypassed, Vec::from_iter(self.bypassing_ports())),
            (ConditionCode::ConntrackFull, full),
            (ConditionCode::ClearText, clear),
            (ConditionCode::NetworkFailed, failures.concat()),
        ];
        let found = found.into_iter().filter(|(_, texts)| !texts.is_empty());
        let condition = |(code, texts): (ConditionCode, Vec<String>)| NodeCondition {
            ports: if code == ConditionCode::PortTaken { ports.clone() } else { Vec::new() },
            ..NodeCondition::new(code, texts.join("; "))
        };
        Ok(found.map(condition).collect())
    }

    fn full_conntrack_tables(&mut self) -> Vec<String> {
        let mut full = Vec::new();
        for scope in self.scopes() {
            let socket = self.handle(scope).and_then(|handle| handle.filter());
            let usage = socket.and_then(|socket| conntrack::usage(socket.raw()).ok());
            let Some(TableUsage { entries, limit }) = usage else { continue };
            if limit == 0 || u64::from(entries) * 100 <= u64::from(limit) * TRACKED_PERCENT_MAX {
                continue;
            }

            let name = match scope {
                NamespaceId::Host => String::from("this host"),
                scope => format!("the namespace {}", Self::sandbox_name(scope)),
            };
            full.push(format!(
                "the connection tracking table in {name} is over {TRACKED_PERCENT_MAX} % full \
                 (limit {limit}): raise net.netfilter.nf_conntrack_max"
            ));
        }
        full
    }

    /// The uplinks belong to the administrator, so this setting is reported and not repaired.
    fn closed_uplinks(&self) -> io::Result<Vec<String>> {
        let info = &self.host_info;
        let uplinks = info.uplink.iter().map(|uplink| &uplink.link).chain(&info.address_link);
        let mut names: BTreeSet<&str> = uplinks.map(|link| link.name.as_str()).collect();
        enter(&self.namespace, || {
            names.retain(|name| self.is_in_use() && sysctl::is_excluded_from_forwarding(name));
            Ok(())
        })?;

        let describe = |name| {
            format!(
                "IP forwarding is off on {name}, so published ports and outbound traffic fail: run \
                 `sysctl net/ipv4/conf/{name}/forwarding=1`"
            )
        };
        Ok(names.into_iter().map(describe).collect())
    }
}

fn describe(binding: &PortBinding) -> String {
    let port = binding.port;
    let protocol = binding.protocol.name();
    match binding.address {
        Some(address) => format!("{address}:{port}/{protocol}"),
        None => format!("{port}/{protocol}"),
    }
}

/// If conntrack is fuller than this, new connections will soon be dropped.
const TRACKED_PERCENT_MAX: u64 = 80;
