//! Encodes the changes of the network map that many nodes need, once for all of them.
//!
//! Every node is on the ingress network, so encoding each node's update by itself would cost the
//! number of nodes times the number of changes. The sessions' queues share the bytes too.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use dispatch::SharedKey;
use prost::Message as _;
use types::{NetworkMapUpdate, NodeId};
use wire::v1;

use super::messages;

/// Small pieces let a large update be spread over messages of about the same size.
const PIECE_BYTES: usize = 32 * 1024;

/// The changes that were encoded in one flush. It must not outlive a change of the network map.
#[derive(Default)]
pub(super) struct SharedParts(BTreeMap<SharedKey, EncodedChanges>);

struct EncodedChanges {
    /// Everything but the peers.
    pieces: Vec<Bytes>,
    /// One message for each peer. Protobuf reads any run of them as a single message.
    peers: Bytes,
    peer_ranges: BTreeMap<NodeId, Range<usize>>,
}

impl SharedParts {
    /// Returns the items of `NetworkMap.shared` that tell `node` about these changes.
    pub(super) fn pieces_for(
        &mut self,
        node: NodeId,
        key: SharedKey,
        derive: &dyn Fn() -> NetworkMapUpdate,
    ) -> impl Iterator<Item = Bytes> {
        let changes = self.0.entry(key).or_insert_with(|| EncodedChanges::new(derive()));

        // A node is not its own peer.
        let own = changes.peer_ranges.get(&node).cloned().unwrap_or_default();
        let peers = [changes.peers.slice(..own.start), changes.peers.slice(own.end..)];
        changes.pieces.iter().cloned().chain(peers).filter(|piece| !piece.is_empty())
    }
}

impl EncodedChanges {
    fn new(mut update: NetworkMapUpdate) -> Self {
        let mut peers = Vec::new();
        let mut peer_ranges = BTreeMap::new();
        for peer in std::mem::take(&mut update.peers) {
            let start = peers.len();
            let message = v1::NetworkMap { peers: vec![(&peer).into()], ..Default::default() };
            peers.extend(message.encode_to_vec());
            peer_ranges.insert(peer.node, start..peers.len());
        }

        let pieces = messages::split_network_map((&update).into(), PIECE_BYTES);
        let pieces = pieces.iter().map(|piece| piece.encode_to_vec().into()).collect();
        Self { pieces, peers: peers.into(), peer_ranges }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use testkit::node_id;
    use types::{NetworkId, PeerPart, TaskId};

    use super::*;

    #[test]
    fn each_node_reads_all_changes_except_itself_from_one_encoding() {
        let peer = |name: &str| PeerPart {
            network: NetworkId::MAX,
            node: node_id(name),
            name: name.to_owned(),
            number: 1,
            address: [10, 0, 0, 1].into(),
            mtu: 0,
            encryption: None,
        };
        let whole = NetworkMapUpdate {
            peers: ["a", "b", "c"].map(peer).into(),
            removed_endpoints: vec![(NetworkId::MAX, TaskId::MAX); 20_000],
            ..NetworkMapUpdate::default()
        };
        let derived = Cell::new(0);
        let derive = || {
            derived.set(derived.get() + 1);
            whole.clone()
        };

        let mut shared = SharedParts::default();
        for name in ["a", "b", "c", "other"] {
            let key = SharedKey::Web { from: 0, to: 1 };
            let pieces = shared.pieces_for(node_id(name), key, &derive).collect();
            let view = state::Snapshot::default();
            let sent = messages::network_map(&view, &NetworkMapUpdate::default(), pieces, 256);
            assert!(sent.len() > 1 && sent.iter().rev().skip(1).all(|message| message.more));

            let mut received = NetworkMapUpdate::default();
            for message in sent {
                let part = NetworkMapUpdate::try_from(message).unwrap();
                received.peers.extend(part.peers);
                received.removed_endpoints.extend(part.removed_endpoints);
            }
            let mut expected = whole.clone();
            expected.peers.retain(|peer| peer.name != name);
            assert_eq!(received, expected);
        }
        assert_eq!(derived.get(), 1);
    }
}
