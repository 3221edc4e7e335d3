//! Nodes.

use base::{Id, Timestamp};
use types::{
    Availability, ConditionCode, Labels, ManagerStatus, Node, NodeCondition, NodeDescription,
    NodeId, NodeRole, NodeSpec, NodeState, NodeStatus, ObjectMeta, Platform, PortBinding,
    PortProtocol, Resources,
};
use wire::v1;

#[test]
fn a_node_round_trips() {
    let node = Node {
        id: NodeId(Id::from_u128(7).unwrap()),
        meta: ObjectMeta { spec_version: 3, ..ObjectMeta::default() },
        spec: NodeSpec {
            labels: Labels::from([("a".into(), "b".into())]),
            role: NodeRole::Manager,
            availability: Availability::Drain,
            ..NodeSpec::default()
        },
        description: NodeDescription {
            platform: Platform {
                architecture: "armv7l".into(),
                os: "linux".into(),
                variant: "v7".into(),
            },
            resources: Resources { cpu_nanos: 2, ..Resources::default() },
            devices: vec!["vendor.com/gpu=0".into()],
            named: [("gpu".to_owned(), vec!["a".to_owned()])].into(),
            images: vec!["a:1".into()],
            trust: "t".into(),
            has_user_namespaces: true,
            runtimes: vec!["crun".into()],
            default_sandbox: types::sandbox::DefaultSandbox::Gvisor,
            format_level: 3,
            volumes: Some(vec!["data".into()]),
            plugins: vec![types::PluginRef { kind: types::PluginKind::Ipam, name: "a/b:1".into() }],
            ..NodeDescription::default()
        },
        status: NodeStatus {
            state: NodeState::Down,
            conditions: vec![NodeCondition {
                code: ConditionCode::DiskFull,
                message: "disk full below /x".into(),
                ports: vec![
                    PortBinding {
                        protocol: PortProtocol::Udp,
                        port: 53,
                        address: Some([192, 0, 2, 1].into()),
                    },
                    PortBinding { protocol: PortProtocol::Tcp, port: 80, address: None },
                ],
            }],
            since: Timestamp(9),
            ..NodeStatus::default()
        },
        role: NodeRole::Worker,
        manager: Some(ManagerStatus { raft_id: 4, address: "a:1".into() }),
        number: 5,
        certificate_expires: Timestamp(6),
        available_since: Timestamp(7),
    };
    assert_eq!(Node::try_from(v1::Node::from(&node)), Ok(node.clone()));
    let strange = v1::Node { role: 9, ..v1::Node::from(&node) };
    assert_eq!(Node::try_from(strange).unwrap_err().field, "node.role");
}
