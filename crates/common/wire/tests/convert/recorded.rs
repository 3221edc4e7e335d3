//! Reads the proposals and snapshots that were recorded for each format level.
//!
//! The files of a released level never change. When something is added to the unreleased level,
//! record it again with `SHOAL_RECORD_DIR=… cargo xtask test -p wire -- recorded`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::{Id, Timestamp};
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot};
use testkit::{node_id, service_id};
use types::limits::FORMAT_LEVEL;
use types::{
    NetworkId, SecretOrConfigKind, SecretOrConfigSpec, ServiceId, TaskId, TaskState, TaskStatus,
};
use wire::{decode_proposal, decode_snapshot, encode_proposal, encode_snapshot};

use super::{log, spec};

const PROPOSAL: &str = "proposal";
const SNAPSHOT: &str = "snapshot";

fn network() -> NetworkId {
    NetworkId(Id::from_u128(0x4e).unwrap())
}

fn service() -> ServiceId {
    ServiceId(Id::from_u128(0x5e).unwrap())
}

/// A service that uses every field of a spec.
fn service_spec() -> types::ServiceSpec {
    let mut spec = spec::full();
    spec.name = "shop".into();
    spec.task.container.mounts[0].kind = types::MountKind::Tmpfs;
    spec.task.container.host.shm_size = 1 << 20;
    let attached = &mut spec.task.networks[0];
    attached.target = network().to_string();
    spec.update.as_mut().unwrap().stored_order_flag = Some(true);
    spec
}

/// Each kind of object, as `apply` makes it.
fn state() -> Snapshot {
    let mut view = log::view();
    let net = "10.0.0.0/24".parse().unwrap();
    let six = "fd00::/64".parse().unwrap();
    let subnets = vec![types::Subnet::new(net, None, None), types::Subnet::new(six, None, None)];
    let given = types::NetworkSpec {
        name: "net".into(),
        ipv4: true,
        ipv6: true,
        attachable: true,
        ..Default::default()
    };
    let ingress = types::NetworkSpec {
        name: "ingress".into(),
        ingress: true,
        ipv4: true,
        ..Default::default()
    };
    let content = types::SensitiveBytes(b"quite secret".to_vec());
    let data = SecretOrConfigSpec { name: "key".into(), content, ..SecretOrConfigSpec::default() };
    let steps = [
        (
            ChangeAuthor::Api,
            Change::CreateNetwork {
                id: NetworkId(Id::from_u128(0x19).unwrap()),
                spec: Arc::new(ingress),
            },
        ),
        (ChangeAuthor::Api, Change::CreateNetwork { id: network(), spec: Arc::new(given) }),
        (
            ChangeAuthor::Allocator,
            Change::AllocateNetwork { id: network(), vni: 4_100, mtu: 1_450, subnets },
        ),
        (
            ChangeAuthor::Api,
            Change::CreateSecretOrConfig {
                id: types::SecretOrConfigId::MAX,
                kind: SecretOrConfigKind::Secret,
                spec: Arc::new(data),
            },
        ),
        (
            ChangeAuthor::Api,
            Change::CreateService { id: service(), spec: Arc::new(service_spec()) },
        ),
    ];
    for (author, change) in steps {
        apply(&mut view, author, change);
    }
    start(&mut view);
    apply(
        &mut view,
        ChangeAuthor::Allocator,
        Change::SetExternalEndpoint(Box::new(external_endpoint())),
    );
    let cluster = view.cluster().cloned().unwrap();
    let mut spec = Box::new(cluster.spec.clone());
    spec.labels.insert(types::labels::WORKER_IMAGES.into(), "on".into());
    let setting = Change::UpdateCluster { expect: cluster.meta.spec_version, spec };
    apply(&mut view, ChangeAuthor::Api, setting);
    apply(&mut view, ChangeAuthor::Api, Change::SetImage(Box::new(log::image())));
    apply(&mut view, ChangeAuthor::Dispatch, Change::SetVolume(Box::new(log::volume())));
    apply(
        &mut view,
        ChangeAuthor::Dispatch,
        Change::SetBackupKey(types::RedactedString("word".into())),
    );
    let backup = Some(Box::new(log::cluster_backup()));
    apply(&mut view, ChangeAuthor::Api, Change::SetClusterBackup { expect: None, backup });
    apply(&mut view, ChangeAuthor::Api, log::set_cluster_plugin());
    let [add, queue, ..] = log::alert_changes();
    apply(&mut view, ChangeAuthor::Api, Change::Alert(add));
    apply(&mut view, ChangeAuthor::Cluster, Change::Alert(queue));
    for change in log::record_changes() {
        apply(&mut view, ChangeAuthor::Api, change);
    }
    replace_secret(&mut view);
    mark_versions(&mut view);
    view.restored(9, view.time())
}

