//! The records that every simulated cluster starts with, and a text dump of its state.

use super::*;

pub(super) fn describe(view: &Snapshot) -> String {
    let mut text = String::new();
    for node in view.nodes() {
        let state = node.status.state.name();
        let since = node.status.since;
        let _ = writeln!(text, "  node {} {state} since {since}", node.id);
    }
    for service in view.services() {
        let name = &service.spec.name;
        let update = &service.update;
        let update =
            update.as_ref().map(|update| format!("{:?}: {}", update.state, update.message));
        let _ = writeln!(text, "  {name} revision {} {update:?}", service.revision);
        for task in view.tasks_of_service(service.id) {
            let status = &task.status;
            let desired = task.desired.name();
            let _ = writeln!(
                text,
                "    {:?} {} {} since {}, wanted {desired}, node {:?}, revision {}",
                task.slot_key(),
                task.id,
                status.state.name(),
                status.at,
                task.node,
                task.revision
            );
        }
    }
    for volume in view.volumes() {
        let _ = writeln!(text, "  {volume:?}");
    }
    text
}

pub(super) fn description(number: usize) -> NodeDescription {
    NodeDescription {
        hostname: format!("host-{number}"),
        platform: Platform {
            architecture: "x86_64".into(),
            os: "linux".into(),
            ..Platform::default()
        },
        resources: Resources {
            cpu_nanos: 8_000_000_000,
            memory_bytes: 16 << 30,
            ..Resources::default()
        },
        engine_version: "sim".into(),
        format_level: types::limits::FORMAT_LEVEL,
        ..NodeDescription::default()
    }
}

pub(super) fn node(number: usize, id: NodeId, managers: usize) -> Node {
    let role = if number < managers { NodeRole::Manager } else { NodeRole::Worker };
    let manager = (number < managers)
        .then(|| ManagerStatus { raft_id: number as u64 + 1, address: address(number) });
    Node {
        id,
        meta: types::ObjectMeta::default(),
        spec: NodeSpec { role, availability: Availability::Active, ..NodeSpec::default() },
        description: description(number),
        status: NodeStatus::default(),
        role,
        manager,
        number: 0,
        certificate_expires: base::Timestamp::ZERO,
        available_since: base::Timestamp::ZERO,
    }
}

pub(super) fn cluster() -> Cluster {
    Cluster {
        id: ClusterId::MIN,
        meta: types::ObjectMeta::default(),
        spec: ClusterSpec {
            dispatcher_heartbeat: Millis::from_secs(1),
            down_grace: Millis::from_secs(5),
            ..ClusterSpec::default()
        },
        ca_certificate: String::new(),
        ca_key: String::new(),
        worker_token: String::new(),
        manager_token: String::new(),
        unlock_key: String::new(),
        trust: String::new(),
        ca_rotation: None,
        restored: None,
        plugins: Vec::new(),
        floating_ips: Vec::new(),
        former_backup_keys: Vec::new(),
        backup_key_state: types::BackupKeyState::Saved,
        exported_trust: None,
        forced: None,
        removals: Default::default(),
        unknown_writers: Default::default(),
        backup_key: types::RedactedString("not drawn".into()),
        backup: None,
        format_level: types::limits::FORMAT_LEVEL,
        epoch: 1,
        data_path_port: 4789,
        encryption_ports: types::limits::ENCRYPTION_PORTS_DEFAULT,
        network_key_generation: 1,
        address_pools: vec![types::POOL_DEFAULT.into()],
        address_pool_mask: 24,
        next_node_number: 1,
        ula_prefix: "fd12:3456:789a::/48".parse().ok(),
        next_vni: types::limits::VNI_MIN,
        next_ports: std::collections::BTreeMap::new(),
    }
}
