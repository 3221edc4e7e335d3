//! Local networks.

use base::Timestamp;
use types::LocalNetwork;
use wire::v1;

#[test]
fn a_local_network_round_trips() {
    let mut network = LocalNetwork::predefined_bridge();
    network.created = Timestamp(77);
    network.swarm = true;
    network.subnets = vec![types::Subnet::new("10.1.0.0/16".parse().unwrap(), None, None)];
    let aux = [("router".to_owned(), "10.1.0.9".parse().unwrap())].into();
    network.spec.ipam = vec![types::IpamPool { aux, ..types::IpamPool::default() }];
    let there = v1::LocalNetwork::from(&network);
    assert_eq!(LocalNetwork::try_from(there.clone()), Ok(network));
    assert!(LocalNetwork::try_from(v1::LocalNetwork { spec: None, ..there }).is_err());
}
