//! Proposals and snapshots as they are stored.

use std::sync::Arc;

use base::Timestamp;
use prost::Message;
use state::{AlertChange, Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use testkit::{fixture, node_id, service_id};
use types::limits::FORMAT_LEVEL;
use types::{SlotKey, TaskId};
use wire::store_v1::change::Change as Form;
use wire::{
    FORMAT, StorageFormatError, decode_proposal, decode_snapshot, encode_proposal, encode_snapshot,
    store_v1 as form,
};

pub(super) fn view() -> Snapshot {
    fixture(
        "now 12:00:00
         node a ready label.zone=x
         service web replicas=3 constraint=node.labels.zone==x
         service all global
         change web image=other
         tally web.1 attempts=3 resume=12:00:05
         task web.1 @a running rev=old
         task web.2 pending
         task all.a @a failed exit=3",
    )
    .view
}

#[test]
fn a_snapshot_round_trips() {
    let view = view();
    let mut bytes = Vec::new();
    encode_snapshot(&view, |record| {
        bytes.extend_from_slice(record);
        Ok::<(), ()>(())
    })
    .unwrap();
    assert_eq!(decode_snapshot(&mut bytes.as_slice()).unwrap(), view);
    for cut in [0, 3, 10, bytes.len() / 2, bytes.len() - 1] {
        assert!(decode_snapshot(&mut &bytes[..cut]).is_err(), "cut at {cut}");
    }
}

#[test]
fn an_old_task_keeps_its_target_port_across_a_snapshot_from_level_6_on() {
    for (level, kept) in [(5, None), (6, Some(80))] {
        let text = format!("level {level}\nnode a ready\nservice web replicas=1");
        let mut view = fixture(&text).view;
        let spec = types::NetworkSpec {
            name: "ingress".into(),
            ingress: true,
            ipv4: true,
            ..Default::default()
        };
        let ingress = Change::CreateNetwork {
            id: types::NetworkId(base::Id::from_u128(77).unwrap()),
            spec: Arc::new(spec),
        };
        testkit::apply(&mut view, ChangeAuthor::Api, ingress);

        let id = service_id("web");
        let update = |view: &mut Snapshot, image: &str, target| {
            let old = view.service(id).unwrap();
            let mut spec = (*old.spec).clone();
            spec.task.container.image = image.into();
            spec.endpoint.get_or_insert_default().ports =
                vec![types::PortSpec { published: 8080, target, ..Default::default() }];
            let change =
                Change::UpdateService { id, expect: old.meta.spec_version, spec: Arc::new(spec) };
            testkit::apply(view, ChangeAuthor::Api, change);
        };
        let target = |view: &Snapshot| Some(view.ports_of(view.tasks().next().unwrap())?[0].target);

        update(&mut view, "one", 79);
        let create = Change::CreateTasks {
            service: id,
            revision: view.service(id).unwrap().revision,
            seed: 1,
            desired: types::TaskState::Running,
            slots: vec![(1, 1)],
            nodes: Vec::new(),
        };
        testkit::apply(&mut view, ChangeAuthor::Orchestrator, create);
        update(&mut view, "one", 80);
        assert_eq!(target(&view), Some(80), "a task that stays gets the new target");

        update(&mut view, "two", 3000);
        let mut bytes = Vec::new();
        encode_snapshot(&view, |record| std::io::Write::write_all(&mut bytes, record)).unwrap();
        assert_eq!(target(&decode_snapshot(&mut bytes.as_slice()).unwrap()), kept);
    }
}

fn network_changes(service: types::ServiceId, task: TaskId) -> Vec<Change> {
    let network = types::NetworkId(base::Id::from_u128(77).unwrap());
    let v4 = Some(std::net::Ipv4Addr::new(10, 1, 0, 5));
    let v6 = Some(std::net::Ipv6Addr::LOCALHOST);
    let net = "10.1.0.0/16".parse().unwrap();
    let range = "10.1.4.0/24".parse().ok();
    let subnet = types::Subnet { cursor: 9, ..types::Subnet::new(net, range, None) };
    let gateway = v4.map(Into::into);
    let pool = types::IpamPool { subnet: Some(net), range, gateway, ..types::IpamPool::default() };
    let spec = types::NetworkSpec {
        name: "back".into(),
        attachable: true,
        internal: true,
        ipv6: true,
        ipam: vec![pool],
        options: [("k".to_owned(), "v".to_owned())].into(),
        ..types::NetworkSpec::default()
    };
    let port = types::PortSpec {
        name: "web".into(),
        protocol: types::PortProtocol::Sctp,
        target: 80,
        published: 30_000,
        mode: types::PublishMode::Host,
        host: "eth0".into(),
    };
    let vip = types::VirtualAddress { network, v4, v6 };
    let endpoint = Arc::new(types::ServiceEndpoint { vips: vec![vip], ports: vec![port] });
    let item = types::Attachment { network, v4, v6: None };
    let connection = types::NetworkConnection { attachment: item, aliases: vec!["db".into()] };
    let given = types::TaskNetwork {
        attachments: vec![item],
        mesh: Some(item),
        connected: vec![connection.clone()],
    };
    vec![
        Change::CreateNetwork { id: network, spec: Arc::new(spec) },
        Change::AllocateNetwork { id: network, vni: 5_000, mtu: 1_450, subnets: vec![subnet] },
        Change::SetEndpoint { service, endpoint: Some(endpoint) },
        Change::SetEndpoint { service, endpoint: None },
        Change::AttachTasks(vec![(task, given)]),
        Change::SetImage(Box::new(image())),
        Change::SetImageReplicas { key: image().key(), keepers: image().replicas },
        Change::RemoveImage(image().key()),
        Change::SetVolume(Box::new(volume())),
        Change::SetRecord(Arc::new(types::Record::GitFollow(Box::new(warned_git_follow())))),
        Change::RemoveVolume { key: "data".into(), version: 4 },
        Change::SetBackupKey(types::RedactedString("word".into())),
        Change::SaveBackupKey(None),
        Change::SaveBackupKey(Some(types::RedactedString("word".into()))),
        Change::RecordExport { trust: "digest".into() },
        Change::SetClusterBackup {
            expect: Some(base::Timestamp(4)),
            backup: Some(Box::new(cluster_backup())),
        },
        set_cluster_plugin(),
        Change::SettleNode {
            writers: Vec::new(),
            id: types::NodeId::MAX,
            in_use: vec![types::Attachment {
                network: types::NetworkId::MAX,
                v4: "10.0.0.3".parse().ok(),
                v6: None,
            }],
        },
        Change::AdoptTask {
            task: Box::new((**view().tasks().next().unwrap()).clone()),
            spec: super::spec::full().task.into(),
        },
        Change::SetExternalEndpoint(Box::new(types::ExternalEndpoint {
            id: task,
            node: types::NodeId::MAX,
            version: 7,
            names: vec!["cache".into()],
            connections: vec![connection.clone()],
        })),
        Change::ConnectTask { task, connection: Box::new(connection) },
        Change::DisconnectTask { task, network },
        Change::RemoveNetwork(network),
    ]
}

fn data_changes() -> Vec<Change> {
    let id = types::SecretOrConfigId::MAX;
    let kind = types::SecretOrConfigKind::Config;
    let spec = Arc::new(types::SecretOrConfigSpec {
        name: "site".into(),
        labels: [("k".to_owned(), "v".to_owned())].into(),
        content: types::SensitiveBytes(vec![0, 255]),
        template: "golang".into(),
        driver: Some(types::SecretDriver {
            name: "vault".into(),
            options: [("a".to_owned(), "b".to_owned())].into(),
        }),
    });
    vec![
        Change::CreateSecretOrConfig { id, kind, spec: Arc::clone(&spec) },
        Change::UpdateSecretOrConfig { id, expect: 7, spec },
        Change::RemoveSecretOrConfig(id),
    ]
}

/// Adds a target, queues a message, and undoes both.
pub(super) fn alert_changes() -> [AlertChange; 4] {
    let target = types::AlertTarget {
        name: "ops".into(),
        url: types::RedactedString("https://hooks.example/secret".into()),
        format: types::AlertFormat::Discord,
        period: base::Millis(30_000),
    };
    let problem = types::AlertProblem {
        kind: "node-down".into(),
        object: "a".into(),
        message: "m".into(),
        hint: "h".into(),
    };
    let id = TaskId::MAX.0;
    let message = Arc::new(types::AlertMessage {
        id,
        cause: "c".into(),
        is_resolved: false,
        created: Timestamp(4),
        since: Timestamp(2),
        problems: vec![problem],
        omitted: 3,
    });
    [
        AlertChange::Add(target),
        AlertChange::Queue { target: "ops".into(), message },
        AlertChange::Dequeue { target: "ops".into(), message: id },
        AlertChange::Remove("ops".into()),
    ]
}

fn stack_record() -> types::stack::StackRecord {
    use types::stack::{
        SourceFile, StackDeploy, StackExpiry, StackRecord, StackRemoval, StackSource,
    };
    let content = types::RedactedString("services: {}".into());
    let source = Arc::new(StackSource {
        files: vec![SourceFile { name: "a.yml".into(), content, is_included: true }],
        directory: "/src".into(),
        variables: vec!["TAG".into()],
        env_files: vec!["a.env".into()],
    });
    let deploy = StackDeploy {
        id: "1".into(),
        caller: "ann".into(),
        source,
        is_finished: true,
        ..Default::default()
    };
    let removal = StackRemoval { volumes: ["pr-1_db".into()].into(), nodes: [node_id("a")].into() };
    let expiry = StackExpiry {
        at: Timestamp(1),
        lifetime: base::Millis(2),
        removes_volumes: true,
        epoch: 3,
        token_stacks: ["pr-*".into()].into(),
        removal: Some(removal),
        volumes_since: Timestamp(4),
        before: Some(types::stack::ExpiryTerms {
            lifetime: base::Millis(5),
            removes_volumes: true,
        }),
    };
    StackRecord {
        name: "pr-1".into(),
        version: 0,
        pending: Some(StackDeploy::default()),
        current: None,
        previous: Some(deploy),
        earlier: Vec::new(),
        is_modified: true,
        expiry: Some(expiry),
    }
}

fn warned_git_follow() -> types::git_follow::GitFollow {
    let mut follow = git_follow();
    follow.deploy.warnings = vec!["its data stays".into()];
    follow
}

fn git_follow() -> types::git_follow::GitFollow {
    use types::git_follow::{FollowSettings, GitDeploy, GitFollow, SyncedService};
    let settings = FollowSettings {
        url: "https://a.test/shop#main".into(),
        period_ms: 1_000,
        files: vec!["a.yml".into()],
        profiles: vec!["jobs".into()],
        git_secret: "git".into(),
        registry_secret: "pull".into(),
        age_secret: "age".into(),
        known_hosts: "a.test key".into(),
        is_admin: true,
        prunes: true,
        builds: true,
    };
    let deploy = GitDeploy {
        id: "deploy".into(),
        digest: "digest".into(),
        request: 5,
        started: Timestamp(3),
        is_running: true,
        error: "failed".into(),
        warnings: Vec::new(),
    };
    let service = SyncedService { spec_version: 4, fingerprint: "print".into() };
    GitFollow {
        name: "shop".into(),
        version: 0,
        id: "follow".into(),
        epoch: 1,
        settings,
        requested: 6,
        completed: 2,
        commit: "good".into(),
        error: "invalid".into(),
        rejected_commit: "bad".into(),
        deploy,
        services: [("shop_web".into(), service)].into(),
    }
}

/// One record of each kind.
pub(super) fn record_changes() -> Vec<Change> {
    use types::Record;
    let secret = |text: &str| types::RedactedString(text.into());
    let grants = types::Grants::deploy(["shop".into()]);
    let token = types::ApiToken {
        name: "ci".into(),
        digest: [7; 32],
        grants,
        hosts: ["a.test".into()].into(),
        quota: types::stack::StackQuota {
            tasks: 1,
            memory_bytes: 2,
            cpu_nanos: 3,
            requires_userns: false,
        },
        created: Timestamp(1),
        created_by: "ann".into(),
        expires: Timestamp(2),
        session: None,
    };
    let current = types::IssuedPair {
        issuer: "cluster".into(),
        chain: "c".into(),
        key: secret("k"),
        not_before: Timestamp(3),
        not_after: Timestamp(4),
        names: vec!["*.test".into()],
        is_confined: true,
    };
    let order = types::AcmeOrder {
        directory: "d".into(),
        url: "u".into(),
        key: secret("o"),
        challenge: Some(("t".into(), "r".into())),
    };
    let certificate = types::WebCertificate {
        name: "a.test".into(),
        current,
        request: "acme d".into(),
        due: Timestamp(5),
        failures: 6,
        error: "e".into(),
        order: Some(order),
        ca_waits: vec![("d".into(), Timestamp(7))],
        awaits_port: true,
    };
    let tag = types::FollowedTag {
        service: service_id("web"),
        digest: "new".into(),
        rejected: vec!["bad".into()],
        error: "e".into(),
    };
    let records = [
        Record::Token(token),
        Record::Certificate(certificate),
        Record::AcmeAccount(types::AcmeAccount { directory: "d".into(), credentials: secret("a") }),
        Record::WebCa(types::WebCa { certificate: "c".into(), key: secret("w") }),
        Record::FollowedTag(tag),
        Record::Stack(Box::new(stack_record())),
        Record::GitFollow(Box::new(git_follow())),
    ];
    records.map(|record| Change::SetRecord(Arc::new(record))).to_vec()
}

/// One change of each kind, for the objects in `view`.
pub(super) fn every_change(view: &Snapshot) -> Proposal {
    let node = view.node(node_id("a")).unwrap();
    let service = view.service(service_id("web")).unwrap();
    let tasks: Vec<TaskId> = view.tasks().map(|task| task.id).collect();
    let status = view.task(tasks[0]).unwrap().status.clone();
    let id = node.id;
    let expect = 7;
    let first = tasks[0];
    let reason = types::ServiceReason {
        decider: "scheduler".into(),
        code: "c".into(),
        message: "m".into(),
        count: 2,
        since: Timestamp(9),
    };
    let update = types::UpdateStatus {
        state: types::UpdateState::Paused,
        started: Timestamp(1),
        completed: Timestamp(2),
        message: "m".into(),
        stated_detail: None,
    };
    let changes = vec![
        Change::CreateCluster(Box::new((**view.cluster().unwrap()).clone())),
        Change::UpdateCluster { expect, spec: Box::default() },
        Change::RotateNetworkKey { expect: 7 },
        Change::AddAddressPools(vec!["10.0.0.0/8".into()]),
        Change::SetJoinTokens { worker: "w".into(), manager: "m".into() },
        Change::SetUnlockKey("u".into()),
        Change::BeginCaRotation(Box::new(types::CaRotation {
            certificate: "c".into(),
            key: "k".into(),
            cross_signed: "l".into(),
            worker_token: "w".into(),
            manager_token: "m".into(),
            trust_both: "b".into(),
            trust: "t".into(),
            phase: None,
            outgoing: Vec::new(),
        })),
        Change::FinishCaRotation { trust: "b".into() },
        Change::CreateNode(Box::new((**node).clone())),
        Change::UpdateNode { id, expect, spec: node.spec.clone() },
        Change::DescribeNode { id, description: Box::new(node.description.clone()) },
        Change::SetNodeStatus { id, status: node.status.clone() },
        Change::SetNodeRole { id, role: types::NodeRole::Manager },
        Change::SetNodeManager {
            id,
            manager: Some(types::ManagerStatus { raft_id: 3, address: "x:1".into() }),
        },
        Change::SetNodeManager { id, manager: None },
        Change::SetNodeNumber { id, number: 4 },
        Change::SetNodeCertificate { id, expires: Timestamp(5) },
        Change::RemoveNode(id),
        Change::CreateService { id: service.id, spec: Arc::clone(&service.spec) },
        Change::UpdateService { id: service.id, expect, spec: Arc::clone(&service.spec) },
        Change::RemoveService(service.id),
        Change::SetUpdateStatus { id: service.id, expect: 5, status: Some(update.clone()) },
        Change::RestoreVersion { id: service.id, expect, number: 3, status: update.clone() },
        Change::RollBack { id: service.id, expect, status: update, forget: true },
        Change::RunJob(service.id),
        Change::SetJobRun {
            id: service.id,
            run: types::JobRun { revision: 8, started: Timestamp(1), ..Default::default() },
        },
        Change::SetRebalance {
            id: service.id,
            balance: Some(types::Rebalance { moves: 2, since: Timestamp(1) }),
        },
        Change::SetRebalance { id: service.id, balance: None },
        Change::SetUpdateStatus { id: service.id, expect: 0, status: None },
        Change::SetReason { service: service.id, decider: "x".into(), reason: Some(reason) },
        Change::CreateTasks {
            service: service.id,
            revision: 8,
            seed: 99,
            desired: types::TaskState::Ready,
            slots: vec![(1, 5), (7, 7)],
            nodes: vec![id],
        },
        Change::AdmitTasks(tasks.clone()),
        Change::AssignTasks(tasks.iter().map(|task| (*task, id)).collect()),
        Change::SetDesiredState { desired: types::TaskState::Remove, tasks: tasks.clone() },
        Change::ReportTasks(vec![(tasks[0], status)]),
        Change::RemoveTasks(tasks.clone()),
        Change::SetRestartHistory {
            service: service.id,
            slot: SlotKey::Node(id),
            tally: Some(types::RestartHistory {
                attempts: 2,
                is_periodic: true,
                ..types::RestartHistory::default()
            }),
        },
    ];
    let alerts = alert_changes().map(Change::Alert).to_vec();
    let removals = types::RecordKind::ALL.map(|kind| Change::RemoveRecord((kind, "a".into())));
    let others = [data_changes(), alerts, record_changes(), removals.to_vec()].concat();
    let changes = [changes, network_changes(service.id, first), others].concat();
    let atoms = vec![ChangeSet { author: ChangeAuthor::Api, changes }];
    Proposal { caller: "ann".into(), deploy: "d".into(), ..Proposal::new(Timestamp(3), atoms) }
}

#[test]
fn every_change_round_trips() {
    let proposal = every_change(&view());
    assert_eq!(decode_proposal(&encode_proposal(&proposal)).unwrap(), proposal);
}

#[test]
fn an_unsupported_format_level_stops_the_manager() {
    let raise = |level| {
        let atoms = vec![ChangeSet::one(ChangeAuthor::Cluster, Change::RaiseFormatLevel(level))];
        Proposal::new(Timestamp(3), atoms)
    };
    let bytes = encode_proposal(&raise(FORMAT_LEVEL));
    assert_eq!(decode_proposal(&bytes).unwrap(), raise(FORMAT_LEVEL));
    let newer = decode_proposal(&encode_proposal(&raise(FORMAT_LEVEL + 1)));
    assert!(
        matches!(newer, Err(StorageFormatError::Format { found }) if found == FORMAT_LEVEL + 1)
    );

    let mut view = view();
    let at = state::EntryStamp { index: view.index() + 1, time: view.time() };
    let read = |view: &Snapshot| {
        let mut bytes = Vec::new();
        let mut sink = |part: &[u8]| {
            bytes.extend_from_slice(part);
            Ok::<(), ()>(())
        };
        encode_snapshot(view, &mut sink).unwrap();
        decode_snapshot(&mut &bytes[..])
    };
    view.apply(at, &raise(FORMAT_LEVEL).change_sets[0], &mut Vec::new()).unwrap();
    assert_eq!(read(&view).unwrap().format_level(), FORMAT_LEVEL);
    view.apply(at, &raise(FORMAT_LEVEL + 1).change_sets[0], &mut Vec::new()).unwrap();
    assert!(matches!(read(&view), Err(StorageFormatError::Format { .. })));
}

#[test]
fn unknown_fields_are_errors() {
    let mut bytes = encode_proposal(&Proposal::default());
    assert!(decode_proposal(&bytes).is_ok());
    bytes.extend_from_slice(&[0xf8, 0x3f, 1]); // field 1023, a number
    assert!(matches!(decode_proposal(&bytes), Err(StorageFormatError::Unknown)));
    let newer = form::Proposal { format: FORMAT + 1, ..form::Proposal::default() };
    let newer = decode_proposal(&newer.encode_to_vec());
    assert!(matches!(newer, Err(StorageFormatError::Format { .. })));
    let odd = form::Change { change: Some(Form::AdmitTasks(form::Tasks { ids: vec![1].into() })) };
    let atoms = vec![form::ChangeSet { changes: vec![odd], author: ChangeAuthor::Api as u32 }];
    let known = form::Proposal { format: FORMAT, ..form::Proposal::default() };
    assert!(decode_proposal(&known.encode_to_vec()).is_ok());
    let odd = decode_proposal(&form::Proposal { atoms, ..known }.encode_to_vec());
    assert!(matches!(odd, Err(StorageFormatError::Invalid(_))), "{odd:?}");
}

pub(super) fn image() -> types::SharedImage {
    let variant = |digits: &str, architecture: &str| types::ImageVariant {
        id: format!("sha256:{}", digits.repeat(32)),
        platform: types::Platform {
            architecture: architecture.into(),
            os: "linux".into(),
            variant: "v1".into(),
        },
    };
    types::SharedImage {
        name: "docker.io/my/app:latest".into(),
        id: format!("sha256:{}", "ab".repeat(32)),
        origin: types::ImageOrigin::Built,
        architecture: "amd64".into(),
        node: types::NodeId::MAX,
        is_current: true,
        replicas: vec![types::NodeId::MAX, types::NodeId::MIN],
        named_by: Some(types::NodeRole::Worker),
        version: 7,
        pruned_by: vec![node_id("a")],
        index: types::ImageIndex::new(vec![variant("cd", "amd64"), variant("ef", "arm64")])
            .unwrap(),
    }
}

pub(super) fn volume() -> types::Volume {
    let node = types::NodeId::MAX;
    let at = base::Timestamp(5);
    let action = types::VolumeAction::Restore { at: Some(at), name: Some("old".into()) };
    types::Volume {
        primary: Some(types::NodeId::MIN),
        standby: Some(node),
        standby_is_complete: true,
        successor: Some(node),
        losses: vec![types::WriteLoss {
            is_unverified: true,
            ..types::WriteLoss::new(at, types::LossCause::Failover, node)
        }],
        was_replicated: true,
        phase: types::VolumePhase::Sealing,
        labels: [("shoal.copies".into(), "1".into())].into(),
        services: vec![types::ServiceId::MIN],
        unrelated_services: vec![types::ServiceId::MAX],
        target: Some(node),
        accepts_loss: true,
        handover: Some(types::VolumeHandover {
            is_reverted: true,
            from: node,
            at,
            kind: types::HandoverKind::Failover,
            copy_of: Some(at),
            loss: Some(base::Millis(6)),
        }),
        job: Some(types::VolumeJob {
            group: vec![types::VolumeId::MAX, types::VolumeId::MIN],
            is_scheduled: true,
            accepts_repository: true,
            is_rescue: true,
            ..types::VolumeJob::new(7, node, action)
        }),
        outcome: Some(types::JobOutcome {
            is_fetched: true,
            findings: types::JobFindings {
                repository: Some(types::RepositoryId::new("/share", "ab")),
                data_created: Some(base::Timestamp(1)),
                backup_time: Some(base::Timestamp(2)),
                is_read_back: true,
                is_unrestored: true,
                prune: Some(types::PruneResult::Failed("locked".into())),
                warning: Some("damaged".into()),
            },
            ..types::JobOutcome::new(3, Err("full".into()))
        }),
        backups: backup_state(),
        loss_guard: types::LossGuard::Enforced,
        backup_done: Some(at),
        ..types::Volume::new(types::VolumeId::MAX, "data".into(), at)
    }
}

fn attempts(failures: u32) -> types::AttemptHistory {
    types::AttemptHistory { last: base::Timestamp(9), failures, error: Some("down".into()) }
}

fn backup_state() -> types::BackupState {
    let time = |millis| Some(base::Timestamp(millis));
    types::BackupState {
        repository: Some(types::RepositoryId::new("/share", "cd")),
        earlier_repositories: vec![types::RepositoryId::new("/old", "ef")],
        data_created: time(1),
        empty_start: Some(types::EmptyStart { at: base::Timestamp(2), resumed: time(3) }),
        latest: time(7),
        read_back: time(4),
        verified: time(5),
        prune_due: time(6),
        backup: attempts(1),
        verify: attempts(2),
        prune: attempts(3),
        warning: Some("damaged".into()),
    }
}

pub(super) fn cluster_backup() -> types::ClusterBackup {
    types::ClusterBackup {
        configured: base::Timestamp(4),
        target: "s3://vault/swarm".into(),
        secret: "key".into(),
        schedule: "@daily".into(),
        time_zone: "UTC".into(),
        keep: "7d".into(),
        key: types::RedactedString("word".into()),
        attempts: attempts(4),
        done: Some(base::Timestamp(8)),
        file: "swarm.shoal".into(),
        trust: "digest".into(),
        skips_images: true,
    }
}

pub(crate) fn set_cluster_plugin() -> Change {
    let secret = |text: &str| types::RedactedString(text.into());
    let privilege = types::PluginPrivilege {
        name: "device".into(),
        description: "host device to access".into(),
        value: vec!["/dev/fuse".into()],
    };
    let plugin = types::ClusterPlugin {
        name: "rclone:latest".into(),
        reference: format!("docker.io/rclone/plugin:1@sha256:{}", "a".repeat(64)),
        revision: "first".into(),
        privileges: vec![privilege],
        settings: vec![secret("args=-v")],
        constraints: vec!["node.role==worker".into()],
        login: secret("e30="),
    };
    Change::SetClusterPlugin {
        name: plugin.name.clone(),
        expect: String::new(),
        plugin: Some(Box::new(plugin)),
    }
}
