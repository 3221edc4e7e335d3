//! Builds the messages that the dispatcher sends to nodes.
//!
//! Messages are split at `PART_BYTES_MAX`, because the protocol limits their size. A single larger
//! part gets its own message.

use std::collections::{BTreeMap, BTreeSet};

use dispatch::{AssignmentChanges, SecretChanges};
use prost::Message;
use slices::SliceUpdate;
use state::{Snapshot, StoredObject};
use types::{
    EndpointMode, HostPort, NodeId, PortProtocol, PortSpec, SecretOrConfigId, Service, ServiceId,
    Task, TaskId, limits,
};
use wire::id_bytes;
use wire::v1;
use wire::v1::{
    AssignedNetwork, AssignedRevision, Assignments, DataFileItem, DataFiles, Directive,
    ManagerMessage, TaskAssignment, manager_message,
};

use crate::options::PART_BYTES_MAX;

pub(crate) fn message(message: manager_message::Message) -> ManagerMessage {
    ManagerMessage { message: Some(message) }
}

/// A series of messages that are filled in turn.
struct MessageList<M> {
    messages: Vec<M>,
    /// Common part of all messages, which each new one is cloned from.
    head: M,
    /// Bytes of the last message.
    bytes: usize,
    bytes_max: usize,
}

impl<M: Message + Clone> MessageList<M> {
    fn new(head: M, first: M) -> Self {
        Self { bytes: first.encoded_len(), messages: vec![first], head, bytes_max: PART_BYTES_MAX }
    }

    /// An oversized part gets a message to itself.
    fn push_all<T: Message>(
        &mut self,
        parts: impl IntoIterator<Item = T>,
        list: fn(&mut M) -> &mut Vec<T>,
    ) {
        for part in parts {
            let bytes = part.encoded_len() + FIELD_BYTES;
            list(self.with_room(bytes)).push(part);
        }
    }

    fn with_room(&mut self, bytes: usize) -> &mut M {
        if self.bytes + bytes > self.bytes_max {
            self.messages.push(self.head.clone());
            self.bytes = 0;
        }
        self.bytes += bytes;
        let last = self.messages.len() - 1;
        &mut self.messages[last]
    }

    /// All messages; `more` is set in all but the last.
    fn finish(mut self, more: fn(&mut M) -> &mut bool) -> Vec<M> {
        let last = self.messages.len() - 1;
        self.messages[..last].iter_mut().for_each(|message| *more(message) = true);
        self.messages
    }
}

/// Bytes in front of each part of a message: its field and its length.
const FIELD_BYTES: usize = 6;
/// A session's buffer keeps the size of its largest message, and all nodes get large network maps
/// at the same time. Each is therefore split into enough messages to fill this part of the queue.
const UPDATES_PER_QUEUE: usize = 4;
const MAP_MESSAGE_BYTES_MIN: usize = 64 * 1024;

/// Builds the messages for these assignment changes. A task follows the revision that it runs.
///
/// Also returns the tasks that were left out because they are set aside.
pub(crate) fn assignments(
    view: &Snapshot,
    difference: &AssignmentChanges,
    start_holds: &BTreeMap<TaskId, orchestrator::StartHold>,
    full: bool,
) -> (Vec<Assignments>, Vec<TaskId>) {
    let mut revisions = Vec::new();
    let mut unsent: BTreeSet<_> = difference.revisions.iter().copied().collect();
    let mut tasks = Vec::new();
    let mut left_out = Vec::new();
    for id in &difference.tasks {
        // A revision is built in the step of the first task that needs it. If that panics, it stays
        // unsent, so every task that needs it is set aside and retried.
        let added = view.isolate("assignment", StoredObject::Task(*id), || {
            if !unsent.is_empty()
                && let Some(task) = view.task(*id)
                && unsent.contains(&(task.service, task.revision))
            {
                revisions.extend(revision(view, task.service, task.revision));
                unsent.remove(&(task.service, task.revision));
            }
            let is_held = difference.leaving.contains(id);
            let start_hold = start_holds.get(id).map(|hold| v1::StartHold {
                reason: hold.reason.clone(),
                needs_user: hold.needs_user,
            });
            let assignment = assignment(view, *id).map(|it| TaskAssignment { start_hold, ..it });
            tasks.extend(assignment.map(|it| if is_held { held_back(it) } else { it }));
        });
        left_out.extend(added.is_none().then_some(*id));
    }

    // The node would give up the tasks that a full set doesn't list.
    let full = full && left_out.is_empty();
    let epoch = view.cluster().map_or(0, |cluster| cluster.epoch);
    let dismisses = view.supports(types::Feature::Removals);
    let head =
        Assignments { epoch, index: view.index(), full, dismisses, ..Assignments::default() };
    let mut filled = MessageList::new(head.clone(), head);
    filled.push_all(revisions, |to| &mut to.revisions);
    for id in &difference.removed {
        let id = id_bytes(id.0);
        filled.with_room(id.len() + FIELD_BYTES).removed.push(id);
    }
    filled.push_all(tasks, |to| &mut to.tasks);
    (filled.finish(|message| &mut message.more), left_out)
}

