//! A real manager and two workers that speak its protocol, for the table of a worker's messages.

mod heartbeats;

use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::{SinkExt, StreamExt};
use interfaces::store::Store as _;
use pki::{ExpectedPeer, NodeTls, wall_now};
use state::{Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use tonic::transport::Channel;
use types::{
    ImageOrigin, Mount, NetworkId, NetworkSpec, NodeId, NodeRole, ServiceId, ServiceMode,
    ServiceSpec, Task, TaskId, TaskState, limits,
};
use wire::id_bytes;
use wire::v1::dispatcher_client::DispatcherClient;
use wire::v1::image_report::Report;
use wire::v1::manager_message::Message as FromManager;
use wire::v1::node_message::Message as FromNode;
use wire::v1::{self};

use super::super::{FORMER, TestManager, WORKER, issue, node_number};
use super::Attack;

pub(super) const VICTIM: NodeId = FORMER;
pub(super) const NETWORK: NetworkId = NetworkId(node_number(20).0);
pub(super) const GUEST: TaskId = TaskId(node_number(21).0);
const SERVICE: ServiceId = ServiceId(node_number(22).0);
pub(super) const VICTIMS_IMAGE: &str = "docker.io/victim/app:1";
pub(super) const MANAGERS_IMAGE: &str = "docker.io/manager/app:1";
const DEADLINE: Duration = Duration::from_secs(30);

/// A report of an image that claims a manager's rank.
pub(super) fn image(name: &str, digit: char, origin: ImageOrigin) -> v1::SharedImage {
    v1::SharedImage {
        name: name.into(),
        id: format!("sha256:{}", digit.to_string().repeat(64)),
        built: origin == ImageOrigin::Built,
        architecture: "amd64".into(),
        node: id_bytes(VICTIM.0),
        current: true,
        named_by: NodeRole::Manager as i32,
        ..v1::SharedImage::default()
    }
}

/// A node with an open session.
pub(super) struct TestNode {
    pub channel: Channel,
    address: String,
    tls: Arc<NodeTls>,
    outbox: mpsc::Sender<v1::NodeMessage>,
    heartbeats: mpsc::Sender<v1::NodeMessage>,
    /// The messages of both streams.
    inbox: futures::stream::BoxStream<'static, Result<v1::ManagerMessage, tonic::Status>>,
}

impl TestNode {
    async fn connect(manager: &TestManager, id: NodeId, hostname: &str) -> Self {
        let cluster = manager.plan.cluster.id.0;
        let tls = issue(&manager.root, id.0, cluster, pki::CertificateRole::Worker, wall_now());
        let address = manager.address.to_string();
        let channel = pki::channel(&address, manager.shown(&tls, false).unwrap()).unwrap();
        let (outbox, messages) = mpsc::channel(16);
        let mut client = DispatcherClient::new(channel.clone());
        let session = client.session(messages).await.unwrap();

        let (heartbeats, beats) = mpsc::channel(16);
        let mut request = tonic::Request::new(beats);
        let number = session.metadata().get(wire::SESSION_HEADER).unwrap().clone();
        request.metadata_mut().insert(wire::SESSION_HEADER, number);
        let replies = client.heartbeats(request).await.unwrap().into_inner();
        let inbox = Box::pin(futures::stream::select(session.into_inner(), replies));

        let mut node = Self { channel, address, tls, outbox, heartbeats, inbox };
        let description = Some(described(hostname));
        let hello =
            v1::Hello { description, format_level: limits::FORMAT_LEVEL, ..v1::Hello::default() };
        node.send(FromNode::Hello(hello)).await;
        node.send(FromNode::Report(v1::StatusReport { tasks: Vec::new(), complete: true })).await;
        node
    }

    pub(super) fn client(&self) -> DispatcherClient<Channel> {
        DispatcherClient::new(self.channel.clone())
    }

    pub(super) async fn send(&mut self, message: FromNode) {
        let is_heartbeat = matches!(message, FromNode::Heartbeat(_));
        let stream = if is_heartbeat { &mut self.heartbeats } else { &mut self.outbox };
        stream.send(v1::NodeMessage { message: Some(message) }).await.unwrap();
    }

    /// Returns the next message that `pick` accepts.
    pub(super) async fn receive<T>(&mut self, pick: impl Fn(FromManager) -> Option<T>) -> T {
        loop {
            let next = tokio::time::timeout(DEADLINE, self.inbox.next()).await.unwrap();
            let message = next.expect("the session stays open").unwrap().message;
            if let Some(picked) = message.and_then(&pick) {
                return picked;
            }
        }
    }

    pub(super) async fn report_image(&self, report: Report) -> Result<(), tonic::Status> {
        self.client().report_image(v1::ImageReport { report: Some(report) }).await.map(drop)
    }

    pub(super) async fn ask_for_peer(&self, request: &v1::PeerRequest) -> v1::PeerReply {
        let protocol = peers::protocol::PROTOCOL;
        let connector = pki::connector_for(&self.tls, ExpectedPeer::default(), protocol).unwrap();
        let mut stream: interfaces::peers::PeerStream =
            Box::new(connector.open(&self.address).await.unwrap());
        peers::protocol::send_request(&mut stream, request).await.unwrap()
    }
}

fn described(hostname: &str) -> v1::NodeDescription {
    v1::NodeDescription {
        hostname: hostname.into(),
        format_level: limits::FORMAT_LEVEL,
        ..v1::NodeDescription::default()
    }
}

pub(super) struct Scene {
    pub manager: TestManager,
    pub victim: TestNode,
    pub attacker: TestNode,
    settled: u32,
}

impl Scene {
    pub(super) async fn start(restored: Option<types::RestoreInfo>) -> Self {
        let manager = TestManager::start_with(restored).await;
        let victim = TestNode::connect(&manager, VICTIM, "victim").await;
        let attacker = TestNode::connect(&manager, WORKER, "attacker").await;
        let mut scene = Self { manager, victim, attacker, settled: 0 };
        for node in [&mut scene.victim, &mut scene.attacker] {
            node.send(FromNode::Volumes(v1::NodeVolumes::default())).await;
        }
        scene.settle().await;
        scene.deploy().await;
        let assigned = scene.victim.receive(|message| match message {
            FromManager::Assignments(assigned) => assigned.tasks.into_iter().next(),
            _ => None,
        });
        assigned.await;
        let tasks = vec![scene.task_report(TaskState::Running)];
        scene.victim.send(FromNode::Report(v1::StatusReport { tasks, complete: false })).await;
        scene
            .until("a running task", |view| {
                view.tasks().all(|task| task.status.state == TaskState::Running)
            })
            .await;
        scene
            .until("a volume", |view| view.volumes().any(|item| item.primary == Some(VICTIM)))
            .await;
        let volumes = scene.volume_report(0);
        scene.victim.send(FromNode::Volumes(volumes)).await;
        let attachment = v1::Attachment { network: id_bytes(NETWORK.0), ..Default::default() };
        let endpoint = v1::Guest {
            id: id_bytes(GUEST.0),
            node: id_bytes(VICTIM.0),
            connections: vec![v1::Connection { attachment: Some(attachment), aliases: Vec::new() }],
            ..v1::Guest::default()
        };
        scene.victim.client().set_guest(endpoint).await.unwrap();
        let own = image(VICTIMS_IMAGE, 'a', ImageOrigin::Built);
        scene.victim.report_image(Report::Named(own)).await.unwrap();
        scene.settle().await;
        scene
    }

    /// The manager's image, a network, and a service with a volume that only the victim may run.
    async fn deploy(&self) {
        let network =
            NetworkSpec { name: "net".into(), attachable: true, ipv4: true, ..Default::default() };
        let mut service = ServiceSpec {
            name: "web".into(),
            mode: ServiceMode::Replicated(1),
            ..ServiceSpec::default()
        };
        service.task.container.image = "nginx".into();
        service.task.container.mounts =
            vec![Mount { source: "data".into(), target: "/data".into(), ..Mount::default() }];
        service.task.placement.constraints = vec![format!("node.id=={VICTIM}")];
        let node = id_bytes(self.manager.plan.node.0);
        let image = v1::SharedImage { node, ..image(MANAGERS_IMAGE, 'b', ImageOrigin::Loaded) };
        let cluster = self.view().cluster().cloned().unwrap();
        let mut spec = Box::new(cluster.spec.clone());
        spec.labels.insert(types::labels::WORKER_IMAGES.into(), "on".into());
        let changes = vec![
            Change::UpdateCluster { expect: cluster.meta.spec_version, spec },
            Change::CreateNetwork { id: NETWORK, spec: Arc::new(network) },
            Change::CreateService { id: SERVICE, spec: Arc::new(service) },
            Change::SetImage(Box::new(image.try_into().unwrap())),
        ];
        let proposal =
            Proposal::new(wall_now(), vec![ChangeSet { author: ChangeAuthor::Api, changes }]);
        assert_eq!(self.manager.part.store().propose(proposal).await.unwrap().results, [Ok(())]);
    }

    pub(super) async fn withstands(
        mut self,
        rows: impl Iterator<Item = &'static (&'static str, Attack)>,
    ) {
        let before = self.property_of_others();
        for (message, attack) in rows {
            attack(&mut self).await;
            self.settle().await;
            assert_eq!(self.property_of_others(), before, "after {message}");
        }
        self.manager.part.stop().await;
    }

    /// Everything in the store that isn't the attacker's own.
    fn property_of_others(&self) -> Vec<String> {
        let view = self.view();
        let cluster = view.cluster().unwrap();
        let tokens = (&cluster.worker_token, &cluster.manager_token);
        let victim = view.node(VICTIM).unwrap();
        let mut lines = vec![
            format!("{:?}", (&cluster.spec, cluster.format_level, cluster.epoch, tokens)),
            format!("{:?}", (&victim.spec, &victim.description, &victim.status)),
            format!("{:?}", view.external_endpoint(GUEST)),
        ];
        lines.extend(view.nodes().map(|node| format!("{:?}", (node.id, node.role, &node.spec))));
        lines.extend(view.services().map(|item| format!("{:?}", (&item.spec, item.revision))));
        lines.extend(view.tasks().map(|task| format!("{task:?}")));
        lines.extend(view.volumes().map(|volume| format!("{volume:?}")));
        let images = view.images().filter(|image| image.node != WORKER);
        lines.extend(
            images.map(|item| format!("{:?}", (item.key(), item.is_current, item.named_by))),
        );
        lines
    }

    /// Returns once everything that the attacker has sent is stored and acted on. The dispatcher
    /// stores a session's messages in order, and its deciders see them in their next pass.
    pub(super) async fn settle(&mut self) {
        for _ in 0..2 {
            self.settled += 1;
            let mark = self.settled.to_string();
            let description =
                v1::NodeDescription { engine_version: mark.clone(), ..self.impersonation() };
            self.victim.send(FromNode::Heartbeat(v1::Heartbeat::default())).await;
            self.attacker.send(FromNode::Description(description)).await;
            let is_stored =
                |view: &Snapshot| view.node(WORKER).unwrap().description.engine_version == mark;
            self.until("the attacker's description", is_stored).await;
        }
    }

    pub(super) async fn until(&self, what: &str, holds: impl Fn(&Snapshot) -> bool) {
        let mut changes = self.manager.part.store().watch();
        let waited = async {
            while !holds(&self.view()) {
                changes.next().await;
            }
        };
        assert!(tokio::time::timeout(DEADLINE, waited).await.is_ok(), "waiting for {what}");
    }

    pub(super) fn view(&self) -> Snapshot {
        self.manager.part.store().snapshot()
    }

    pub(super) fn turn(&self) -> manager::ClusterRequest {
        let caller = types::Caller {
            name: "root".into(),
            groups: Vec::new(),
            via: types::CallerTransport::Socket,
            grants: types::Grants::admin(),
        };
        self.manager.part.cluster.request(self.view(), caller)
    }

    pub(super) fn task(&self) -> Task {
        Task::clone(self.view().tasks_on_node(VICTIM).next().unwrap())
    }

    pub(super) fn task_report(&self, state: TaskState) -> v1::TaskReport {
        let status = v1::TaskStatus { state: state as i32, at: wall_now().0, ..Default::default() };
        v1::TaskReport { task: id_bytes(self.task().id.0), status: Some(status) }
    }

    /// A report that has the volume open, so many generations ahead of its record.
    pub(super) fn volume_report(&self, ahead: u64) -> v1::NodeVolumes {
        let volume = self.view().volume("data").cloned().unwrap();
        let replica = v1::ReplicaReport {
            id: id_bytes(volume.id.0),
            name: "data".into(),
            generation: volume.generation + ahead,
            state: 1,
            ..v1::ReplicaReport::default()
        };
        let local = v1::LocalVolume { name: "data".into(), ..v1::LocalVolume::default() };
        v1::NodeVolumes { local: vec![local], replicas: vec![replica], ..Default::default() }
    }

    /// A description with the victim's host name and the image of its task.
    pub(super) fn impersonation(&self) -> v1::NodeDescription {
        let images = vec!["docker.io/library/nginx:latest".into()];
        v1::NodeDescription { images, ..described("victim") }
    }
}
