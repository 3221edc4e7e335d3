//! Tracks the progress of a WireGuard key rotation.
//!
//! Nodes that are down generate their key when they return. Only their peers know whether they
//! still respond, and so keep the old key.

use std::collections::BTreeSet;

use state::Snapshot;
use types::{Node, NodeEncryption, NodeId, NodeState};

use crate::network_check::members;

/// Peers that a wait names.
const NAMED_MAX: usize = 3;

/// A node that lacks the new key, or still has an old one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLag {
    pub node: NodeId,
    /// What it is waiting for, with the names of the peers that hold it up.
    pub waits_for: String,
}

/// The progress of a key rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRotationProgress {
    pub generation: u32,
    /// Nodes that are ready.
    pub live: usize,
    /// Nodes that are not ready.
    pub down: usize,
    /// The ready nodes that lag, in order. The rotation is complete when this is empty.
    pub lags: Vec<KeyLag>,
}

/// At most two generations can be in use, so a new rotation must wait for nodes that still need the
/// previous key.
#[must_use]
pub fn key_rotation_progress(view: &Snapshot) -> KeyRotationProgress {
    let generation = view.cluster().map_or(1, |cluster| cluster.network_key_generation);
    let mut progress = KeyRotationProgress { generation, ..KeyRotationProgress::default() };
    let networks = encrypted_networks(view, generation);
    for node in view.nodes() {
        if node.status.state != NodeState::Ready {
            progress.down += 1;
            continue;
        }
        progress.live += 1;
        let lag = lag(node, generation, &networks);
        progress.lags.extend(lag.map(|waits_for| KeyLag { node: node.id, waits_for }));
    }
    progress
}

/// The members of an encrypted network, and those among them that the others have to wait for.
struct EncryptedNetwork<'a> {
    members: BTreeSet<NodeId>,
    without_new_key: Vec<&'a Node>,
    sending_with_old_key: Vec<&'a Node>,
}

fn encrypted_networks(view: &Snapshot, generation: u32) -> Vec<EncryptedNetwork<'_>> {
    let mut all = Vec::new();
    for network in view.networks().filter(|network| network.spec.is_encrypted()) {
        let members = members(view, network);
        let awaited = |is_behind: &dyn Fn(&NodeEncryption) -> bool| {
            let nodes = members.iter().filter_map(|id| view.node(*id)).map(|node| &**node);
            let is_awaited =
                |node: &&Node| keys(node).is_some_and(|it| !it.keys.is_empty() && is_behind(it));
            // A node that is down usually holds nothing up, so it is only named if no other does.
            let (down, up): (Vec<&Node>, Vec<&Node>) =
                nodes.filter(is_awaited).partition(|node| node.is_lost());
            if up.is_empty() { down } else { up }
        };

        let without_new_key = awaited(&|it| !it.keys.contains_key(&generation));
        let sending_with_old_key = awaited(&|it| it.sends_with < generation);
        all.push(EncryptedNetwork { members, without_new_key, sending_with_old_key });
    }
    all
}

fn keys(node: &Node) -> Option<&NodeEncryption> {
    node.description.data_path.encryption.as_ref()
}

fn lag(node: &Node, generation: u32, networks: &[EncryptedNetwork<'_>]) -> Option<String> {
    let Some(own) = keys(node).filter(|own| own.keys.contains_key(&generation)) else {
        return Some("its new key".to_owned());
    };
    own.keys.range(..generation).next()?;

    let shared = || networks.iter().filter(|network| network.members.contains(&node.id));
    let senders = || peer_names(node, shared().flat_map(|it| &it.sending_with_old_key));
    if own.sends_with >= generation {
        return Some(format!(
            "its peers to stop using the old key{}",
            senders().unwrap_or_default()
        ));
    }

    // Nodes don't report their handshakes, but one that is missing holds up both of its ends.
    let keyless = peer_names(node, shared().flat_map(|it| &it.without_new_key));
    Some(format!("handshakes with the new key{}", keyless.or_else(senders).unwrap_or_default()))
}

/// Names the first few peers, in parentheses. The tunnel between sites only has one key, so nothing
/// waits for a far peer.
fn peer_names<'a>(node: &Node, peers: impl Iterator<Item = &'a &'a Node>) -> Option<String> {
    let mut names = BTreeSet::new();
    let mut more = "";
    for peer in peers.filter(|peer| peer.id != node.id && !peer.is_far_from(node)) {
        if names.len() == NAMED_MAX && !names.contains(peer.hostname()) {
            more = " and others";
            break;
        }
        names.insert(peer.hostname());
    }

    let names = Vec::from_iter(names).join(", ");
    (!names.is_empty()).then(|| format!(" ({names}{more})"))
}

