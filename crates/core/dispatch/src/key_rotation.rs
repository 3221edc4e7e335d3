//! Tracks the progress of a WireGuard key rotation.
//!
//! Unreachable nodes are not waited for. They generate their key when they return.

use state::Snapshot;
use types::{Node, NodeId, NodeState};

/// A node that lacks the new key, or still has an old one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLag {
    pub node: NodeId,
    pub waits_for: &'static str,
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
    for node in view.nodes() {
        if node.status.state != NodeState::Ready {
            progress.down += 1;
            continue;
        }
        progress.live += 1;
        let lag = lag(node, generation).map(|waits_for| KeyLag { node: node.id, waits_for });
        progress.lags.extend(lag);
    }
    progress
}

fn lag(node: &Node, generation: u32) -> Option<&'static str> {
    let output = node.description.data_path.encryption.as_ref();
    let Some(output) = output.filter(|output| output.keys.contains_key(&generation)) else {
        return Some("its new key");
    };
    match output.keys.range(..generation).next() {
        None => None,
        Some(_) if output.sends_with < generation => Some("handshakes with the new key"),
        Some(_) => Some("its peers to stop using the old key"),
    }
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