fn mark_versions(view: &mut Snapshot) {
    let reader = view.service(service_id("reader")).unwrap();
    let mut delivery = reader.delivery.clone();
    delivery.outcomes.insert(1, types::delivery::VersionOutcome::Failed);
    delivery.outcomes.insert(2, types::delivery::VersionOutcome::Superseded);

    let transition = state::Transition {
        service: reader.id,
        basis: state::TransitionBasis {
            spec_version: reader.meta.spec_version,
            delivery: reader.delivery.clone(),
            update: reader.update.as_ref().map(|update| update.state),
            ready_new_tasks: 0,
        },
        revert: None,
        delivery,
        update: reader.update.clone(),
        previous: state::PreviousSpec::Unchanged,
        kept: state::KeptTasks::Both,
    };
    apply(view, ChangeAuthor::Api, Change::SetRollout(Box::new(transition)));
}

/// Creates a service and gives it a second version, so that its first one keeps the old content.
fn replace_secret(view: &mut Snapshot) {
    let id = types::SecretOrConfigId::MAX;
    let known = Arc::clone(view.data(id).unwrap());
    let file = types::FileReference {
        id,
        name: "key".into(),
        target: "key".into(),
        uid: "0".into(),
        gid: "0".into(),
        mode: 0o444,
        in_place: false,
    };
    let mut user = types::ServiceSpec::clone(&view.service(service_id("web")).unwrap().spec);
    user.name = "reader".into();
    user.task.container.secrets = vec![file];
    let create = Change::CreateService { id: service_id("reader"), spec: Arc::new(user) };
    apply(view, ChangeAuthor::Api, create);
    let content = types::SensitiveBytes(b"newer".to_vec());
    let spec = Arc::new(SecretOrConfigSpec { content, ..known.spec.clone() });
    let expect = known.meta.spec_version;
    apply(view, ChangeAuthor::Api, Change::UpdateSecretOrConfig { id, expect, spec });
}

#[test]
fn a_snapshot_keeps_histories_old_contents_alerts_and_records() {
    let view = state();
    let decoded = decode_snapshot(&mut snapshot_bytes(&view).as_slice()).unwrap();
    assert!(view.old_contents().count() == 1 && view.old_contents().eq(decoded.old_contents()));
    assert!(view.histories().count() == 2 && view.histories().eq(decoded.histories()));
    assert!(view.alerts().count() == 1 && view.alerts().eq(decoded.alerts()));
    assert!(view.records().count() == 7 && view.records().eq(decoded.records()));
}

#[test]
fn a_recorded_rehearsal_keeps_its_lineage_and_what_its_backup_covers() {
    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        let mut view = log::view();
        let backup = Some(Box::new(log::cluster_backup()));
        apply(&mut view, ChangeAuthor::Api, Change::SetClusterBackup { expect: None, backup });
        let mut view = view.restored(8, view.time()).restored(9, view.time());
        view.begin_rehearsal();
        std::fs::write(Path::new(&dir).join("rehearsal"), snapshot_bytes(&view)).unwrap();
        return testkit::skip("it has written a new recording instead");
    }

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/recorded/level-5/rehearsal");
    let stored = std::fs::read(path).unwrap();
    let view = decode_snapshot(&mut stored.as_slice()).unwrap();
    assert_eq!((view.is_rehearsal(), view.lineage()), (true, &[8, 9][..]));
    assert_eq!(view.cluster().unwrap().backup.as_deref(), Some(&log::cluster_backup()));
    assert_eq!(snapshot_bytes(&view), stored);
}