fn revision(view: &Snapshot, service: types::ServiceId, number: u64) -> Option<AssignedRevision> {
    let revision = view.revision(service, number)?;
    let known = view.service(service);
    Some(AssignedRevision {
        service: id_bytes(service.0),
        revision: number,
        service_name: known.map_or_else(|| service.to_string(), |s| s.spec.name.clone()),
        service_labels: known.map(|s| s.spec.labels.clone()).unwrap_or_default(),
        spec: Some(without_login(&revision.spec_with_defaults())),
    })
}

/// Nodes store their assignments on disk, so credentials are sent separately.
fn without_login(spec: &types::TaskSpec) -> v1::TaskSpec {
    let mut spec: v1::TaskSpec = spec.into();
    if let Some(container) = &mut spec.container {
        container.registry_auth.clear();
    }
    spec
}

fn assignment(view: &Snapshot, id: TaskId) -> Option<TaskAssignment> {
    let task = view.task(id)?;
    // A node that has lost its record of an ended task would otherwise run it again.
    let desired = match task.status.state.is_terminal() {
        true => task.desired.max(types::TaskState::Shutdown),
        false => task.desired,
    };
    Some(TaskAssignment {
        task: id_bytes(task.id.0),
        service: id_bytes(task.service.0),
        revision: task.revision,
        slot: task.slot.number(),
        desired: desired as i32,
        network: network(view, task),
        volumes: view
            .volumes_of(task)
            .filter(|volume| view.mounts_volume(task, &volume.name))
            .map(|volume| volume.name.clone())
            .collect(),
        bindings: view.bindings_of(task).into_iter().map(Into::into).collect(),
        followed_targets: view.followed_targets(task),
        required_binds: view.required_binds(task),
        awaits_bind_reports: view.awaits_bind_reports(task),
        is_leaving: false,
        start_hold: None,
        data_claim: view.claim_of(task).as_ref().map(Into::into),
        claims: task.claims.as_deref().map(wire::names_to_wire).unwrap_or_default(),
    })
}

/// Tells the node that a task is leaving, without stopping it yet.
fn held_back(assignment: TaskAssignment) -> TaskAssignment {
    TaskAssignment { desired: types::TaskState::Running as i32, is_leaving: true, ..assignment }
}

/// Returns the network settings in a task's assignment; `None`: its container has outgoing access
/// only.
fn network(view: &Snapshot, task: &Task) -> Option<AssignedNetwork> {
    let revision = view.revision(task.service, task.revision)?;
    let given = task.network.as_deref();
    if given.is_none() && revision.host_ports.is_empty() {
        return None;
    }
    let service = view.service(task.service);
    let named = service.is_some_and(|s| s.spec.endpoint_mode() == EndpointMode::Dnsrr);
    // On the host's network, the process listens on its ports itself.
    let mut attachments = given.iter().flat_map(|given| &given.attachments);
    let is_on_host = attachments.any(|item| item.network == types::NetworkId::HOST);
    let forwarded = if is_on_host { &[][..] } else { &revision.host_ports };
    let access = dispatch::host_port_access(view, task).unwrap_or_default();
    let enforces = view.node_of(task).is_some_and(|it| it.supports(types::Feature::PortAccess));
    let may_publish = |port: &&PortSpec| {
        enforces || !access.audience(port.protocol, port.published, port.target).is_restricted()
    };
    Some(AssignedNetwork {
        network: given.map(Into::into),
        host_ports: forwarded.iter().filter(may_publish).map(host_port).collect(),
        access: wire::port_access_to_wire(&access),
        drain_min_ms: if named { limits::TASK_DNS_TTL.0 } else { 0 },
        drain_max_ms: limits::DRAIN_LIMIT_DEFAULT.0,
        listens: service
            .filter(|_| !revision.spec.is_pre_deploy())
            .map(|service| served_tcp_ports(view, service, task))
            .unwrap_or_default(),
    })
}

