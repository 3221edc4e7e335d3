//! Registers Shoal's links and ports with firewalld, which locks its table since version 2.2.
//!
//! Only the runtime configuration changes, and only if the kernel's rules block something. That
//! also covers reloads and restarts. Each entry is recorded before it is added, and only recorded
//! entries are ever removed.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use linux_net::nft::table::BaseChain;
use linux_net::nft::trace::{TraceResult, Tracer};
use supervision::Backoff;

use super::firewalld_bus::FirewalldBus;
use super::host_firewall::{Allowance, FIREWALLD, RequiredTraffic, tables_of, traffic_for};
use super::write_record;
use crate::state::DataPathState;

/// The entries that Shoal has added to firewalld.
#[derive(Debug)]
pub(crate) struct Firewalld {
    pub(crate) busctl: PathBuf,
    file: PathBuf,
    /// Each entry with its zone.
    added: BTreeSet<(String, Entry)>,
    /// The changes that failed last, and when to try them again.
    failed: Option<(Changes, Instant)>,
    backoff: Backoff,
}

/// A setting of a zone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Entry {
    Interface(String),
    RichRule(String),
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    /// Each entry with the link on which its traffic arrives.
    missing: BTreeSet<(Option<String>, Entry)>,
    /// Each entry with its zone.
    surplus: BTreeSet<(String, Entry)>,
}

impl DataPathState {
    /// Makes firewalld allow the required traffic, and returns the number of changes.
    pub(super) fn open_firewalld(
        &mut self,
        chains: &[BaseChain],
        required: &[RequiredTraffic],
    ) -> io::Result<usize> {
        let mut table = tables_of(chains).concat();
        table.retain(|chain| chain.table == FIREWALLD);
        let Some(socket) = self.host.filter().filter(|_| !table.is_empty()) else { return Ok(0) };

        let uplink = self.host_info.uplink.as_ref().map(|uplink| &uplink.link);
        let external = uplink.into_iter().chain(&self.host_info.address_link);
        let external: Vec<&str> = external.map(|link| link.name.as_str()).collect();
        let entry_for = |traffic: &RequiredTraffic| {
            Entry::allowing(traffic.allowance.clone().widened(&self.names.link_prefix))
                .filter(|entry| !external.iter().any(|link| entry.trusts(link)))
        };

        let mut changes = Changes::default();
        let mut tracer = Tracer::new(socket, "\0");
        for (chain, traffic) in traffic_for(&table, required) {
            let Some(entry) = entry_for(traffic) else { continue };
            let link = match (tracer.trace(chain, &traffic.packet)?, &entry) {
                (TraceResult::Passes, _) => continue,
                (_, Entry::Interface(_)) => None,
                (TraceResult::DroppedByRule { .. }, _) => continue,
                (TraceResult::DroppedByDefault(_), _) => traffic.packet.input.clone(),
            };
            changes.missing.insert((link.map(|link| link.name), entry));
        }

        let wanted: BTreeSet<Entry> = required.iter().filter_map(entry_for).collect();
        for (zone, entry) in &self.firewalld.added {
            let is_known = match entry {
                Entry::Interface(_) => self.local.is_loaded(),
                Entry::RichRule(_) => self.knows_ports(),
            };
            if is_known && !wanted.contains(entry) {
                changes.surplus.insert((zone.clone(), entry.clone()));
            }
        }
        Ok(self.firewalld.perform(changes, &self.namespace))
    }

    /// Removes all of Shoal's entries.
    pub(super) fn close_firewalld(&mut self) {
        let changes = Changes { surplus: self.firewalld.added.clone(), ..Changes::default() };
        self.firewalld.perform(changes, &self.namespace);
    }
}

impl Firewalld {
    pub(crate) fn open(run_dir: &Path) -> Self {
        let file = run_dir.join("firewalld");
        let text = fs::read_to_string(&file).unwrap_or_default();
        let added = text.lines().filter_map(parse_line).collect();
        Self { busctl: BUSCTL.into(), file, added, failed: None, backoff: RETRIES }
    }

    /// A failure stops nothing, because blocked traffic is reported as a node condition.
    fn perform(&mut self, changes: Changes, namespace: &OwnedFd) -> usize {
        if self
            .failed
            .as_ref()
            .is_some_and(|(failed, at)| *failed == changes && Instant::now() < *at)
        {
            return 0;
        }

        let count = changes.missing.len() + changes.surplus.len();
        if count > 0
            && let Err(error) = self.send(&changes, namespace)
        {
            tracing::warn!(%error, "cannot configure firewalld");
            self.failed = Some((changes, Instant::now() + self.backoff.next_delay()));
            return 0;
        }

        self.failed = None;
        self.backoff.reset();
        count
    }