fn external_endpoint() -> types::ExternalEndpoint {
    let v4 = "10.0.0.77".parse().ok();
    let v6 = "fd00::77".parse().ok();
    let attachment = types::Attachment { network: network(), v4, v6 };
    let connections = vec![types::NetworkConnection { attachment, aliases: vec!["store".into()] }];
    let names = vec!["cache".into()];
    types::ExternalEndpoint { id: TaskId::MAX, node: node_id("a"), version: 0, names, connections }
}

/// Two tasks of the service, of which one runs.
fn start(view: &mut Snapshot) {
    let revision = view.service(service()).unwrap().revision;
    let desired = TaskState::Running;
    let slots = vec![(1, 2)];
    let create = Change::CreateTasks {
        service: service(),
        revision,
        seed: 9,
        desired,
        slots,
        nodes: vec![],
    };
    apply(view, ChangeAuthor::Orchestrator, create);
    let mut tasks: Vec<TaskId> = view.tasks_of_service(service()).map(|task| task.id).collect();
    tasks.sort();
    let v4 = Some("10.0.0.9".parse().unwrap());
    let attachment = types::Attachment { network: network(), v4, v6: None };
    let given = types::TaskNetwork { attachments: vec![attachment], ..Default::default() };
    apply(view, ChangeAuthor::Allocator, Change::AttachTasks(vec![(tasks[0], given)]));
    apply(view, ChangeAuthor::Scheduler, Change::AssignTasks(vec![(tasks[0], node_id("a"))]));
    let status = TaskStatus {
        state: TaskState::Running,
        at: Timestamp(1_767_225_600_000),
        message: Some("started".into()),
        pid: 42,
        ..TaskStatus::default()
    };
    apply(view, ChangeAuthor::Dispatch, Change::ReportTasks(vec![(tasks[0], status)]));
}

fn apply(view: &mut Snapshot, author: ChangeAuthor, change: Change) {
    let at = EntryStamp { index: view.index() + 1, time: view.time() };
    let text = format!("{change:?}");
    let done = view.apply(at, &ChangeSet::one(author, change), &mut Vec::new());
    assert!(done.is_ok(), "{text}: {done:?}");
}

pub(super) fn snapshot_bytes(view: &Snapshot) -> Vec<u8> {
    let mut bytes = Vec::new();
    let sink = |part: &[u8]| {
        bytes.extend_from_slice(part);
        Ok::<(), ()>(())
    };
    encode_snapshot(view, sink).unwrap();
    bytes
}

fn record(dir: &Path) {
    std::fs::write(dir.join(PROPOSAL), encode_proposal(&log::every_change(&log::view()))).unwrap();
    std::fs::write(dir.join(SNAPSHOT), snapshot_bytes(&state())).unwrap();
}

/// Written again it is the same to the last byte: so nothing of it was lost.
#[test]
fn recorded_levels_are_read_whole() {
    if let Ok(dir) = std::env::var("SHOAL_RECORD_DIR") {
        record(Path::new(&dir));
        return testkit::skip("it has written a new recording instead");
    }
    let recorded = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/recorded");
    for level in 2..=FORMAT_LEVEL {
        let read = |name: &str| {
            let path = recorded.join(format!("level-{level}")).join(name);
            std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
        };
        let stored = read(PROPOSAL);
        assert_eq!(encode_proposal(&decode_proposal(&stored).unwrap()), stored, "level {level}");
        let stored = read(SNAPSHOT);
        let view = decode_snapshot(&mut stored.as_slice()).unwrap();
        assert_eq!(view.format_level(), level);
        assert_eq!(snapshot_bytes(&view), stored, "level {level}");
    }
}
