//! The nftables tables of the mesh namespace, which balance published ports and route their
//! replies.
//!
//! The mesh forwards only replies, traffic that it translated itself, traffic from other nodes to a
//! published target of a local task, and outbound traffic of tasks.
//!
//! Only the node that the client connected to does DNAT. The task's node stores that node in the
//! connection's mark, and sends replies back to it. The last bytes of a node's MAC address are its
//! mark, so they are copied from the first packet and written into each reply.

use std::net::IpAddr;

use linux_net::nft::expression::{
    ConntrackKey, ESTABLISHED, Family, Meta, NEW, PayloadBase, RELATED, Rule,
};
use linux_net::nft::table::{Chain, Hook, Table};
use linux_net::nft::{INET, NETDEV, hook, priority};
use netplan::{FAR_MARK, HOST_MARK, MARK, MARK_MASK, link, set};

use super::overlay::hairpin;
use super::{
    LINK_PART, NUMBER_PART, OWN_TABLE, PORT_PART, PROTOCOL_PART, UDP, address_part, bytes,
    class_chains, classes, flows, for_family, members,
};
use crate::firewall::user_namespace::can_clamp_segments;

/// A VXLAN device, and the upper byte of the marks of the connections that come in on it.
type Device = (&'static str, u32);
const DEVICES: [Device; 2] = [(link::VXLAN, MARK), (link::FAR_VXLAN, FAR_MARK)];

/// `vxlan_port` is the cluster's port, once it is known. It is blocked, so that no container can
/// pose as a node. `has_far` adds the rules for the device to other sites.
pub(crate) fn table(gateways: &[IpAddr], vxlan_port: Option<u16>, has_far: bool) -> Table {
    let devices = if has_far { &DEVICES[..] } else { &DEVICES[..1] };
    let mut chains = class_chains(slot);
    chains.push(Chain::plain("find", Family::ALL.into_iter().map(find).collect()));
    let pre = hook::PREROUTING;
    let post = hook::POSTROUTING;
    chains.push(Chain::base("raw", "filter", pre, priority::RAW, first_rules(devices)));
    chains.push(Chain::base(
        "marks",
        "filter",
        pre,
        priority::MANGLE,
        devices.iter().flat_map(mark_rules).collect(),
    ));
    chains.push(Chain::base("pre", "nat", pre, priority::DESTINATION, prerouting_rules(devices)));
    let translated = flows::record_udp_backends().into_iter().chain(host_mark_rules()).collect();
    chains.push(Chain::base("to_host", "filter", pre, priority::FILTER, translated));
    chains.push(flows::untrack_sent_probes());
    // Clients on the internet often lose the ICMP errors that would tell them the smaller MTU.
    let clamp = can_clamp_segments().then(|| Rule::new().clamp_segment_size());
    let forward = clamp.into_iter().chain(forward_rules(vxlan_port, devices)).collect();
    chains.push(Chain::base("forward", "filter", hook::FORWARD, priority::FILTER, forward));
    let mut after: Vec<Rule> =
        Family::ALL.into_iter().filter_map(|family| hairpin(family, gateways)).collect();
    after.push(Rule::new().in_links(link::TASK_PREFIX).out_link(link::UP).masquerade());
    chains.push(Chain::base("post", "nat", post, priority::SOURCE, after));
    Table::new(INET, OWN_TABLE, sets(), Vec::new(), chains)
}

fn sets() -> Vec<super::Set> {
    let mut sets = vec![
        members(set::OUTWARD, &[LINK_PART]),
        members(set::GUARDED, &[PROTOCOL_PART, PORT_PART]),
        members(set::NARROW, &[PROTOCOL_PART, PORT_PART]),
    ];
    sets.extend(flows::udp_backend_sets());
    for family in Family::ALL {
        let address = address_part(family);
        let port = [PROTOCOL_PART, PORT_PART];
        sets.push(classes(for_family(family, set::PUBLISHED4, set::PUBLISHED6), &port));
        sets.push(bytes(
            for_family(family, set::TARGET4, set::TARGET6),
            &[PROTOCOL_PART, PORT_PART, NUMBER_PART],
            &[address, PORT_PART],
        ));
        let bound = [address, PROTOCOL_PART, PORT_PART];
        sets.push(bytes(for_family(family, set::HELD4, set::HELD6), &bound, &[address, PORT_PART]));
        sets.push(members(for_family(family, set::OPEN4, set::OPEN6), &bound));
        let local = for_family(family, set::LOCAL4, set::LOCAL6);
        sets.push(members(local, &[address, PROTOCOL_PART, PORT_PART]));
        sets.push(members(for_family(family, set::SOURCE4, set::SOURCE6), &[LINK_PART, address]));
        sets.push(members(for_family(family, set::NODES4, set::NODES6), &[address]));
        sets.push(members(for_family(family, set::MANAGERS4, set::MANAGERS6), &[address]));
        sets.push(members(for_family(family, set::SELF4, set::SELF6), &[address, address]));
    }
    sets
}

fn slot(family: Family, class: u32) -> Rule {
    let port = family.registers();
    Rule::for_family(family)
        .load_protocol_and_port(0)
        .random(class, 2)
        .map(for_family(family, set::TARGET4, set::TARGET6), 0, 0)
        .dnat(family, 0, Some(port))
}

fn find(family: Family) -> Rule {
    Rule::for_family(family)
        .load_protocol_and_port(0)
        .verdict_map(for_family(family, set::PUBLISHED4, set::PUBLISHED6), 0)
}

/// Conntrack zones separate two connections of one client that came through different nodes.
/// Spoofed source addresses are dropped.
fn first_rules(devices: &[Device]) -> Vec<Rule> {
    let zone = |(name, _): &Device| {
        Rule::new()
            .in_link(name)
            .load(PayloadBase::Link, SOURCE_MAC_OFFSET + 4, 2, 0)
            .swap_bytes(0, 2)
            .set_original_zone(0)
    };
    let own = Family::ALL.into_iter().map(|family| {
        Rule::for_family(family)
            .in_links(link::TASK_PREFIX)
            .meta(Meta::InLink, 0)
            .source(family, 4)
            .not_in_set(for_family(family, set::SOURCE4, set::SOURCE6), 0)
            .drop()
    });
    let probes = [flows::untrack_received_probes()];
    probes.into_iter().chain(devices.iter().map(zone)).chain(own).collect()
}

fn mark_rules((name, mark): &Device) -> Vec<Rule> {
    let remember = Rule::new()
        .in_link(name)
        .state(NEW)
        .load(PayloadBase::Link, SOURCE_MAC_OFFSET + 2, 4, 0)
        .swap_bytes(0, 4)
        .set_conntrack_mark(0);
    let back = Rule::new()
        .not_in_link(name)
        .match_reply()
        .load_conntrack(ConntrackKey::Mark, 0)
        .mask(0, 1, &MARK_MASK.to_ne_bytes())
        .equals(1, &mark.to_ne_bytes())
        .set_mark(0);
    vec![remember, back]
}

/// Marks the replies to the host's clients, and the tasks' outbound traffic. Their destination is
/// outside, even if the ingress network has the same address. These rules run after DNAT.
fn host_mark_rules() -> Vec<Rule> {
    let mark = HOST_MARK.to_ne_bytes();
    vec![
        Rule::new().state(NEW).in_link(link::UP).value(0, &mark).set_conntrack_mark(0),
        Rule::new()
            .match_reply()
            .load_conntrack(ConntrackKey::Mark, 0)
            .equals(0, &mark)
            .set_mark(0),
        Rule::new().match_reply().accept(),
        Rule::new().match_dnat().accept(),
        Rule::new()
            .in_links(link::TASK_PREFIX)
            .state(NEW | ESTABLISHED | RELATED)
            .value(0, &mark)
            .set_mark(0),
    ]
}

/// Returns the rules that look up published ports, for all packets from the host and for those that
/// a task sends to a node's address. Ports on single addresses come first.
fn prerouting_rules(devices: &[Device]) -> Vec<Rule> {
    let mut rules: Vec<Rule> =
        Family::ALL.into_iter().map(|it| host_port_rule(it, devices)).collect();
    rules.push(Rule::new().in_link(link::UP).match_local_destination().jump("find"));
    rules.extend(Family::ALL.into_iter().map(|family| {
        Rule::for_family(family)
            .in_links(link::TASK_PREFIX)
            .destination(family, 0)
            .load_protocol_and_port(family.registers())
            .in_set(for_family(family, set::OPEN4, set::OPEN6), 0)
            .jump("find")
    }));
    rules.extend(Family::ALL.into_iter().map(|family| {
        Rule::for_family(family)
            .in_links(link::TASK_PREFIX)
            .destination(family, 0)
            .in_set(for_family(family, set::NODES4, set::NODES6), 0)
            .load_protocol_and_port(0)
            .not_in_set(set::NARROW, 0)
            .jump("find")
    }));
    rules
}

/// From the host, packets arrive at the address's alias, and from tasks at the address itself.
fn host_port_rule(family: Family, devices: &[Device]) -> Rule {
    devices
        .iter()
        .fold(Rule::for_family(family), |rule, (name, _)| rule.not_in_link(name))
        .destination(family, 0)
        .load_protocol_and_port(family.registers())
        .map(for_family(family, set::HELD4, set::HELD6), 0, 0)
        .dnat(family, 0, Some(family.registers()))
}

fn forward_rules(vxlan_port: Option<u16>, devices: &[Device]) -> Vec<Rule> {
    let tasks = || Rule::new().in_links(link::TASK_PREFIX);
    let mut rules = vec![
        Rule::new().state(ESTABLISHED | RELATED).accept(),
        tasks().meta(Meta::InLink, 0).not_in_set(set::OUTWARD, 0).reject(),
        Rule::new().match_dnat().accept(),
    ];
    for (name, _) in devices {
        rules.extend(Family::ALL.into_iter().map(|family| {
            Rule::for_family(family)
                .in_link(name)
                .destination(family, 0)
                .load_protocol_and_port(family.registers())
                .in_set(for_family(family, set::LOCAL4, set::LOCAL6), 0)
                .accept()
        }));
    }
    for family in Family::ALL {
        let nodes = for_family(family, set::NODES4, set::NODES6);
        let managers = for_family(family, set::MANAGERS4, set::MANAGERS6);
        rules.extend([nodes, managers].map(|addresses| {
            Rule::for_family(family)
                .in_links(link::TASK_PREFIX)
                .destination(family, 0)
                .in_set(addresses, 0)
                .load_protocol_and_port(0)
                .in_set(set::GUARDED, 0)
                .reject()
        }));
    }
    if let Some(port) = vxlan_port {
        let port = port.to_be_bytes();
        rules.push(
            tasks().protocol(UDP).load(PayloadBase::Transport, 2, 2, 0).equals(0, &port).reject(),
        );
    }
    rules.push(tasks().out_link(link::UP).accept());
    rules.push(tasks().reject());
    rules.push(Rule::new().drop());
    rules
}

/// Gives each reply the MAC address of the node that it returns through.
pub(crate) fn return_table(devices: impl Iterator<Item = Device>) -> Table {
    Table::new(NETDEV, OWN_TABLE, Vec::new(), Vec::new(), devices.map(return_chain).collect())
}

fn return_chain((device, mark): Device) -> Chain {
    let rule = Rule::new()
        .meta(Meta::Mark, 0)
        .mask(0, 1, &MARK_MASK.to_ne_bytes())
        .equals(1, &mark.to_ne_bytes())
        .swap_bytes(0, 4)
        .store(PayloadBase::Link, 2, 4, 0, None)
        .value(0, &[0; 4])
        .set_mark(0);
    let hook = Hook { kind: "filter", number: hook::EGRESS, priority: 0, link: Some(device) };
    let name = if mark == MARK { "back" } else { "back_far" };
    Chain { name: name.to_owned(), hook: Some(hook), rules: vec![rule] }
}

const SOURCE_MAC_OFFSET: u32 = 6;