    fn send(&mut self, changes: &Changes, namespace: &OwnedFd) -> io::Result<()> {
        let bus = FirewalldBus::connect(&self.busctl, namespace)?;
        let mut missing = BTreeSet::new();
        for (link, entry) in &changes.missing {
            let zone = match entry {
                Entry::Interface(_) => LINK_ZONE.to_owned(),
                Entry::RichRule(_) => bus.zone_of(link.as_deref())?,
            };
            missing.insert((zone, entry.clone()));
        }

        // An entry that firewalld rejects must not hold up the others.
        let mut result = Ok(());
        for (zone, entry) in &missing {
            result = result.and(self.add(&bus, zone, entry));
        }
        for (zone, entry) in &changes.surplus {
            result = result.and(self.remove(&bus, zone, entry));
        }
        result
    }

    fn add(&mut self, bus: &FirewalldBus, zone: &str, entry: &Entry) -> io::Result<()> {
        self.added.insert((zone.to_owned(), entry.clone()));
        self.record()?;

        match entry {
            Entry::Interface(name) => bus.call_zone(&["addInterface", "ss", zone, name])?,
            Entry::RichRule(rule) => bus.call_zone(&["addRichRule", "ssi", zone, rule, "0"])?,
        };
        Ok(())
    }

    fn remove(&mut self, bus: &FirewalldBus, zone: &str, entry: &Entry) -> io::Result<()> {
        let (kind, value) = entry.parts();
        let call =
            |verb: &str| bus.call_zone(&[format!("{verb}{kind}").as_str(), "ss", zone, value]);
        // A reload may have removed it already.
        if call("query")? == "true" {
            call("remove")?;
        }

        self.added.remove(&(zone.to_owned(), entry.clone()));
        self.record()
    }

    fn record(&self) -> io::Result<()> {
        let lines = self.added.iter().map(|(zone, entry)| {
            let (kind, value) = entry.parts();
            format!("{zone} {kind} {value}")
        });
        write_record(&self.file, lines)
    }
}

impl Entry {
    fn allowing(allowance: Allowance) -> Option<Self> {
        match allowance {
            Allowance::From(link) | Allowance::Within(link) => Some(Self::Interface(link)),
            // firewalld accepts replies and translated connections before it looks at zones.
            Allowance::To(_) => None,
            // With the last priority, the administrator's rules come first.
            Allowance::Port(port) => Some(Self::RichRule(format!(
                "rule priority=32767 port port={port} protocol=udp accept"
            ))),
        }
    }

    /// A network can use the host's own bridge. Trusting that would open every port to the LAN.
    fn trusts(&self, link: &str) -> bool {
        let Self::Interface(name) = self else { return false };
        name.strip_suffix('+').map_or(name == link, |prefix| link.starts_with(prefix))
    }

    /// Returns the kind, as firewalld's methods spell it, and the value.
    fn parts(&self) -> (&'static str, &str) {
        match self {
            Self::Interface(name) => ("Interface", name.as_str()),
            Self::RichRule(rule) => ("RichRule", rule.as_str()),
        }
    }
}

fn parse_line(line: &str) -> Option<(String, Entry)> {
    let (zone, rest) = line.split_once(' ')?;
    let entry = match rest.split_once(' ')? {
        ("Interface", name) => Entry::Interface(name.to_owned()),
        ("RichRule", rule) => Entry::RichRule(rule.to_owned()),
        _ => return None,
    };
    Some((zone.to_owned(), entry))
}

/// It accepts everything, like Docker's zone. Creating a zone would take a reload, which discards
/// the administrator's runtime settings.
const LINK_ZONE: &str = "trusted";

/// Unit tests must not reach the machine's own bus.
const BUSCTL: &str = if cfg!(test) { "false" } else { "busctl" };

const RETRIES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(120));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_would_trust_the_uplink_is_recognized() {
        for (name, expected) in [("br0", true), ("br+", true), ("br", false), ("s1234-+", false)] {
            assert_eq!(Entry::Interface(name.into()).trusts("br0"), expected, "{name}");
        }
    }
}
