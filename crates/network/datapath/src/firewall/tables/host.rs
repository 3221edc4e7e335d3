//! The host's nftables table, which forwards published ports, masquerades outbound traffic and
//! filters VXLAN.
//!
//! Packets that have nothing to do with Shoal pass without a verdict.

use linux_net::connection_limits::{ProtocolTimeouts, SAMPLE_SET, TIMEOUTS};
use linux_net::nft::expression::{Family, PayloadBase, Rule};
use linux_net::nft::table::{Chain, Table};
use linux_net::nft::{INET, hook, priority};
use netplan::{MeshSubnets, set};

use super::{
    NUMBER_PART, PORT_PART, PROTOCOL_PART, TCP, UDP, address_part, bytes, for_family, members, seen,
};
use super::{access, bridge};

/// The parameters of the host's table.
#[derive(Clone, Debug)]
pub(crate) struct HostTable<'a> {
    pub(crate) name: &'a str,
    /// The host's end of its link to the mesh.
    pub(crate) gateway: &'a str,
    /// How the names of Shoal's links start.
    pub(crate) link_prefix: &'a str,
    pub(crate) links: MeshSubnets,
    /// The cluster's VXLAN port, once it is known.
    pub(crate) vxlan_port: Option<u16>,
    /// The kernel supports conntrack timeout objects.
    pub(crate) has_timeouts: bool,
}

