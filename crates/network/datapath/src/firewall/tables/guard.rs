//! The tables that keep neighbors and containers away from the addresses behind published ports.
//!
//! They have no elements, so a new release can install them at once. The main tables have to wait
//! for the managers' network map, which a node outside a cluster never gets.

use linux_net::nft::expression::{Family, NEW, Rule};
use linux_net::nft::table::{Chain, Table};
use linux_net::nft::{INET, hook, priority};
use netplan::{MeshSubnets, link};

use crate::instance_names::InstanceNames;
use crate::uplink::RoutedSource;

pub(crate) fn host_table(names: &InstanceNames, sources: &[RoutedSource]) -> Table {
    // The mesh serves every port on its own address, so only the host's DNAT may lead there.
    let to_mesh = || Rule::new().out_link(&names.gateway);
    let forward =
        vec![to_mesh().match_dnat().accept(), to_mesh().match_reply().accept(), to_mesh().drop()];

    // A bridge leaves frames for some reserved MAC addresses to the port that they arrived on,
    // where no rule for the bridge would match them.
    let ports = format!("{}{}", names.link_prefix, link::TASK_PREFIX);
    let first = vec![Rule::new().in_links(&ports).drop()];

    let mut chains = vec![
        Chain::base("first", "filter", hook::PREROUTING, priority::FIRST, first),
        Chain::base("forward", "filter", hook::FORWARD, priority::FILTER, forward),
    ];
    chains.extend(super::uplinks::reply_chain(&names.gateway, sources));
    Table::new(INET, &names.guard_table, Vec::new(), Vec::new(), chains).self_contained()
}

/// The mesh translates before it routes. A container could otherwise reach a port on the host's
/// loopback by sending to that address or to its alias.
pub(crate) fn mesh_table(links: MeshSubnets) -> Table {
    let from_container = |family| Rule::for_family(family).in_links(link::TASK_PREFIX);
    let mut rules = vec![from_container(Family::V4).with_loopback_destination().drop()];
    rules.extend(links.alias_subnets().map(|subnet| {
        from_container(Family::of(subnet.addr())).with_destination_in(subnet).state(NEW).drop()
    }));

    let chain = Chain::base("pre", "filter", hook::PREROUTING, priority::MANGLE, rules);
    Table::new(INET, "shoal-guard", Vec::new(), Vec::new(), vec![chain]).self_contained()
}
