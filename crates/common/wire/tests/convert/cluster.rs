//! The cluster.

use base::Id;
use types::{CaRotation, Cluster, ClusterId, ClusterSpec, Labels, ObjectMeta, PortProtocol};
use wire::v1;

#[test]
fn a_cluster_round_trips() {
    let cluster = Cluster {
        id: ClusterId(Id::from_u128(7).unwrap()),
        meta: ObjectMeta::default(),
        spec: ClusterSpec {
            labels: Labels::from([("a".into(), "b".into())]),
            task_history_limit: -1,
            ..ClusterSpec::default()
        },
        ca_certificate: "c".into(),
        ca_key: "k".into(),
        worker_token: "w".into(),
        manager_token: "m".into(),
        unlock_key: "u".into(),
        trust: "t".into(),
        restored: Some(types::RestoreInfo {
            incarnation: 7,
            at: base::Timestamp(8),
            index: 9,
            awaited: vec![types::NodeId::MAX],
            lineage: vec![6, 7],
            is_rehearsal: true,
        }),
        plugins: Vec::new(),
        floating_ips: Vec::new(),
        former_backup_keys: vec![types::RedactedString("a".into())],
        backup_key_state: types::BackupKeyState::Saved,
        exported_trust: Some("t".into()),
        forced: None,
        removals: Default::default(),
        unknown_writers: Default::default(),
        backup_key: types::RedactedString("b".into()),
        backup: Some(Box::new(super::log::cluster_backup())),
        ca_rotation: Some(Box::new(CaRotation {
            certificate: "nc".into(),
            key: "nk".into(),
            cross_signed: "nl".into(),
            worker_token: "nw".into(),
            manager_token: "nm".into(),
            trust_both: "tb".into(),
            trust: "nt".into(),
            phase: None,
            outgoing: Vec::new(),
        })),
        format_level: 1,
        epoch: 2,
        data_path_port: 4789,
        encryption_ports: [4793, 4794],
        network_key_generation: 2,
        address_pools: vec!["10.0.0.0/8".into()],
        address_pool_mask: 24,
        next_node_number: 3,
        ula_prefix: Some("fd12:3456:789a::/48".parse().unwrap()),
        next_vni: 4096,
        next_ports: [(PortProtocol::Udp, 30_000)].into(),
    };
    assert_eq!(Cluster::try_from(v1::Cluster::from(&cluster)), Ok(cluster));
}

#[test]
fn a_recorded_default_log_driver_is_read_whole() {
    use prost::Message as _;

    let stored = include_bytes!("../recorded/level-5/default-log-driver").as_slice();
    let spec = ClusterSpec::from(wire::v1::ClusterSpec::decode(stored).unwrap());
    assert_eq!(wire::v1::ClusterSpec::from(&spec).encode_to_vec(), stored);
}

#[test]
fn a_recorded_rotation_to_an_external_ca_is_read_whole() {
    use state::{Change, ChangeAuthor, ChangeSet, Proposal};

    let external = types::ExternalCa {
        protocol: "cfssl".into(),
        url: "https://new.test/sign".into(),
        options: Labels::from([("a".into(), "b".into())]),
        ca_certificate: "nc".into(),
    };
    let spec = ClusterSpec { external_cas: vec![external], ..ClusterSpec::default() };
    let rotation = CaRotation {
        certificate: "nc".into(),
        key: String::new(),
        cross_signed: String::new(),
        worker_token: "nw".into(),
        manager_token: "nm".into(),
        trust_both: "tb".into(),
        trust: "nt".into(),
        phase: Some(types::CaPhase::Renew),
        outgoing: vec![types::OutgoingCa {
            certificate: "c".into(),
            key: types::RedactedString("k".into()),
            urls: vec!["https://old.test/sign".into()],
        }],
    };
    let changes = vec![
        Change::UpdateCluster { expect: 1, spec: Box::new(spec) },
        Change::BeginCaRotation(Box::new(rotation)),
    ];
    let change_set = ChangeSet { author: ChangeAuthor::Api, changes };
    let proposal = Proposal::new(base::Timestamp(1), vec![change_set]);
    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        std::fs::write(format!("{dir}/external-ca"), wire::encode_proposal(&proposal)).unwrap();
        return testkit::skip("it has written a new recording instead");
    }

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/recorded/level-5/external-ca");
    let stored = std::fs::read(path).unwrap();
    assert_eq!(wire::decode_proposal(&stored).unwrap(), proposal);
    assert_eq!(wire::encode_proposal(&proposal), stored);
}
