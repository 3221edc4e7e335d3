//! The network map.

use base::Id;
use bytes::Bytes;
use prost::Message;
use types::{
    EndpointMode, EndpointPart, LocalEncryption, LocalNodePart, NetworkDriver, NetworkId,
    NetworkKey, NetworkKeys, NetworkMapUpdate, NetworkPart, NodeId, PeerEncryption, PeerPart,
    PortPart, PortProtocol, PublishMode, ServiceId, ServicePart, TaskId, TaskStatus,
};
use wire::v1;

fn some<T: From<Id>>(number: u128) -> T {
    T::from(Id::from_u128(number).unwrap())
}

fn update() -> NetworkMapUpdate {
    let network: NetworkId = some(9);
    let node: NodeId = some(2);
    let service: ServiceId = some(3);
    let task: TaskId = some(4);
    let encryption = LocalEncryption { generation: 3, ports: [7, 8], keepalive: true };
    let keys = NetworkKeys::from([(3, NetworkKey([5; 32]))]);
    let subnet = ("10.0.1.0/24".parse().unwrap(), "10.0.1.1".parse().unwrap());
    let v4 = "10.0.1.5".parse().ok();
    let v6 = "fd00::5".parse().ok();
    NetworkMapUpdate {
        far: Some(types::site::FarMap {
            port: 2377,
            is_relay: true,
            peers: vec![types::site::FarPeer {
                address: Some([192, 168, 1, 2].into()),
                node: testkit::node_id("a"),
                name: "a".into(),
                number: 2,
                key: Some(types::NetworkKey([2; 32])),
                endpoint: "[2001:db8::1]:443".parse().ok(),
                is_far: true,
                is_relay: false,
                is_manager: true,
            }],
        }),
        full: true,
        index: 77,
        web: web_changes(),
        own: Some(LocalNodePart {
            node,
            number: 5,
            data_path_port: 4789,
            encryption,
            address: "10.0.0.5".parse().ok(),
        }),
        networks: vec![NetworkPart {
            id: network,
            name: "back".into(),
            driver: NetworkDriver::Overlay,
            vni: 4096,
            mtu: 1450,
            ingress: false,
            internal: true,
            encrypted: true,
            subnets: vec![subnet],
            options: [("k".to_owned(), "v".to_owned())].into(),
            config_from: "lan".into(),
            plugin: String::new(),
        }],
        removed_networks: vec![some(10)],
        peers: vec![PeerPart {
            network,
            node,
            name: "h2".into(),
            number: 6,
            address: "fd00::2".parse().unwrap(),
            mtu: 1400,
            encryption: Some(PeerEncryption { keys, sends_with: 3, is_down: true }),
        }],
        removed_peers: vec![(network, some(11))],
        services: vec![ServicePart {
            network,
            service,
            name: "web".into(),
            stack: "shop".into(),
            aliases: vec!["www".into()],
            mode: EndpointMode::Dnsrr,
            v4,
            v6,
            ports: vec![PortPart {
                name: "http".into(),
                protocol: PortProtocol::Sctp,
                target: 80,
                published: 8080,
                mode: PublishMode::Host,
                host: "eth0".into(),
            }],
            access: Default::default(),
        }],
        removed_services: vec![(network, some(12))],
        endpoints: vec![EndpointPart {
            network,
            task,
            service: None,
            node,
            number: 6,
            v4,
            v6: None,
            names: vec!["web.1".into()],
            serving: true,
            is_abandoned: true,
            own_ports: Vec::new(),
        }],
        removed_endpoints: vec![(network, some(13)), (network, some(14))],
        closed_endpoints: [(network, some(14))].into(),
    }
}

fn body(update: &NetworkMapUpdate) -> v1::SliceBody {
    let endpoint = |part: &EndpointPart| v1::SliceEndpoint {
        part: Some(part.into()),
        ..v1::SliceEndpoint::default()
    };
    v1::SliceBody {
        networks: update.networks.iter().map(Into::into).collect(),
        peers: update.peers.iter().map(Into::into).collect(),
        services: update.services.iter().map(Into::into).collect(),
        endpoints: update.endpoints.iter().map(endpoint).collect(),
        web: wire::web_changes_to_wire(&update.web),
        suspected_nodes: Vec::new(),
    }
}

