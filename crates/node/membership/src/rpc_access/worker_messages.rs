//! Every message that a worker can send, aimed at what belongs to other nodes.
//!
//! A real manager serves two workers. The victim has a task, a volume, a standalone container and
//! an image. The attacker sends each row of the table over the managers' port, and nothing of the
//! victim's, the manager's or the cluster's may change. A message without a row fails the test.

mod scene;

use std::collections::BTreeSet;

use futures::{FutureExt, StreamExt};
use manager::api::{LogItem, LogRequest};
use types::{ImageOrigin, TaskState};
use wire::id_bytes;
use wire::v1::certificates_client::CertificatesClient;
use wire::v1::image_report::Report;
use wire::v1::manager_message::Message as FromManager;
use wire::v1::node_message::Message as FromNode;
use wire::v1::{self};

use self::scene::{GUEST, MANAGERS_IMAGE, NETWORK, Scene, VICTIM, VICTIMS_IMAGE, image};
use super::{Access, RPCS, WORKER, protocol};

type Attack = fn(&mut Scene) -> futures::future::LocalBoxFuture<'_, ()>;

/// Fields of `NodeMessage` and `ImageReport`, the other calls that are open to workers, and the
/// first message of a stream to another node.
const MESSAGES: &[(&str, Attack)] = &[
    ("NodeMessage.hello", |scene| hello(scene).boxed_local()),
    ("NodeMessage.heartbeat", |scene| heartbeat(scene).boxed_local()),
    ("NodeMessage.report", |scene| report(scene).boxed_local()),
    ("NodeMessage.description", |scene| description(scene).boxed_local()),
    ("NodeMessage.programmed", |scene| programmed(scene).boxed_local()),
    ("NodeMessage.checked", |scene| checked(scene).boxed_local()),
    ("NodeMessage.survivors", |scene| survivors(scene).boxed_local()),
    ("NodeMessage.volumes", |scene| volumes(scene).boxed_local()),
    ("NodeMessage.probe", |scene| probe(scene).boxed_local()),
    ("NodeMessage.load", |scene| load(scene).boxed_local()),
    ("NodeMessage.uses", |scene| uses(scene).boxed_local()),
    ("NodeMessage.writers", |scene| writers(scene).boxed_local()),
    ("ImageReport.named", |scene| names(scene, Report::Named).boxed_local()),
    ("ImageReport.offered", |scene| names(scene, Report::Offered).boxed_local()),
    ("ImageReport.withdrawn", |scene| withdrawn(scene).boxed_local()),
    ("ImageReport.fetched", |scene| fetched(scene).boxed_local()),
    ("ImageReport.pruning", |scene| pruning(scene).boxed_local()),
    ("ImageReport.unneeded", |scene| unneeded(scene).boxed_local()),
    ("Renew", |scene| renew(scene).boxed_local()),
    ("Heartbeats", |scene| heartbeats(scene).boxed_local()),
    ("Managers", |scene| managers(scene).boxed_local()),
    ("FindNetwork", |scene| find_network(scene).boxed_local()),
    ("FindVolumeUsers", |scene| find_volume_users(scene).boxed_local()),
    ("FindDataHolder", |scene| find_data_holder(scene).boxed_local()),
    ("ConnectTask", |scene| connect_task(scene).boxed_local()),
    ("DisconnectTask", |scene| disconnect_task(scene).boxed_local()),
    ("SetGuest", |scene| set_guest(scene).boxed_local()),
    ("PublishLogs", |scene| publish_logs(scene).boxed_local()),
    ("PeerRequest", |scene| peer_request(scene).boxed_local()),
    ("CheckEntry", |scene| check_entry(scene).boxed_local()),
    ("Leave", |scene| leave(scene).boxed_local()),
];

