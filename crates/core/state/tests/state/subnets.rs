//! Tests the search for free and overlapping subnets.

use std::sync::Arc;

use base::{Id, IdGenerator};
use ipnet::IpNet;
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, verify};
use testkit::{fixture, node_id};
use types::{IpamPool, NetworkId, NetworkSpec, nets_overlap};

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

#[test]
fn the_first_gap_is_used() {
    let view = fixture("node a ready").view;
    for (nets, pool, length, want) in [
        (&[][..], "10.0.0.0/8", 24, Some("10.0.0.0/24")),
        (&["10.0.0.0/24"], "10.0.0.0/8", 24, Some("10.0.1.0/24")),
        (&["10.0.0.0/24", "10.0.1.128/25"], "10.0.0.0/8", 24, Some("10.0.2.0/24")),
        (&["10.0.0.0/16"], "10.0.0.0/8", 24, Some("10.1.0.0/24")),
        (&["10.0.0.0/8"], "10.0.0.0/8", 24, None),
        (&["10.0.0.0/25"], "10.0.0.0/24", 25, Some("10.0.0.128/25")),
        (&["fd00::/64"], "fd00::/48", 64, Some("fd00:0:0:1::/64")),
        (&["0.0.0.0/1"], "fd00::/48", 64, Some("fd00::/64")),
        (&["ffff::/16"], "ffff::/48", 64, None),
        (&[], "10.0.0.0/24", 8, None),
    ] {
        let taken = Vec::from_iter(nets.iter().copied().map(net));
        assert_eq!(view.free_subnet(net(pool), length, &taken), want.map(net), "{nets:?} {pool}");
    }
}

#[test]
fn the_index_agrees_with_a_scan_of_all_networks_and_routes() {
    let pool = net("10.0.0.0/20");
    let mut random = IdGenerator::new(5);
    let mut view = fixture("node a ready\nnode b ready").view;
    for step in 1..=300 {
        let mut subnet = || {
            let length = 22 + random.random_below(4);
            net(&format!("10.0.{}.128/{length}", random.random_below(16))).trunc()
        };
        let wanted = subnet();
        let routes = vec![subnet(), subnet()];
        let id = NetworkId(Id::from_u128(1_000 + u128::from(random.random_below(8))).unwrap());

        let change = if step % 4 == 0 {
            let id = node_id(if step % 8 == 0 { "a" } else { "b" });
            let mut description = Box::new(view.node(id).unwrap().description.clone());
            description.data_path.routes = routes;
            Change::DescribeNode { id, description }
        } else if view.network(id).is_some() {
            Change::RemoveNetwork(id)
        } else {
            let ipam = vec![IpamPool { subnet: Some(wanted), ..IpamPool::default() }];
            let spec = NetworkSpec { name: format!("n{step}"), ipv4: true, ipam, ..<_>::default() };
            Change::CreateNetwork { id, spec: Arc::new(spec) }
        };

        let requested = |view: &state::Snapshot| {
            Vec::from_iter(view.networks().filter_map(|network| network.spec.ipam[0].subnet))
        };
        let must_fail = matches!(change, Change::CreateNetwork { .. })
            && requested(&view).into_iter().any(|other| nets_overlap(other, wanted));
        let author = if step % 4 == 0 { ChangeAuthor::Dispatch } else { ChangeAuthor::Api };
        let stamp = EntryStamp { index: view.index() + 1, time: view.time() };
        let result = view.apply(stamp, &ChangeSet::one(author, change), &mut Vec::new());
        assert_eq!(result.is_err(), must_fail, "step {step}: {result:?}");
        verify(&view).unwrap();

        let mut used = requested(&view);
        used.extend(view.nodes().flat_map(|node| node.description.data_path.routes.clone()));
        let is_free = |it: &IpNet| used.iter().all(|other| !nets_overlap(*other, *it));
        assert_eq!(view.free_subnet(pool, 24, &[]), pool.subnets(24).unwrap().find(is_free));
    }
}