fn read(body: v1::SliceBody) -> Result<NetworkMapUpdate, types::Fault> {
    fn all<T, U: TryFrom<T>>(parts: Vec<T>) -> Result<Vec<U>, U::Error> {
        parts.into_iter().map(U::try_from).collect()
    }
    Ok(NetworkMapUpdate {
        networks: all(body.networks)?,
        peers: all(body.peers)?,
        services: all(body.services)?,
        endpoints: all(body.endpoints.into_iter().filter_map(|it| it.part).collect())?,
        web: wire::web_changes_from_wire(body.web),
        ..update()
    })
}

#[test]
fn every_part_round_trips() {
    let update = update();
    assert_eq!(read(body(&update)).as_ref(), Ok(&update));

    let own = update.own.unwrap();
    assert_eq!(v1::OwnPart::from(&own).try_into(), Ok(own));
    let far = update.far.unwrap();
    assert_eq!(v1::FarMap::from(&far).try_into(), Ok(far));
}

#[test]
fn errors_name_the_invalid_field() {
    type Break = fn(&mut v1::SliceBody);
    let broken: [(Break, &str); 5] = [
        (|d| d.peers[0].address = Bytes::new(), "peer.address"),
        (|d| d.endpoints[0].part.as_mut().unwrap().v4 = Bytes::from_static(b"12"), "endpoint.v4"),
        (|d| d.services[0].mode = 9, "service.mode"),
        (|d| d.services[0].ports[0].target = 70_000, "port.target"),
        (|d| d.networks[0].subnets[0].net = "x".into(), "network.subnets.net"),
    ];
    for (change, field) in broken {
        let mut message = body(&update());
        change(&mut message);
        assert_eq!(read(message).unwrap_err().field, field);
    }
}

fn web_changes() -> types::web::WebChanges {
    use types::web::{Matcher, Middleware, ProxyRoute, RouteOptions, RouteTarget, WebPart};
    let secret = || types::RedactedString("secret".into());
    let options = RouteOptions {
        allows_http: true,
        matches_partial_segments: true,
        sticky_cookie: "task".into(),
        is_h2c: true,
        ..RouteOptions::default()
    };
    let target = RouteTarget::Service { id: "id".into(), port: 8_000 };
    let route = ProxyRoute {
        host: "a.test".into(),
        path: "/a".into(),
        target,
        rule: Some(Matcher::Not(Box::new(Matcher::ClientIp("10.0.0.0/8".parse().unwrap())))),
        rank: 2,
        sort_key: " 2".into(),
        router: "router".into(),
        owner: "owner".into(),
        middlewares: vec![
            Middleware::StripPrefix(vec!["/a".into()]),
            Middleware::Headers {
                request: vec![("a".into(), "b".into())],
                response: vec![("c".into(), "d".into())],
            },
        ],
        client_ca: Some("ca".into()),
        options,
    };
    let parts = [
        WebPart::Route(Box::new(route)),
        WebPart::Certificate { name: "a.test".into(), chain: "chain".into(), key: secret() },
        WebPart::Challenge { token: "token".into(), response: "response".into() },
        WebPart::Backends {
            service: "id".into(),
            tasks: vec![("task".into(), [10, 0, 0, 2].into())],
        },
        WebPart::Load {
            service: "id".into(),
            order: types::delivery::LoadOrder { may_sleep: true, ..Default::default() },
        },
        WebPart::Passthrough(types::web::Passthrough {
            names: vec!["*.test".into()],
            managers: vec![[192, 0, 2, 1].into()],
            secret: secret(),
        }),
    ];
    let set = parts.into_iter().map(|part| (part.key(), Some(part.into())));
    set.chain([("route gone.test".into(), None)]).collect()
}

#[test]
fn closed_connections_are_stored_from_level_6() {
    let stored = include_bytes!("../recorded/level-6/closed-connections").as_slice();
    let status = TaskStatus::try_from(v1::TaskStatus::decode(stored).unwrap()).unwrap();
    assert!(status.has_closed_connections);

    assert_eq!(v1::TaskStatus::from(&status).encode_to_vec(), stored);
}
