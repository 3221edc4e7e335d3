//! The recorded form of a floating IP's owners.

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::NodeId;
use types::floating_ip::{FloatingClaim, FloatingIp};
use wire::{decode_proposal, encode_proposal};

#[test]
fn the_owners_of_floating_ips_are_stored() {
    let claim = |generation| Some(FloatingClaim { node: NodeId::MAX, generation });
    let change = Change::SetFloatingIps(vec![FloatingIp {
        address: [10, 0, 0, 50].into(),
        owner: claim(1),
        successor: claim(2),
        must_move: true,
        is_routed: true,
        site: "home".into(),
    }]);
    let proposal = Proposal::new(Timestamp(5), vec![ChangeSet::one(ChangeAuthor::Cluster, change)]);

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/recorded/level-5/floating-ip");
    let stored = std::fs::read(path).unwrap();
    assert_eq!(decode_proposal(&stored).unwrap(), proposal);
    assert_eq!(encode_proposal(&proposal), stored);
}
