//! Says how to let a port through a chain that drops it, in the language of whoever manages that.
//!
//! Following the advice must not lift a ban, nor one that is added later. For example, fail2ban's
//! chain is at the start of `INPUT` even while it is empty, so a new rule never goes there.

use linux_net::nft::table::BaseChain;
use linux_net::nft::{INET, V6_ONLY};
use types::PortProtocol;

use super::admission::Closer;
use super::host_firewall::FIREWALLD;
use super::iptables_legacy::LEGACY_PREFIX;
use crate::host::{FirewallKind, UFW_CHAIN};

const IPTABLES_TABLES: [&str; 5] = ["raw", "mangle", "nat", "filter", "security"];

/// What a rule matches, for each of the two tools.
struct Test {
    nft: String,
    iptables: String,
}

impl Test {
    fn port(protocol: PortProtocol, port: u16) -> Self {
        let name = protocol.name();
        Self { nft: format!("{name} dport {port}"), iptables: format!("-p {name} --dport {port}") }
    }
}

impl Closer<'_> {
    /// For an input chain.
    pub(super) fn way_to_allow(&self, protocol: PortProtocol, port: u16) -> String {
        // These front ends add their rules behind an explicit drop, where they have no effect.
        let is_explicit = |name: &&String| {
            name.ends_with("-user-input") || name.ends_with("_deny") || name.ends_with("_pre")
        };
        if let Some(name) = self.dropped_in.as_ref().filter(is_explicit) {
            return format!("remove the rule that denies it (chain {name}), and allow it");
        }

        let command = if self.chain.table == FIREWALLD {
            let zone = self.dropped_in.as_ref().and_then(|name| name.strip_prefix("filter_IN_"));
            let zone = zone.map(|zone| format!("--zone={zone} ")).unwrap_or_default();
            let command = FirewallKind::Firewalld.allow_command(protocol, &[port]);
            command.replace("--add", &(zone + "--add"))
        } else if [UFW_CHAIN, "ufw6-before-input"].iter().any(|it| self.table.has_rules_in(it)) {
            FirewallKind::Ufw.allow_command(protocol, &[port])
        } else {
            return self.way_to_accept(&[Test::port(protocol, port)]);
        };
        format!("run `{command}`")
    }

    /// For a chain that the packets pass on their way to `link`. The rule opens no other port. A
    /// forward rule names the link, because it would otherwise override the input rules too.
    pub(super) fn way_to_unblock(
        &self,
        (protocol, port): (PortProtocol, u16),
        link: &str,
    ) -> String {
        let name = protocol.name();
        let called = |nft: &str, iptables: &str| Test {
            nft: format!("{nft} meta l4proto {name} ct original proto-dst {port}"),
            iptables: format!("-p {name} -m conntrack --ctorigdstport {port} {iptables}"),
        };
        let requests = called(&format!("oifname {link}"), &format!("-o {link}"));
        if self.chain.is_before_dnat() {
            self.way_to_accept(&[Test::port(protocol, port)])
        } else if self.chain.is_after_dnat {
            self.way_to_accept(&[called("ct status dnat", "--ctstate DNAT")])
        } else if self.is_policy {
            let replies = called(&format!("iifname {link}"), &format!("-i {link}"));
            self.way_to_accept(&[requests, replies])
        } else {
            self.way_to_accept(&[requests])
        }
    }

    /// Only the administrator can tell a ban from other rules, and a rule's number changes whenever
    /// one is added. So the command leaves the number open.
    fn way_to_accept(&self, tests: &[Test]) -> String {
        // A user's chain of iptables-legacy goes by its offset.
        let is_named = |name: &&str| name.parse::<usize>().is_err();
        let name = match self.dropped_in.as_deref().filter(|_| !self.is_policy) {
            Some(name) => Some(name).filter(is_named).unwrap_or("CHAIN"),
            None => &self.chain.name,
        };
        let commands = Vec::from_iter(tests.iter().map(|test| self.accept_command(name, test)));
        let commands = commands.join("; ");
        if self.is_policy {
            return format!("run `{commands}`");
        }

        // A ban may share a chain that logs and drops.
        let jump = match name == self.chain.name {
            true => String::new(),
            false => format!(" or use {name} as its target"),
        };
        format!(
            "run `{commands}` (N is the number or handle of the rule in {name} that drops it; no \
             ban may follow that rule{jump})"
        )
    }

    /// iptables refuses to list a table of its own in which `nft` has added a rule.
    fn accept_command(&self, name: &str, test: &Test) -> String {
        let BaseChain { family, table, name: base, .. } = self.chain;
        let (nft_family, tool) = match *family {
            INET => ("inet", None),
            V6_ONLY => ("ip6", Some("ip6tables")),
            _ => ("ip", Some("iptables")),
        };
        let chain = format!("{nft_family} {table} {name}");
        let (nft_place, place) = match self.is_policy {
            true => (format!("add rule {chain}"), format!("-A {name}")),
            false => (format!("insert rule {chain} handle N"), format!("-I {name} N")),
        };

        let rule = format!("{place} {} -j ACCEPT", test.iptables);
        let is_of_iptables =
            IPTABLES_TABLES.contains(&table.as_str()) && !base.contains(char::is_lowercase);
        match (tool, table.strip_prefix(LEGACY_PREFIX)) {
            (Some(tool), Some(table)) => format!("{tool}-legacy -t {table} {rule}"),
            (Some(tool), None) if is_of_iptables && table == "filter" => format!("{tool} {rule}"),
            (Some(tool), None) if is_of_iptables => format!("{tool} -t {table} {rule}"),
            _ => format!("nft {nft_place} {} accept", test.nft),
        }
    }
}
