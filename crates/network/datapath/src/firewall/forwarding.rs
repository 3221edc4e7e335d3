//! Turns on IP forwarding without making the host a router for its neighbors.
//!
//! Unrelated traffic is dropped only in the families for which Shoal turned forwarding on. That is
//! recorded first, then filtered, and only then enabled, so a crash never leaves the host open.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use linux_net::netns::enter;
use linux_net::nft::expression::Family;
use linux_net::nft::table::BaseChain;
use linux_net::nft::{INET, hook};
use linux_net::{sysctl, sysctl_files};

use super::host_firewall::is_shoal_table;
use super::tables::forwarding::{ForwardingTable, NAME, chain_name, has_guests, is_lookalike};
use crate::instance_names::prefix_of_gateway;
use crate::state::DataPathState;

/// What happens to forwarded traffic that has nothing to do with containers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UnrelatedTraffic {
    /// It is dropped if Shoal is the reason that the host forwards at all.
    #[default]
    Drop,
    /// It is left to the host's own firewall, as routers and VPN servers need.
    Forward,
    /// Shoal never turns forwarding on. If an earlier daemon did, its filter stays.
    Unmanaged,
}

/// Remembers the families for which Shoal has turned forwarding on since the host booted.
#[derive(Debug)]
pub(crate) struct Forwarding {
    unrelated: UnrelatedTraffic,
    file: PathBuf,
    boot_id: String,
    claimed: Vec<Family>,
    /// No daemon that keeps this record has run since the host booted.
    pub(crate) is_first_start: bool,
}

impl Forwarding {
    /// Runs in the host's namespace, whose base chains are `chains`.
    pub(crate) fn open(
        run_dir: &Path,
        unrelated: UnrelatedTraffic,
        chains: &[BaseChain],
        has_vpn: bool,
    ) -> io::Result<Self> {
        let file = run_dir.join("forwarding");
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let text = fs::read_to_string(&file).unwrap_or_default();
        let recorded = text.strip_prefix(&boot_id);

        let is_claimed = |family: &Family| {
            let name = chain_name(*family);
            let is_filtered = chains.iter().any(|chain| chain.table == NAME && chain.name == name);
            match recorded {
                _ if is_filtered => true,
                Some(families) => families.lines().any(|line| line == name),
                None => was_enabled_by_older_release(*family, chains, has_vpn),
            }
        };
        let claimed = Family::ALL.into_iter().filter(is_claimed).collect();

        let is_first_start = recorded.is_none();
        let mut this = Self { unrelated, file, boot_id, claimed: Vec::new(), is_first_start };
        this.record(claimed)?;
        Ok(this)
    }

    fn record(&mut self, claimed: Vec<Family>) -> io::Result<()> {
        let families: Vec<&str> = claimed.iter().copied().map(chain_name).collect();
        let staging = self.file.with_extension("new");
        fs::write(&staging, format!("{}{}\n", self.boot_id, families.join("\n")))?;
        fs::rename(staging, &self.file)?;
        self.claimed = claimed;

        if self.is_filtering() {
            tracing::info!(
                ?families,
                "dropping forwarded traffic that is unrelated to containers; on a router or VPN \
                 server, set ip_forward_no_drop"
            );
        }
        Ok(())
    }

    fn is_filtering(&self) -> bool {
        self.unrelated != UnrelatedTraffic::Forward && !self.claimed.is_empty()
    }
}

