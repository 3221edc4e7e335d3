//! Says how to let a port through a chain that drops it, in the language of whoever manages that.
//!
//! Following the advice must not lift a ban. For example, if a chain bans an address and then drops
//! by its policy, the new rule goes to its end and not to its start.

use linux_net::nft::table::BaseChain;
use linux_net::nft::{INET, V6_ONLY};
use types::PortProtocol;

use super::admission::Closer;
use super::host_firewall::FIREWALLD;
use super::iptables_legacy::LEGACY_PREFIX;
use crate::host::{FirewallKind, UFW_CHAIN};

const IPTABLES_TABLES: [&str; 5] = ["raw", "mangle", "nat", "filter", "security"];

#[derive(Clone, Copy)]
enum Position {
    First,
    Last,
}

/// What a rule matches, for each of the two tools.
struct Test {
    nft: String,
    iptables: String,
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
            return self.way_to_accept(protocol, port);
        };
        format!("run `{command}`")
    }

    /// For a chain that the packets pass on their way to `link`. After the translation the rule
    /// doesn't name the port, because such a rule would override the input rules too.
    pub(super) fn way_to_unblock(
        &self,
        (protocol, port): (PortProtocol, u16),
        link: &str,
    ) -> String {
        let command = |position, nft: String, iptables: String| {
            accept_command(self.chain, position, &Test { nft, iptables })
        };
        if self.chain.is_before_dnat() {
            self.way_to_accept(protocol, port)
        } else if self.chain.is_after_dnat {
            // Its bans still apply, since it counts as an input chain.
            let iptables = "-m conntrack --ctstate DNAT".to_owned();
            format!("run `{}`", command(Position::First, "ct status dnat".to_owned(), iptables))
        } else if self.is_policy {
            let [requests, replies] =
                [("oifname", "-o"), ("iifname", "-i")].map(|(nft, iptables)| {
                    command(Position::Last, format!("{nft} {link}"), format!("{iptables} {link}"))
                });
            format!("run `{requests}; {replies}`")
        } else {
            self.way_past_rule()
        }
    }

    fn way_to_accept(&self, protocol: PortProtocol, port: u16) -> String {
        let position = match (self.has_bans, self.is_policy) {
            (false, _) => Position::First,
            (true, true) => Position::Last,
            (true, false) => return self.way_past_rule(),
        };
        let name = protocol.name();
        let test = Test {
            nft: format!("{name} dport {port}"),
            iptables: format!("-p {name} --dport {port}"),
        };
        format!("run `{}`", accept_command(self.chain, position, &test))
    }

    fn way_past_rule(&self) -> String {
        // A chain of iptables-legacy goes by its offset.
        let name = self.dropped_in.as_ref().filter(|name| name.parse::<usize>().is_err());
        let place = name.map_or_else(
            || format!("below chain {}", self.chain.name),
            |it| format!("in chain {it}"),
        );
        format!(
            "accept it just before the rule that drops it, {place} of table {}",
            self.chain.table
        )
    }
}

/// iptables refuses to list a table of its own in which `nft` has added a rule.
fn accept_command(chain: &BaseChain, position: Position, test: &Test) -> String {
    let BaseChain { family, table, name, .. } = chain;
    let (verb, option) = match position {
        Position::First => ("insert", "-I"),
        Position::Last => ("add", "-A"),
    };
    let (nft_family, tool) = match *family {
        INET => ("inet", None),
        V6_ONLY => ("ip6", Some("ip6tables")),
        _ => ("ip", Some("iptables")),
    };

    let rule = format!("{option} {name} {} -j ACCEPT", test.iptables);
    let is_of_iptables =
        IPTABLES_TABLES.contains(&table.as_str()) && !name.contains(char::is_lowercase);
    match (tool, table.strip_prefix(LEGACY_PREFIX)) {
        (Some(tool), Some(table)) => format!("{tool}-legacy -t {table} {rule}"),
        (Some(tool), None) if is_of_iptables && table == "filter" => format!("{tool} {rule}"),
        (Some(tool), None) if is_of_iptables => format!("{tool} -t {table} {rule}"),
        _ => format!("nft {verb} rule {nft_family} {table} {name} {} accept", test.nft),
    }
}