impl HostTable<'_> {
    pub(crate) fn table(&self) -> Table {
        let sets = Family::ALL.into_iter().flat_map(|family| {
            let address = address_part(family);
            let bound = for_family(family, set::BOUND4, set::BOUND6);
            let sources = for_family(family, set::MEMBERS4, set::MEMBERS6);
            [
                bytes(bound, &[address, PROTOCOL_PART, PORT_PART], &[address]),
                members(sources, &[address, NUMBER_PART]),
                seen(
                    for_family(family, STRANGERS4, STRANGERS6),
                    &[address, NUMBER_PART],
                    SAMPLE_SET,
                ),
            ]
        });
        let mut sets: Vec<super::Set> = sets.collect();
        sets.push(members(set::PORTS, &[PROTOCOL_PART, PORT_PART]));
        sets.push(members(set::VNIS, &[NUMBER_PART]));
        sets.push(members(set::SEALED, &[NUMBER_PART]));
        let pre = hook::PREROUTING;
        let out = hook::OUTPUT;
        let mut chains = vec![
            Chain::plain("publish", self.publish_rules()),
            Chain::plain("bound", self.bound_rules()),
            Chain::plain("bridged", self.bridged_rules()),
            Chain::plain("foreign", unknown_sender_rules(None)),
            Chain::plain("clear", unknown_sender_rules(Some(CLEAR_IN))),
            Chain::base("first", "filter", pre, priority::FIRST, self.first_rules()),
            Chain::base("sent", "filter", out, priority::FIRST, self.sent_rules()),
            Chain::base(
                "path_mtu",
                "filter",
                hook::INPUT,
                priority::FILTER,
                vec![path_mtu_guard()],
            ),
            Chain::base("pre", "nat", pre, priority::DESTINATION, prerouting_rules()),
            Chain::base("out", "nat", out, priority::DESTINATION, self.output_rules()),
            Chain::base(
                "post",
                "nat",
                hook::POSTROUTING,
                priority::SOURCE,
                self.postrouting_rules(),
            ),
        ];
        sets.extend(bridge::sets());
        chains.extend(bridge::chains(self.gateway, self.vxlan_port));
        sets.extend(access::sets());
        chains.extend(access::chains(self.link_prefix));
        let time_outs = if self.has_timeouts { TIMEOUTS.to_vec() } else { Vec::new() };
        Table::new(INET, self.name, sets, time_outs, chains).with_counters(&[CLEAR_IN, CLEAR_OUT])
    }

    fn first_rules(&self) -> Vec<Rule> {
        // Traffic from our link must not reach services that listen only on loopback.
        let mut rules = vec![
            Rule::for_family(Family::V4).in_link(self.gateway).with_loopback_destination().drop(),
        ];
        rules.extend(bridge::loopback_guards());
        if let Some(port) = self.vxlan_port {
            rules.push(unencrypted(port).jump("clear"));
            rules.extend(Family::ALL.into_iter().map(|family| unknown_sender(family, port)));
        }
        rules.extend(self.untracked_rules());
        rules
    }

    /// Returns the rules that drop outgoing packets which should have been encrypted.
    fn sent_rules(&self) -> Vec<Rule> {
        let sealed = self.vxlan_port.map(|port| unencrypted(port).count(CLEAR_OUT).drop());
        // A host that has moved may be in another site. Unlike IPv4, IPv6 would still send from the
        // address that it has lost.
        let moved = self.vxlan_port.map(|port| {
            let rule = vxlan(Rule::for_family(Family::V6), port);
            let own = rule.load(PayloadBase::Transport, 8 + 4, 3, 0).in_set(set::VNIS, 0);
            own.match_foreign_source().drop()
        });
        sealed.into_iter().chain(moved).chain(self.untracked_rules()).collect()
    }

    fn untracked_rules(&self) -> Vec<Rule> {
        let port = self.vxlan_port;
        let rule = |port: u16| vxlan(Rule::new(), port).notrack();
        port.into_iter().map(rule).collect()
    }

    /// Returns the rules that forward published ports to the mesh, keeping the client's address.
    fn publish_rules(&self) -> Vec<Rule> {
        let mut rules = self.timeout_rules(Rule::new);
        let v4 = self.links.mesh_v4().octets();
        let v6 = self.links.mesh_v6().octets();
        rules.push(Rule::for_family(Family::V4).value(0, &v4).dnat(Family::V4, 0, None));
        rules.push(Rule::for_family(Family::V6).value(0, &v6).dnat(Family::V6, 0, None));
        rules
    }

    /// Returns the rules for ports that are published on a single address.
    fn bound_rules(&self) -> Vec<Rule> {
        let found = |family: Family, rule: Rule| {
            let rule = rule.destination(family, 0).load_protocol_and_port(family.registers());
            rule.map(for_family(family, set::BOUND4, set::BOUND6), 0, 0)
        };
        let lead = |family: Family| self.dnat_rules(family, None, |rule| found(family, rule));
        Family::ALL.into_iter().flat_map(lead).collect()
    }

    /// Returns the rules for ports that lead straight to a container on a bridge.
    fn bridged_rules(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for family in Family::ALL {
            let port = Some(family.registers());
            rules.extend(self.dnat_rules(family, port, |rule| {
                let rule = rule.destination(family, 0).load_protocol_and_port(family.registers());
                rule.map(for_family(family, set::BRIDGED_AT4, set::BRIDGED_AT6), 0, 0)
            }));
            rules.extend(self.dnat_rules(family, port, |rule| {
                let rule = rule.load_protocol_and_port(0);
                rule.map(for_family(family, set::BRIDGED4, set::BRIDGED6), 0, 0)
            }));
        }
        rules
    }

    /// Returns the rules that translate to the address, and possibly the port, that `look_up`
    /// loads.
    fn dnat_rules(
        &self,
        family: Family,
        port: Option<u32>,
        look_up: impl Fn(Rule) -> Rule,
    ) -> Vec<Rule> {
        if !self.has_timeouts {
            return vec![look_up(Rule::for_family(family)).dnat(family, 0, port)];
        }
        let rule = |object: &ProtocolTimeouts| {
            let rule = look_up(Rule::for_family(family).protocol(object.protocol));
            rule.set_timeouts(object.name).dnat(family, 0, port)
        };
        TIMEOUTS.iter().map(rule).collect()
    }

    fn timeout_rules(&self, about: impl Fn() -> Rule) -> Vec<Rule> {
        if self.has_timeouts { super::timeout_rules(about) } else { Vec::new() }
    }

    /// Returns the rules for the node's own connections. IPv6 cannot leave the loopback interface,
    /// so netd forwards ::1.
    fn output_rules(&self) -> Vec<Rule> {
        let mut localhost = [0; 16];
        localhost[15] = 1;
        let mut rules = vec![
            Rule::for_family(Family::V6)
                .destination(Family::V6, 0)
                .equals(0, &localhost)
                .return_from_chain(),
        ];
        rules.extend(published_rules());
        rules
    }

    fn postrouting_rules(&self) -> Vec<Rule> {
        let outwards = || Rule::new().in_link(self.gateway).not_out_link(self.gateway);
        let mut rules = vec![
            Rule::for_family(Family::V4).out_link(self.gateway).with_loopback_source().masquerade(),
        ];
        rules.extend(self.timeout_rules(outwards));
        rules.push(outwards().masquerade());
        rules.extend(bridge::masquerade_rules(self.gateway));
        rules
    }
}