/// The TCP ports on which outside clients reach the service's tasks.
fn served_tcp_ports(view: &Snapshot, service: &Service, task: &Task) -> Vec<u32> {
    let stable = view.stable_spec(service).filter(|_| !view.is_new_task(task));
    let spec = stable.as_ref().unwrap_or(&service.spec);
    let own = view.ports_of(task).filter(|_| stable.is_none()).unwrap_or(spec.ports());
    let tcp = own.iter().filter(|port| port.protocol == PortProtocol::Tcp);
    let mut ports: BTreeSet<u16> = tcp.map(|port| port.target).collect();

    // The new version's routes may name a port that the old tasks never had.
    let is_old =
        stable.is_none() && service.baseline().is_some_and(|it| task.revision <= it.revision);
    let baseline = is_old.then(|| view.baseline_spec(service)).flatten();
    let spec = baseline.as_ref().unwrap_or(spec);

    let dialect = view.label_dialect();
    if spec.uses_proxy(dialect) {
        ports.extend(spec.web(dialect).unwrap_or_default().target_ports());
    }
    ports.into_iter().map(u32::from).collect()
}

fn host_port(port: &PortSpec) -> wire::v1::HostPort {
    let PortSpec { protocol, target, published, ref host, .. } = *port;
    (&HostPort { protocol, target, published, host: host.clone() }).into()
}

fn content(view: &Snapshot, id: SecretOrConfigId) -> Option<DataFileItem> {
    if let Some(object) = view.content(id) {
        return Some(DataFileItem {
            id: id_bytes(id.0),
            version: object.meta.version,
            name: object.spec.name.clone(),
            kind: object.kind as u32,
            data: object.spec.content.0.clone().into(),
            template: object.spec.template.clone(),
            driver_error: String::new(),
        });
    }

    let task = view.task(TaskId(id.0));
    let service = view.service(task.map_or(ServiceId(id.0), |task| task.service))?;
    let login = match task {
        Some(task) => view.stable_login(task)?.0,
        None => service.spec.task.container.registry_auth.0.clone(),
    };
    Some(DataFileItem {
        id: id_bytes(id.0),
        version: service.meta.spec_version,
        kind: wire::REGISTRY_LOGIN_KIND,
        data: login.into(),
        ..DataFileItem::default()
    })
}

/// Secrets and configs, in as many messages as it takes; none when there is nothing new.
pub(crate) fn secrets_and_configs(
    view: &Snapshot,
    changes: &SecretChanges,
    full: bool,
) -> Vec<DataFiles> {
    let items = changes.added.iter().filter_map(|id| content(view, *id));
    data_files(items.collect(), &changes.removed, full)
}

pub(crate) fn data_files(
    items: Vec<DataFileItem>,
    removed: &[SecretOrConfigId],
    full: bool,
) -> Vec<DataFiles> {
    if !full && items.is_empty() && removed.is_empty() {
        return Vec::new();
    }

    let removed = removed.iter().map(|id| id_bytes(id.0)).collect();
    let first = DataFiles { full, removed, ..DataFiles::default() };
    let mut filled = MessageList::new(DataFiles::default(), first);
    filled.push_all(items, |to| &mut to.items);
    filled.finish(|message| &mut message.more)
}

/// The changes to shared images since `sent`, which is updated.
pub(crate) fn images(
    view: &Snapshot,
    sent: &mut Option<state::ImageTable>,
) -> Option<v1::SharedImages> {
    let epoch = view.cluster()?.epoch;
    let known = sent.replace(view.image_table().clone());
    let mut message = v1::SharedImages { full: known.is_none(), epoch, ..Default::default() };
    for ((name, id), image) in view.image_table().changes_since(&known.unwrap_or_default()) {
        match image {
            Some(image) => {
                let named_by = view.image_named_by(image) as i32;
                message.changed.push(v1::SharedImage { named_by, ..image.into() });
            }
            None => message.removed.push(v1::ImageKey { name: name.clone(), id: id.clone() }),
        }
    }
    (message.full || !message.changed.is_empty() || !message.removed.is_empty()).then_some(message)
}

/// Returns the size of the messages for a network map update. `room` is the free space in the
/// session's queue: a node that is behind gets fewer and larger messages.
fn piece_bytes(whole: &impl Message, room: usize) -> usize {
    let count = (room / UPDATES_PER_QUEUE).max(1);
    (whole.encoded_len() / count).clamp(MAP_MESSAGE_BYTES_MIN, PART_BYTES_MAX)
}

