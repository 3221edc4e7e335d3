//! Networks of the cluster.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::Bytes;
use types::{
    Attachment, DataPath, EndpointSpec, IpamPool, Network, NetworkAttachment, NetworkConnection,
    NetworkDriver, NetworkId, NetworkSpec, ObjectMeta, PortSpec, ServiceEndpoint, Subnet,
    TaskNetwork,
};
use wire::v1;

#[test]
fn a_network_round_trips() {
    let net = "10.1.0.0/24".parse().unwrap();
    let spec = NetworkSpec {
        name: "n".into(),
        driver: NetworkDriver::Macvlan,
        attachable: true,
        ipv6: true,
        ipam: vec![
            IpamPool { subnet: Some(net), ..IpamPool::default() },
            IpamPool { gateway: Some("fd00::1".parse().unwrap()), ..IpamPool::default() },
        ],
        options: BTreeMap::from([("a".into(), "b".into())]),
        ..NetworkSpec::default()
    };
    let network = Network {
        id: NetworkId::MAX,
        meta: ObjectMeta { version: 3, ..ObjectMeta::default() },
        spec: Arc::new(spec),
        vni: 4096,
        mtu: 1450,
        subnets: vec![
            Subnet { cursor: 7, ..Subnet::new(net, Some("10.1.0.128/25".parse().unwrap()), None) },
            Subnet::new("fd00:1::/64".parse().unwrap(), None, None),
        ],
    };
    assert_eq!(Network::try_from(v1::Network::from(&network)), Ok(network));
}

#[test]
fn allocations_round_trip() {
    let v4 = Ipv4Addr::new(10, 0, 0, 2);
    let v6 = "fd00::2".parse().unwrap();
    let both = Attachment { network: NetworkId::MIN, v4: Some(v4), v6: Some(v6) };
    let given = TaskNetwork {
        attachments: vec![both, Attachment::without_addresses(NetworkId::BRIDGE)],
        mesh: Some(Attachment { v4: None, ..both }),
        connected: vec![NetworkConnection { attachment: both, aliases: vec!["db".into()] }],
    };
    assert_eq!(TaskNetwork::try_from(v1::TaskNetwork::from(&given)), Ok(given));
    let port = PortSpec { target: 80, published: 8080, host: "eth0".into(), ..PortSpec::default() };
    let endpoint = ServiceEndpoint { vips: vec![both], ports: vec![port] };
    assert_eq!(ServiceEndpoint::try_from(v1::Endpoint::from(&endpoint)), Ok(endpoint));
    let path = DataPath {
        address: Some(v4.into()),
        mtu: 1500,
        routes: vec!["10.0.0.0/16".parse().unwrap()],
        encryption: Some(types::NodeEncryption::default()),
        far_port: 2377,
        site: types::site::SiteOrigin::Remote,
    };
    assert_eq!(DataPath::from(v1::DataPath::from(&path)), path);
}

#[test]
fn errors_name_the_invalid_field() {
    let port = v1::PortSpec { target: 70_000, ..v1::PortSpec::default() };
    let fault = PortSpec::try_from(port).unwrap_err();
    assert_eq!((fault.field.as_str(), fault.message.contains("70000")), ("--publish", true));
    let mode = v1::EndpointSpec { mode: "x".into(), ..v1::EndpointSpec::default() };
    assert_eq!(EndpointSpec::try_from(mode).unwrap_err().field, "--endpoint-mode");
    let item = v1::NetworkAttachment { vips: vec!["x".into()], ..v1::NetworkAttachment::default() };
    assert_eq!(NetworkAttachment::try_from(item).unwrap_err().field, "--network");
    let item = v1::Attachment { network: vec![1; 16].into(), v4: vec![1].into(), v6: Bytes::new() };
    assert_eq!(Attachment::try_from(item).unwrap_err().field, "attachment.v4");
}
