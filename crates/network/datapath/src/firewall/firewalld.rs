//! Registers Shoal's links and ports with firewalld, which locks its table since version 2.2.
//!
//! Only the runtime configuration changes, and only if the kernel's rules block something. That
//! also covers reloads and restarts. Each entry is recorded before it is added, and only recorded
//! entries are ever removed. The calls run on a thread, so a hung firewalld stalls the node
//! only until its first timeout.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};
use std::{fs, io};

use linux_net::nft::table::BaseChain;
use linux_net::nft::trace::{TraceResult, Tracer};
use supervision::Backoff;

use super::firewalld_bus::{FirewalldBus, TIMEOUT};
use super::host_firewall::{Allowance, FIREWALLD, RequiredTraffic, tables_of, traffic_for};
use super::write_record;
use crate::state::DataPathState;

/// Sends changes to firewalld, one batch at a time.
#[derive(Debug)]
pub(crate) struct Firewalld {
    pub(crate) busctl: PathBuf,
    ledger: Ledger,
    running: Option<Receiver<(Ledger, Changes, io::Result<()>)>>,
    /// The changes that failed last, and when to try them again.
    failed: Option<(Changes, Instant)>,
    /// Why the last batch has failed.
    error: Option<io::Error>,
    backoff: Backoff,
    /// How long the data path stays locked for a batch, so that a new network works at once.
    patience: Duration,
}

/// The entries that Shoal has added to firewalld.
#[derive(Clone, Debug)]
struct Ledger {
    file: PathBuf,
    /// Each entry with its zone.
    added: BTreeSet<(String, Entry)>,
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
        let finished = self.firewalld.wait(Duration::ZERO);
        let external = self.external_links();
        let mut table = tables_of(chains).concat();
        table.retain(|chain| chain.table == FIREWALLD);
        let Some(socket) = self.host.filter().filter(|_| !table.is_empty()) else {
            self.repairs.firewalld.succeed();
            return Ok(0);
        };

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
        for (zone, entry) in &self.firewalld.ledger.added {
            let is_known = match entry {
                Entry::Interface(_) => self.local.is_loaded(),
                Entry::RichRule(_) => self.knows_ports(),
            };
            if is_known && !wanted.contains(entry) {
                changes.surplus.insert((zone.clone(), entry.clone()));
            }
        }

        let patience = self.firewalld.patience;
        let count = finished + self.firewalld.perform(changes, &self.namespace, patience);
        self.repairs.firewalld.record(self.firewalld.error.as_ref().map_or(Ok(()), Err));
        Ok(count)
    }

    /// Removes all of Shoal's entries.
    pub(super) fn close_firewalld(&mut self) {
        let started = Instant::now();
        self.firewalld.wait(TIMEOUT);

        let changes =
            Changes { surplus: self.firewalld.ledger.added.clone(), ..Changes::default() };
        self.firewalld.perform(changes, &self.namespace, TIMEOUT.saturating_sub(started.elapsed()));
        if let Some(error) = self.firewalld.error.take() {
            tracing::warn!(%error, "cannot remove Shoal's entries from firewalld");
        }
    }

    /// Returns the links on which other hosts reach this one.
    pub(super) fn external_links(&self) -> Vec<String> {
        let uplink = self.host_info.uplink.as_ref().map(|uplink| &uplink.link);
        let links = uplink.into_iter().chain(&self.host_info.address_link);
        links.map(|link| link.name.clone()).collect()
    }
}

impl Firewalld {
    pub(crate) fn open(run_dir: &Path) -> Self {
        let file = run_dir.join("firewalld");
        let text = fs::read_to_string(&file).unwrap_or_default();
        let added = text.lines().filter_map(parse_line).collect();
        let ledger = Ledger { file, added };
        Self {
            busctl: BUSCTL.into(),
            ledger,
            running: None,
            failed: None,
            error: None,
            backoff: RETRIES,
            patience: TIMEOUT,
        }
    }

    /// A failure stops nothing, because blocked traffic is reported as a node condition. Changes
    /// that are skipped here come up again at the next repair.
    fn perform(&mut self, changes: Changes, namespace: &OwnedFd, patience: Duration) -> usize {
        let failed = self.failed.as_ref();
        let is_early =
            failed.is_some_and(|(failed, at)| *failed == changes && Instant::now() < *at);
        if is_early || self.running.is_some() {
            return 0;
        }

        self.failed = None;
        if changes == Changes::default() {
            self.backoff.reset();
            self.error = None;
        } else if let Err(error) = self.start(changes, namespace) {
            self.error = Some(error);
        }
        self.wait(patience)
    }

    fn start(&mut self, changes: Changes, namespace: &OwnedFd) -> io::Result<()> {
        let namespace = namespace.try_clone()?;
        let busctl = self.busctl.clone();
        let mut ledger = self.ledger.clone();
        let (sender, receiver) = sync_channel(1);

        std::thread::Builder::new().name("firewalld".to_owned()).spawn(move || {
            let bus = FirewalldBus::connect(&busctl, &namespace);
            let result = bus.and_then(|bus| ledger.send(&bus, &changes));
            let _ = sender.send((ledger, changes, result));
        })?;
        self.running = Some(receiver);
        Ok(())
    }