#[cfg(test)]
mod tests {
    use state::{Change, ChangeAuthor};
    use testkit::{apply, fixture, node_id};
    use types::{NetworkKey, NodeEncryption};

    use super::*;

    fn report_keys(view: &mut Snapshot, name: &str, keys: &[u32], sends_with: u32) {
        let id = node_id(name);
        let mut description = view.node(id).unwrap().description.clone();
        let byte = |of: u32| name.as_bytes()[0] ^ u8::try_from(of << 5 & 0xff).unwrap();
        let keys = keys.iter().map(|of| (*of, NetworkKey([byte(*of); 32]))).collect();
        description.data_path.encryption =
            Some(NodeEncryption { keys, sends_with, ..NodeEncryption::default() });
        let description = Box::new(description);
        apply(view, ChangeAuthor::Dispatch, Change::DescribeNode { id, description });
    }

    /// As `node: what it waits for`.
    fn lags(view: &Snapshot) -> Vec<String> {
        let progress = key_rotation_progress(view);
        assert_eq!((progress.live, progress.down), (2, 1));
        let name = |id| view.node(id).unwrap().hostname();
        progress.lags.iter().map(|lag| format!("{}: {}", name(lag.node), lag.waits_for)).collect()
    }

    #[test]
    fn a_wait_names_the_peers_that_it_is_for() {
        let nodes = "now 12:00:00\nnode a ready\nnode b ready\nnode c down";
        let mut view = fixture(nodes).view;
        let mut spec = types::NetworkSpec { name: "ingress".into(), ipv4: true, ..<_>::default() };
        spec.ingress = true;
        spec.options.insert(types::NetworkSpec::ENCRYPTED.into(), String::new());
        let id = types::NetworkId(base::Id::from_u128(77).unwrap());
        apply(&mut view, ChangeAuthor::Api, Change::CreateNetwork { id, spec: spec.into() });
        for name in ["a", "b", "c"] {
            report_keys(&mut view, name, &[1], 1);
        }
        apply(&mut view, ChangeAuthor::Api, Change::RotateNetworkKey { expect: 1 });

        report_keys(&mut view, "a", &[1, 2], 1);
        assert_eq!(lags(&view), ["a: handshakes with the new key (b)", "b: its new key"]);

        report_keys(&mut view, "a", &[1, 2], 2);
        report_keys(&mut view, "b", &[1, 2], 1);
        let expected =
            ["a: its peers to stop using the old key (b)", "b: handshakes with the new key (c)"];
        assert_eq!(lags(&view), expected);
    }

    #[test]
    fn rotation_ends_when_every_live_node_has_only_the_new_key() {
        let mut view = fixture("now 12:00:00\nnode a ready\nnode b ready\nnode c down").view;
        assert_eq!(lags(&view), ["a: its new key", "b: its new key"]);
        report_keys(&mut view, "a", &[1], 0);
        report_keys(&mut view, "b", &[1], 1);
        report_keys(&mut view, "c", &[1], 1);
        assert!(lags(&view).is_empty());
        apply(&mut view, ChangeAuthor::Api, Change::RotateNetworkKey { expect: 1 });
        assert_eq!(key_rotation_progress(&view).generation, 2);
        assert_eq!(lags(&view), ["a: its new key", "b: its new key"]);
        report_keys(&mut view, "a", &[1, 2], 1);
        assert_eq!(lags(&view), ["a: handshakes with the new key", "b: its new key"]);
        report_keys(&mut view, "a", &[1, 2], 2);
        report_keys(&mut view, "b", &[2], 2);
        assert_eq!(lags(&view), ["a: its peers to stop using the old key"]);
        report_keys(&mut view, "a", &[2], 2);
        assert!(lags(&view).is_empty());
    }
}