#[test]
fn the_table_has_every_message_that_a_worker_can_send() {
    let mut expected = BTreeSet::from(["PeerRequest".to_owned()]);
    for (_, _, methods) in RPCS.iter().filter(|(access, ..)| *access == Access::Nodes) {
        let plain = methods.iter().filter(|method| !["Session", "ReportImage"].contains(method));
        expected.extend(plain.map(|method| (*method).to_owned()));
    }
    for message in protocol().file.iter().flat_map(|file| &file.message_type) {
        if ["NodeMessage", "ImageReport"].contains(&message.name()) {
            let fields = message.field.iter();
            expected.extend(fields.map(|field| format!("{}.{}", message.name(), field.name())));
        }
    }
    assert_eq!(
        MESSAGES.iter().map(|(name, _)| (*name).to_owned()).collect::<BTreeSet<_>>(),
        expected
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_message_of_a_worker_changes_what_belongs_to_others() {
    Scene::start(None).await.withstands(MESSAGES.iter()).await;
}

/// For a few hours after a restore, a node is believed when it says that it has a volume's newer
/// data. Everything else holds then too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_message_but_a_volume_report_does_so_after_a_restore() {
    let restored = types::RestoreInfo {
        incarnation: 1,
        at: pki::wall_now(),
        index: u64::MAX / 2,
        awaited: Vec::new(),
        lineage: vec![1],
        is_rehearsal: false,
    };
    let rows = MESSAGES.iter().filter(|(name, _)| *name != "NodeMessage.volumes");
    Scene::start(Some(restored)).await.withstands(rows).await;
}

async fn hello(scene: &mut Scene) {
    let description = Some(scene.impersonation());
    let format_level = types::limits::FORMAT_LEVEL;
    let hello = v1::Hello { description, format_level, ..v1::Hello::default() };
    scene.attacker.send(FromNode::Hello(hello)).await;
}

async fn heartbeat(scene: &mut Scene) {
    let path = v1::BadPath {
        network: id_bytes(NETWORK.0),
        node: id_bytes(VICTIM.0),
        too_large: 0,
        is_one_network: false,
    };
    let beat = v1::Heartbeat {
        clock_ahead_ms: Some(i64::MAX),
        paths: vec![path],
        ..v1::Heartbeat::default()
    };
    scene.attacker.send(FromNode::Heartbeat(beat)).await;
}

/// Of all session numbers, only the caller's own gets a reply.
async fn heartbeats(scene: &mut Scene) {
    let mut replies = 0;
    for session in 0..8_u64 {
        let beat = v1::NodeMessage { message: Some(FromNode::Heartbeat(Default::default())) };
        let mut request = tonic::Request::new(futures::stream::iter([beat]));
        request.metadata_mut().insert(wire::SESSION_HEADER, session.into());
        let mut stream = scene.attacker.client().heartbeats(request).await.unwrap().into_inner();
        replies += usize::from(stream.message().await.unwrap().is_some());
    }
    assert_eq!(replies, 1);
}

async fn report(scene: &mut Scene) {
    let tasks = vec![scene.task_report(TaskState::Failed)];
    scene.attacker.send(FromNode::Report(v1::StatusReport { tasks, complete: true })).await;
}

async fn description(scene: &mut Scene) {
    // Too large for one proposal, which must not end the victim's session.
    let description =
        v1::NodeDescription { hostname: "x".repeat(4 << 20), ..scene.impersonation() };
    scene.attacker.send(FromNode::Description(description)).await;
    let is_stored = |view: &state::Snapshot| view.node(WORKER).unwrap().hostname().len() == 255;
    scene.until("the shortened host name", is_stored).await;
}

async fn programmed(scene: &mut Scene) {
    let epoch = scene.view().cluster().unwrap().epoch;
    scene.attacker.send(FromNode::Programmed(v1::Programmed { epoch, index: u64::MAX })).await;
}

async fn checked(scene: &mut Scene) {
    let results = scene.turn().api.check_networks(&["net".into()], false).unwrap();
    let question = scene.victim.receive(|message| match message {
        FromManager::Check(question) => Some(question),
        _ => None,
    });
    let id = question.await.id;
    let response = |problem: &str| {
        FromNode::Checked(v1::NetworkChecked {
            id: id.clone(),
            check: None,
            problem: problem.into(),
        })
    };
    scene.attacker.send(response("forged")).await;
    scene.settle().await;
    scene.victim.send(response("genuine")).await;
    let shown = format!("{:?}", results.collect::<Vec<_>>().await);
    assert!(shown.contains("genuine") && !shown.contains("forged"), "{shown}");
}

/// A newer version of the victim's service, and a further replica of the present one.
async fn survivors(scene: &mut Scene) {
    let task = scene.task();
    let known = scene.view().revision(task.service, task.revision).unwrap().spec.clone();
    let mut privileged = (*known).clone();
    privileged.container.image = "attacker/image".into();
    privileged.placement.constraints.clear();
    let mut report = v1::Survivors::default();
    for (slot, revision, spec) in [(2, task.revision, &*known), (3, task.revision + 1, &privileged)]
    {
        let service = id_bytes(task.service.0);
        report.revisions.push(v1::AssignedRevision {
            service: service.clone(),
            revision,
            spec: Some(spec.into()),
            ..v1::AssignedRevision::default()
        });
        let id = id_bytes(base::Id::from_u128(700 + u128::from(slot)).unwrap());
        let assignment = v1::TaskAssignment {
            task: id,
            service,
            revision,
            slot,
            ..v1::TaskAssignment::default()
        };
        let status = scene.task_report(TaskState::Running).status;
        report.tasks.push(v1::Survivor {
            service_name: None,
            assignment: Some(assignment),
            status,
        });
    }
    scene.attacker.send(FromNode::Survivors(report)).await;
}

/// Newer data of the victim's volume, and its removal.
async fn volumes(scene: &mut Scene) {
    let mut report = scene.volume_report(7);
    report.removed = report.replicas.iter().map(|replica| replica.id.clone()).collect();
    scene.attacker.send(FromNode::Volumes(report)).await;
}

/// A writer under the ID of the victim's task.
async fn writers(scene: &mut Scene) {
    let writer = v1::UnknownWriter {
        data: Some(types::writable_data::DataName::Volume("data".into()).into()),
        task: id_bytes(scene.task().id.0),
        ..v1::UnknownWriter::default()
    };
    scene.attacker.send(FromNode::Writers(v1::WriterReport { writers: vec![writer] })).await;
}

async fn load(scene: &mut Scene) {
    let cpu_nanos = vec![v1::MeanLoad { id: id_bytes(scene.task().id.0), value: u64::MAX }];
    scene.attacker.send(FromNode::Load(v1::LoadReport { cpu_nanos, ..Default::default() })).await;
}

async fn uses(scene: &mut Scene) {
    let services = vec![v1::ServiceUse { service: id_bytes(scene.task().service.0), used: false }];
    scene.attacker.send(FromNode::Uses(v1::UseReport { services })).await;
}

/// Answers to probes that were never sent to this node.
async fn probe(scene: &mut Scene) {
    for id in 0..4 {
        scene.attacker.send(FromNode::Probe(v1::Probe { id })).await;
    }
}

async fn names(scene: &mut Scene, report: fn(v1::SharedImage) -> Report) {
    for name in [VICTIMS_IMAGE, MANAGERS_IMAGE, "registry.example/new:1"] {
        let claimed = v1::SharedImage { version: 1 << 40, ..image(name, 'e', ImageOrigin::Built) };
        // An offer for a name that is taken is dropped without an error.
        let _ = scene.attacker.report_image(report(claimed)).await;
    }
    assert!(scene.view().image_named("registry.example/new:1").is_none());
    // A node's image is attributed to that node, whatever node and rank the report claims.
    let own = image("docker.io/attacker/app:1", 'e', ImageOrigin::Built);
    scene.attacker.report_image(report(own.clone())).await.unwrap();
    let stored = scene.view().image_named(&own.name).cloned().unwrap();
    assert!(stored.node == WORKER && stored.is_from_worker(), "{stored:?}");
}

async fn withdrawn(scene: &mut Scene) {
    for name in [VICTIMS_IMAGE, MANAGERS_IMAGE] {
        let (name, id) = scene.view().image_named(name).unwrap().key();
        scene.attacker.report_image(Report::Withdrawn(v1::ImageKey { name, id })).await.unwrap();
    }
}

/// Claims to have the tag of the victim's task, which must not make it a source for that tag.
async fn fetched(scene: &mut Scene) {
    let tag = "docker.io/library/nginx:latest".to_owned();
    scene.attacker.report_image(Report::Fetched(tag.clone())).await.unwrap();
    let probe = v1::PeerRequest { image: tag, probe: true, ..v1::PeerRequest::default() };
    assert_eq!(scene.victim.ask_for_peer(&probe).await.problem, "no reachable node has it");
}

async fn pruning(scene: &mut Scene) {
    for name in [VICTIMS_IMAGE, MANAGERS_IMAGE] {
        let id = scene.view().image_named(name).unwrap().id.clone();
        // Whether it may delete its own copy is beside the point.
        let _ = scene.attacker.report_image(Report::Pruning(id)).await;
    }
}

async fn unneeded(scene: &mut Scene) {
    for name in [VICTIMS_IMAGE, MANAGERS_IMAGE] {
        let id = scene.view().image_named(name).unwrap().id.clone();
        let image = v1::ImageNames { id, names: vec![name.into()] };
        // The response only concerns the attacker's own copy.
        let _ = scene.attacker.report_image(Report::Unneeded(image)).await;
    }
}

async fn renew(scene: &mut Scene) {
    let key = pki::NodeKey::generate().unwrap();
    let request = v1::RenewRequest { csr: key.signing_request().unwrap() };
    let issued = CertificatesClient::new(scene.attacker.channel.clone()).renew(request).await;
    let issued = issued.unwrap().into_inner();
    let identity = pki::NodeTls::new(&key, &issued.certificate, &issued.root).unwrap().identity();
    assert_eq!((identity.node, identity.role), (WORKER.0, pki::CertificateRole::Worker));
}

async fn leave(scene: &mut Scene) {
    let mut client = v1::membership_client::MembershipClient::new(scene.attacker.channel.clone());
    client.leave(v1::MembershipLeaveRequest::default()).await.unwrap();
}

async fn managers(scene: &mut Scene) {
    scene.attacker.client().managers(v1::ManagersRequest { is_copy: true }).await.unwrap();
}

async fn find_network(scene: &mut Scene) {
    let request = v1::FindNetworkRequest { r#ref: "net".into() };
    scene.attacker.client().find_network(request).await.unwrap();
}

async fn find_volume_users(scene: &mut Scene) {
    let ask =
        |count| v1::VolumeUsers { volumes: vec!["unused".into(); count], services: Vec::new() };
    let found = scene.attacker.client().find_volume_users(ask(1)).await.unwrap();
    assert_eq!(found.into_inner(), v1::VolumeUsers::default());
    let too_many = ask(types::limits::VOLUME_USERS_ASKED_MAX + 1);
    scene.attacker.client().find_volume_users(too_many).await.unwrap_err();
}

async fn find_data_holder(scene: &mut Scene) {
    let ask = |count| v1::StartingWriters { writers: vec![v1::StartingWriter::default(); count] };
    let found = scene.attacker.client().find_data_holder(ask(0)).await.unwrap();
    assert_eq!(found.into_inner(), v1::FoundDataHolder::default());
    for count in [1, types::limits::UNKNOWN_WRITERS_PER_NODE_MAX + 1] {
        scene.attacker.client().find_data_holder(ask(count)).await.unwrap_err();
    }
}

async fn connect_task(scene: &mut Scene) {
    let task = id_bytes(scene.task().id.0);
    let request = v1::ConnectTaskRequest { task, network: "net".into(), ..Default::default() };
    is_denied(scene.attacker.client().connect_task(request).await);
}

async fn disconnect_task(scene: &mut Scene) {
    let task = id_bytes(scene.task().id.0);
    let request = v1::DisconnectTaskRequest { task, network: id_bytes(NETWORK.0) };
    is_denied(scene.attacker.client().disconnect_task(request).await);
}

async fn set_guest(scene: &mut Scene) {
    let known = scene.view().external_endpoint(GUEST).cloned().unwrap();
    let emptied = v1::Guest { connections: Vec::new(), ..(&*known).into() };
    let as_task = v1::Guest { id: id_bytes(scene.task().id.0), ..(&*known).into() };
    for endpoint in [emptied, as_task] {
        is_denied(scene.attacker.client().set_guest(endpoint).await);
    }
}

/// The response says nothing about an entry that the caller doesn't already have.
async fn check_entry(scene: &mut Scene) {
    let mut client = v1::membership_client::MembershipClient::new(scene.attacker.channel.clone());
    for index in [0, 2, u64::MAX] {
        let request = v1::CheckEntryRequest { index, ..Default::default() };
        let fault = wire::status_to_fault(&client.check_entry(request).await.unwrap_err());
        assert_eq!(fault.code, types::ErrorCode::NotFound);
    }
}

async fn publish_logs(scene: &mut Scene) {
    let request = LogRequest { targets: vec!["web".into()], ..LogRequest::default() };
    let items = scene.manager.part.cluster.log_chunks(request).await.unwrap();
    let subscription = scene.victim.receive(|message| match message {
        FromManager::Subscribe(subscription) => Some(subscription.id),
        _ => None,
    });
    let subscription = subscription.await;
    let task = id_bytes(scene.task().id.0);
    for (node, text, warning) in
        [(&scene.attacker, "forged", "forged"), (&scene.victim, "true", "")]
    {
        let line = v1::LogLine { task: task.clone(), data: text.into(), ..v1::LogLine::default() };
        let published = v1::LogsPublish {
            subscription: subscription.clone(),
            lines: vec![line],
            warning: warning.into(),
            done: true,
            ..v1::LogsPublish::default()
        };
        node.client().publish_logs(futures::stream::iter([published])).await.unwrap();
    }
    let items: Vec<_> = items.collect().await;
    assert!(matches!(&items[..], [Ok(LogItem::Line(line))] if line.data == "true"), "{items:?}");
}

/// A stream to the victim for its volume or an unshared image, and an image that it has no task
/// of.
async fn peer_request(scene: &mut Scene) {
    let id = format!("sha256:{}", "f".repeat(64));
    let victim = id_bytes(VICTIM.0);
    for (node, image, problem) in [
        (victim.clone(), "", "it is not the standby for any volume of this node"),
        (victim, &id, "that node is not a replica of the image"),
        (
            bytes::Bytes::new(),
            "docker.io/library/nginx:latest",
            "this node has no task that uses the image",
        ),
    ] {
        let request = v1::PeerRequest { node, image: image.into(), ..v1::PeerRequest::default() };
        assert_eq!(scene.attacker.ask_for_peer(&request).await.problem, problem);
    }
}

fn is_denied<T: std::fmt::Debug>(response: Result<T, tonic::Status>) {
    assert_eq!(response.unwrap_err().code(), tonic::Code::PermissionDenied);
}