/// Older releases kept no record, and left a trace only when they enabled IPv6. An upgrade must not
/// cut off a VPN, so a host that may be routing on purpose stays open until it reboots.
fn was_enabled_by_older_release(family: Family, chains: &[BaseChain], has_vpn: bool) -> bool {
    if !sysctl::has_trace_of_older_release() || sysctl_files::enables_forwarding(family) {
        return false;
    }

    // Nothing shows whether IPv4 forwarding was already on, as it is on a router.
    if family == Family::V4 {
        tracing::warn!(
            "not filtering forwarded IPv4 traffic before the next reboot; unless this host is a \
             router, run `sysctl -w net.ipv4.ip_forward=0` to start the filter now"
        );
        return false;
    }

    let legacy = fs::read_to_string("/proc/thread-self/net/ip6_tables_names").unwrap_or_default();
    let is_nat = |chain: &BaseChain| {
        [INET, family.number()].contains(&chain.family)
            && chain.hook == hook::POSTROUTING
            && !is_shoal_table(&chain.table)
    };
    let has_nat = chains.iter().any(is_nat) || legacy.lines().any(|table| table == "nat");
    let may_be_routing = has_nat || has_vpn;
    if may_be_routing {
        tracing::warn!(
            family = chain_name(family),
            "not filtering forwarded traffic before the next reboot, because another program's \
             NAT rules or VPN may depend on it"
        );
    }
    !may_be_routing
}

impl DataPathState {
    /// Records the families that Shoal is about to enable, and returns whether there are any.
    pub(crate) fn claim_forwarding(&mut self) -> io::Result<bool> {
        if self.forwarding.unrelated == UnrelatedTraffic::Unmanaged {
            return Ok(false);
        }

        let off = enter(&self.namespace, || Ok(sysctl::families_without_forwarding()))?;
        let known = &self.forwarding.claimed;
        let is_ours = |family: &Family| off.contains(family) || known.contains(family);
        let claimed: Vec<Family> = Family::ALL.into_iter().filter(is_ours).collect();
        if claimed != *known {
            self.forwarding.record(claimed)?;
        }
        Ok(!off.is_empty())
    }

    /// Call this once the host's tables are in place.
    pub(crate) fn enable_forwarding(&self) -> io::Result<()> {
        if self.forwarding.unrelated == UnrelatedTraffic::Unmanaged {
            return Ok(());
        }

        let mut claimed = self.forwarding.claimed.iter().copied();
        enter(&self.namespace, || claimed.try_for_each(sysctl::enable_forwarding))
    }

    /// Returns `None` if nothing is to be filtered.
    pub(crate) fn forwarding_table(&self) -> Option<ForwardingTable> {
        let links = || self.host.links().keys();
        let prefixes = links().filter_map(|name| prefix_of_gateway(name));
        self.forwarding.is_filtering().then(|| ForwardingTable {
            families: self.forwarding.claimed.clone(),
            own_prefixes: prefixes.map(str::to_owned).collect(),
            named_bridges: self.named_bridges(),
            lookalikes: links().filter(|name| is_lookalike(name)).cloned().collect(),
        })
    }

    /// Returns the bridges of local networks whose names the user chose.
    pub(crate) fn named_bridges(&self) -> BTreeSet<String> {
        let all = self.planner.bridges().keys();
        all.filter(|name| !name.starts_with(&self.names.link_prefix)).cloned().collect()
    }

    /// Removes the filter of an earlier daemon if the setting has changed since.
    pub(crate) fn remove_unwanted_forwarding_filter(&mut self) -> io::Result<()> {
        match self.forwarding.unrelated {
            UnrelatedTraffic::Drop | UnrelatedTraffic::Unmanaged => Ok(()),
            UnrelatedTraffic::Forward => self.host.remove_table(INET, NAME),
        }
    }

    /// Turns forwarding off again, once this instance's links are gone. If others have come to rely
    /// on it, both forwarding and the filter stay.
    pub(crate) fn release_forwarding(&mut self) -> io::Result<()> {
        let needs_it = |name: &str| has_guests(name) || prefix_of_gateway(name).is_some();
        let is_needed = self.host.refresh_links()?.iter().any(|link| needs_it(&link.name));
        if is_needed || !self.forwarding.is_filtering() {
            return Ok(());
        }

        let mut claimed = self.forwarding.claimed.iter().copied();
        enter(&self.namespace, || claimed.try_for_each(sysctl::disable_forwarding))?;
        self.host.remove_table(INET, NAME)?;
        self.forwarding.record(Vec::new())
    }
}