/// An update of a node's slices, in as many messages as it takes.
pub(crate) fn slices(
    view: &Snapshot,
    update: &SliceUpdate,
    room: usize,
) -> impl Iterator<Item = v1::SliceUpdate> {
    let whole = v1::SliceUpdate::from(update);
    let bytes_max = piece_bytes(&whole, room);
    let epoch = view.cluster().map_or(0, |cluster| cluster.epoch);
    let head = v1::SliceUpdate { epoch, index: whole.index, ..Default::default() };
    let first =
        v1::SliceUpdate { full: whole.full, own: whole.own, far: whole.far, ..head.clone() };

    let mut filled = MessageList { bytes_max, ..MessageList::new(head, first) };
    filled.push_all(whole.cleared, |to| &mut to.cleared);
    filled.push_all(whole.slices, |to| &mut to.slices);
    filled.push_all(whole.closed_tasks, |to| &mut to.closed_tasks);
    filled.finish(|message| &mut message.more).into_iter()
}

/// Returns the settings that the node itself should know and follow, such as its role, the
/// managers' addresses and the heartbeat period.
///
/// Its stamp has only the node's version, so that two directives differ only if they have news. The
/// session completes the stamp when it sends one.
pub(crate) fn directive(view: &Snapshot, node: NodeId) -> Option<Directive> {
    let node = view.node(node)?;
    let cluster = view.cluster()?;
    let plugins = cluster.plugins.iter().filter(|plugin| plugin.matches(node));
    Some(Directive {
        role: node.role as i32,
        managers: view.manager_addresses(),
        heartbeat_ms: cluster.spec.heartbeat().0,
        renew_certificate: false,
        node_name: node.hostname().to_owned(),
        trust: cluster.trust.clone(),
        ca: crate::ca::order(cluster),
        floating_ips: cluster.floating_orders(node.id).iter().map(Into::into).collect(),
        csi: Some(dispatch::csi_orders(view, node.id).into()),
        ready: Some(node.status.state == types::NodeState::Ready),
        plugins: Some(wire::v1::NodePlugins { plugins: plugins.map(Into::into).collect() }),
        stamp: Some(v1::OrderStamp { node_version: node.meta.spec_version, ..Default::default() }),
    })
}

/// Lets a node check that this leader has everything that earlier leaders have sent to it.
pub(crate) fn stamp(view: &Snapshot, node: NodeId, term: u64) -> v1::OrderStamp {
    let node_version = view.node(node).map_or(0, |node| node.meta.spec_version);
    v1::OrderStamp { term, index: view.index(), node_version }
}

#[cfg(test)]
mod tests {
    use testkit::fixture;

    use super::*;

    #[test]
    fn specs_of_any_size_fit_the_message_limit() {
        let image = "x".repeat(840_000);
        let services = (0..24)
            .map(|n| format!("service s{n} replicas=1 image={image}\ntask s{n}.1 @a running\n"));
        let text = format!("now 12:00:00\nnode a ready\n{}", services.collect::<String>());
        let view = fixture(&text).view;
        let difference = AssignmentChanges {
            revisions: view.services().map(|service| (service.id, service.revision)).collect(),
            tasks: view.tasks().map(|task| task.id).collect(),
            removed: vec![TaskId::MAX],
            leaving: Default::default(),
        };
        let (messages, _) = assignments(&view, &difference, &BTreeMap::new(), true);
        let bytes: Vec<usize> = messages.iter().map(Message::encoded_len).collect();
        assert!(bytes.iter().sum::<usize>() > wire::MESSAGE_BYTES_MAX, "{bytes:?}");
        assert!(bytes.iter().all(|bytes| *bytes <= PART_BYTES_MAX), "{bytes:?}");
        let more: Vec<bool> = messages.iter().map(|message| message.more).collect();
        assert_eq!(more.iter().filter(|more| !**more).count(), 1);
        assert_eq!(more.last(), Some(&false));
        let count = |list: fn(&Assignments) -> usize| messages.iter().map(list).sum::<usize>();
        assert_eq!(count(|message| message.revisions.len()), 24);
        assert_eq!(count(|message| message.tasks.len()), 24);
        assert_eq!(count(|message| message.removed.len()), 1);
        let last_revision = messages.iter().rposition(|message| !message.revisions.is_empty());
        let first_task = messages.iter().position(|message| !message.tasks.is_empty());
        assert!(last_revision <= first_task, "a task came before what it runs");
    }
}