/// A neighbour can address a frame to 127.0.0.1. Translating it would expose the ports that are
/// published on loopback only.
fn prerouting_rules() -> Vec<Rule> {
    let mut rules =
        vec![Rule::for_family(Family::V4).with_loopback_destination().return_from_chain()];
    rules.extend(access::skip_rules());
    rules.extend(published_rules());
    rules
}

/// Drops a node's own "packet too big" about a datagram for one of its published ports. The kernel
/// would apply the mesh's MTU to VXLAN too, which can't be fragmented over IPv6, so all overlays
/// between the two nodes would stall. TCP is clamped, so errors about it come from a real link.
fn path_mtu_guard() -> Rule {
    const PACKET_TOO_BIG: u8 = 2;
    const QUOTED_PROTOCOL_OFFSET: u32 = 8 + 6;
    const QUOTED_DESTINATION_OFFSET: u32 = 8 + 24;

    Rule::for_family(Family::V6)
        .protocol(libc::IPPROTO_ICMPV6 as u8)
        .load(PayloadBase::Transport, 0, 1, 0)
        .equals(0, &[PACKET_TOO_BIG])
        .load(PayloadBase::Transport, QUOTED_PROTOCOL_OFFSET, 1, 0)
        .differs(0, &[TCP])
        .load(PayloadBase::Transport, QUOTED_DESTINATION_OFFSET, Family::V6.bytes(), 0)
        .in_set(set::NODES6, 0)
        .source(Family::V6, 0)
        .in_set(set::NODES6, 0)
        .match_foreign_source()
        .drop()
}

/// A container keeps its port if a service publishes the same one later, so its rules come first.
fn published_rules() -> Vec<Rule> {
    vec![
        Rule::new().match_local_destination().jump("bridged"),
        Rule::new()
            .match_local_destination()
            .load_protocol_and_port(0)
            .in_set(set::PORTS, 0)
            .jump("publish"),
        Rule::new().match_local_destination().jump("bound"),
    ]
}

/// Matches VXLAN packets with one of Shoal's VNIs from a sender that is not on that network.
fn unknown_sender(family: Family, port: u16) -> Rule {
    let vni = family.registers();
    vxlan(Rule::for_family(family), port)
        .load(PayloadBase::Transport, 8 + 4, 3, vni)
        .in_set(set::VNIS, vni)
        .source(family, 0)
        .not_in_set(for_family(family, set::MEMBERS4, set::MEMBERS6), 0)
        .jump("foreign")
}

/// Matches unencrypted packets with the VNI of an encrypted network.
fn unencrypted(port: u16) -> Rule {
    vxlan(Rule::new(), port).load(PayloadBase::Transport, 8 + 4, 3, 0).in_set(set::SEALED, 0)
}

/// Returns the rules that drop a packet and remember its sender for a while, so that a peer behind
/// an unexpected address can be reported.
fn unknown_sender_rules(counter: Option<&str>) -> Vec<Rule> {
    let remember = |family: Family| {
        let rule = Rule::for_family(family).source(family, 0);
        let rule = rule.load(PayloadBase::Transport, 8 + 4, 3, family.registers());
        rule.add_to_set(for_family(family, STRANGERS4, STRANGERS6), 0)
    };
    let last = counter.map_or_else(Rule::new, |counter| Rule::new().count(counter)).drop();
    Family::ALL.into_iter().map(remember).chain([last]).collect()
}

/// Counts the unencrypted packets of encrypted networks that were dropped on the way in.
pub(crate) const CLEAR_IN: &str = "clear_in";
pub(crate) const CLEAR_OUT: &str = "clear_out";

/// Holds the source and the VNI of dropped packets.
pub(crate) const STRANGERS4: &str = "foreign4";
pub(crate) const STRANGERS6: &str = "foreign6";

fn vxlan(rule: Rule, port: u16) -> Rule {
    rule.protocol(UDP).load(PayloadBase::Transport, 2, 2, 0).equals(0, &port.to_be_bytes())
}
