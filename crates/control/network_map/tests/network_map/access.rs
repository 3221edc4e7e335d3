//! Tests that a node gets only what it may see, whichever slices it claims to have.

use slices::{BucketHashes, Inventory, Scope};
use types::web::{API_NAME, HTTP, WebPart};
use types::{IssuedPair, NodeRole, Record, RedactedString, WebCertificate};

use super::*;

/// A cluster with a certificate for its API and one for a service. Only `a` is a manager.
fn cluster() -> World {
    let mut world = World::new();
    let text = format!(
        "node a ready role=manager
         node b ready
         node c ready label.shoal.web=false
         node d ready
         service web replicas=1 label.{HTTP}=shop.test:80
         service db replicas=1"
    );
    world.view = fixture(&text).view;
    world.network_map.rebuild(&world.view);

    let cluster = world.view.cluster().unwrap();
    let mut spec = types::ClusterSpec::clone(&cluster.spec);
    spec.labels.insert(API_NAME.into(), "api.test".into());
    let expect = cluster.meta.spec_version;
    world.apply(ChangeAuthor::Api, Change::UpdateCluster { expect, spec: spec.into() });

    for name in ["api.test", "shop.test"] {
        let key = RedactedString(format!("key of {name}"));
        let current = IssuedPair { key, chain: "chain".into(), ..IssuedPair::default() };
        let record = WebCertificate { name: name.into(), current, ..WebCertificate::default() };
        world.apply(ChangeAuthor::Cluster, Change::SetRecord(Record::Certificate(record).into()));
    }
    world.send_updates();
    world
}

fn keys_of(copy: &NodeCopy) -> Vec<&str> {
    let keys = copy.web.values().flatten().filter_map(|part| match &**part {
        WebPart::Certificate { key, .. } => Some(key.0.as_str()),
        _ => None,
    });
    keys.collect()
}

/// Returns what a node gets if it claims to have outdated slices in these scopes.
fn claim(world: &mut World, node: &str, scopes: &[Scope]) -> NodeCopy {
    let slice =
        |scope| slices::Slice::new(slices::SliceKey { scope, item: slices::Item::Network }, []);
    let claims = scopes.iter().map(|scope| (*scope, BucketHashes::of([&slice(*scope)])));
    let sent = SentNetworkMap::new(Some(Inventory(claims.collect())), false);

    let mut session = Session { sent, ..Session::default() };
    world.update(node_id(node), &mut session);
    session.copy
}

#[test]
fn keys_go_only_to_the_nodes_that_serve_them() {
    let mut world = cluster();
    let both = vec!["key of api.test", "key of shop.test"];
    for (node, keys) in [("a", both), ("b", vec!["key of shop.test"]), ("c", vec![])] {
        assert_eq!(keys_of(world.map_of(node)), keys, "{node}");
        assert_eq!(keys_of(&claim(&mut world, node, &[Scope::Web])), keys, "{node}");
    }
}

#[test]
fn a_node_drops_the_keys_that_it_may_no_longer_have() {
    for is_connected in [true, false] {
        let mut world = cluster();
        for name in ["a", "b"] {
            let node = world.view.node(node_id(name)).unwrap();
            let mut spec = node.spec.clone();
            spec.role = NodeRole::Manager;
            spec.labels.insert("shoal.web".into(), "false".into());
            let id = node.id;
            let expect = node.meta.spec_version;
            world.apply(ChangeAuthor::Api, Change::UpdateNode { id, expect, spec });
        }
        if !is_connected {
            world.fail_over();
        }

        world.send_updates();
        assert!(["a", "b"].iter().all(|node| keys_of(world.map_of(node)).is_empty()));
    }
}

#[test]
fn a_node_that_turns_its_proxy_off_drops_its_keys() {
    let mut world = cluster();
    let mut session = world.sessions.remove(&node_id("a")).unwrap();
    session.reconnect(true);
    world.update(node_id("a"), &mut session);
    assert!(keys_of(&session.copy).is_empty());
}

#[test]
fn claiming_a_network_does_not_get_it() {
    let mut world = World::new();
    let network = world.make_network(1, false);
    world.attach("db", network);
    world.start("db", "a", 1);

    let scopes = [Scope::Network(network), Scope::IdlePeers(network), Scope::Local(network)];
    assert_eq!(claim(&mut world, "a", &scopes).endpoints.len(), 1);
    let other = claim(&mut world, "b", &scopes);
    assert_eq!(other, NodeCopy { own: other.own.clone(), ..NodeCopy::default() });
}