    /// Returns the number of changes in the running batch, if it succeeds within `patience`.
    fn wait(&mut self, patience: Duration) -> usize {
        let Some(running) = &self.running else { return 0 };
        let outcome = running.recv_timeout(patience);
        if !matches!(outcome, Err(RecvTimeoutError::Timeout)) {
            self.running = None;
        }
        let Ok((ledger, changes, result)) = outcome else { return 0 };

        let is_hung = result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut);
        self.patience = if is_hung { HUNG_PATIENCE } else { TIMEOUT };
        self.ledger = ledger;
        if let Err(error) = result {
            self.error = Some(error);
            self.failed = Some((changes, Instant::now() + self.backoff.next_delay()));
            return 0;
        }

        self.backoff.reset();
        self.error = None;
        changes.missing.len() + changes.surplus.len()
    }
}

impl Ledger {
    fn send(&mut self, bus: &FirewalldBus, changes: &Changes) -> io::Result<()> {
        // Interfaces sort first, because a starting container may need them.
        let mut missing = BTreeSet::new();
        for (link, entry) in &changes.missing {
            let zone = match entry {
                Entry::Interface(_) => LINK_ZONE.to_owned(),
                Entry::RichRule(_) => bus.zone_of(link.as_deref())?,
            };
            missing.insert((entry.clone(), zone));
        }

        // An entry that firewalld rejects must not hold up the others.
        let mut result = Ok(());
        for (entry, zone) in &missing {
            result = result.and(self.add(bus, zone, entry));
        }
        for (zone, entry) in &changes.surplus {
            result = result.and(self.remove(bus, zone, entry));
        }
        result
    }

    fn add(&mut self, bus: &FirewalldBus, zone: &str, entry: &Entry) -> io::Result<()> {
        let key = (zone.to_owned(), entry.clone());
        let is_new = self.added.insert(key.clone());
        self.record()?;

        let result = match entry {
            Entry::Interface(name) => bus.call_zone(&["addInterface", "ss", zone, name]),
            Entry::RichRule(rule) => bus.call_zone(&["addRichRule", "ssi", zone, rule, "0"]),
        };

        // A rejected entry may be the administrator's. After a timeout, it may still be added.
        if is_new && result.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::TimedOut) {
            self.added.remove(&key);
            self.record()?;
        }
        result.map(drop)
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

/// How long to wait for a firewalld whose last batch timed out.
const HUNG_PATIENCE: Duration = Duration::from_secs(1);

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

    /// Starts to add an interface to a fake firewalld that has the given fault.
    fn start_adding(dir: &Path, fault: &str) -> Firewalld {
        let busctl = dir.join("busctl");
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/firewalls/busctl");
        std::os::unix::fs::symlink(script, &busctl).unwrap();
        fs::write(dir.join("pid"), std::process::id().to_string()).unwrap();
        fs::write(dir.join(fault), "").unwrap();

        let mut firewalld = Firewalld { busctl, ..Firewalld::open(dir) };
        let namespace = OwnedFd::from(fs::File::open("/proc/self/ns/net").unwrap());
        let mut changes = Changes::default();
        changes.missing.insert((None, Entry::Interface("br0".into())));
        assert_eq!(firewalld.perform(changes, &namespace, Duration::ZERO), 0);
        firewalld
    }

    #[test]
    fn a_slow_firewalld_is_configured_in_the_background() {
        let dir = tempfile::tempdir().unwrap();
        let mut firewalld = start_adding(dir.path(), "hang");

        fs::remove_file(dir.path().join("hang")).unwrap();
        assert_eq!(firewalld.wait(TIMEOUT), 1);
        assert_eq!(firewalld.ledger.added.len(), 1);
    }

    #[test]
    fn only_a_timeout_shortens_the_next_wait() {
        let dir = tempfile::tempdir().unwrap();
        let mut firewalld = Firewalld::open(dir.path());
        assert_eq!(firewalld.patience, TIMEOUT);

        for (result, expected) in [
            (Err(io::Error::other("rejected")), TIMEOUT),
            (Err(io::Error::from(io::ErrorKind::TimedOut)), HUNG_PATIENCE),
            (Ok(()), TIMEOUT),
        ] {
            let (sender, receiver) = sync_channel(1);
            sender.send((firewalld.ledger.clone(), Changes::default(), result)).unwrap();
            firewalld.running = Some(receiver);

            firewalld.wait(TIMEOUT);
            assert_eq!(firewalld.patience, expected);
        }
    }

    #[test]
    fn a_rejected_entry_is_not_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let mut firewalld = start_adding(dir.path(), "reject");

        firewalld.wait(TIMEOUT);
        assert!(firewalld.failed.is_some());
        assert!(Firewalld::open(dir.path()).ledger.added.is_empty());
    }
}
