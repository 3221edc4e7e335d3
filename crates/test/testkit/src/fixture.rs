//! Parses a small text language into a snapshot of a cluster, for tests.
//!
//! ```text
//! now     12:00:00                          time of day of the decision
//! limit   2                                 task history limit
//! level   4                                 the cluster's format level
//! node    a ready drain=60s cpu=2 mem=1GiB label.zone=x arch=arm64 role=manager since=90s
//! node    b ready full                      its disk is full
//! node    c ready too-old                   its release is older than the previous one
//! service web replicas=3 constraint=node.labels.zone==x reserve.cpu=0.5 restart=on-failure …
//! service web job=5/2 label.shoal.schedule=@daily update.order=start-first rollback.delay=3s …
//! change  web image=other                   a later revision of the service
//! update  web updating since=11:59:00       the status of its update
//! run     web since=11:59:00 ended=…        the last run of a job, with its current template
//! balance web moves=2 since=11:59:00
//! task    web.1 @a running desired=shutdown rev=old age=90s ran=5s exit=1
//! task    web.2 @a failed error=rebooted    or `error=full`, for a full disk
//! task    web.3 @a failed cause=disk-full   a stated cause, and `message=` with one word
//! tally   web.1 attempts=2 resume=12:00:05
//! reason  web scheduler no-suitable-node since=11:59:58 count=2 no suitable node (…)
//! volume  data @a for=web standby=b to=b shoal.copies=1   for a service with mount=data[:ro]
//! gone    web                               the service was removed after its tasks were made
//! ```
//!
//! An invalid line causes a panic that quotes it.

mod cluster;

use self::cluster::cluster;
use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Id, Millis, Timestamp};
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot, SnapshotBuilder};
use types::{
    Availability, Cluster, ClusterSpec, ContainerSpec, DeviceRequest, FailureAction, JobRun,
    Labels, MountKind, Node, NodeDescription, NodeId, NodeRole, NodeSpec, NodeState, NodeStatus,
    ObjectMeta, Placement, Platform, PortSpec, PublishMode, Rebalance, ReplicatedJob, Resources,
    RestartCondition, RestartHistory, Revision, Service, ServiceId, ServiceMode, ServiceReason,
    ServiceSpec, Slot, SlotKey, Task, TaskId, TaskSpec, TaskState, TaskStatus, UpdateConfig,
    UpdateOrder, UpdateState, UpdateStatus,
};

/// A snapshot, the time of the decision, and names for what is in it.
pub struct Fixture {
    pub view: Snapshot,
    pub now: Timestamp,
}

/// Applies a further change at the snapshot's time. Panics if the change is rejected.
pub fn apply(view: &mut Snapshot, author: ChangeAuthor, change: Change) {
    let stamp = EntryStamp { index: view.index() + 1, time: view.time() };
    view.apply(stamp, &ChangeSet::one(author, change), &mut Vec::new())
        .expect("a change that is taken");
}

/// Like [`apply`], with the steps of rollouts that the leader would add.
///
/// # Panics
/// If the change is rejected.
pub fn apply_decided(view: &mut Snapshot, author: ChangeAuthor, change: Change) {
    let stamp = EntryStamp { index: view.index() + 1, time: view.time() };
    let decided = rollout::decide(view, stamp.time, "", ChangeSet::one(author, change));
    let change_set = decided.expect("a change that can be decided").change_set;
    view.apply(stamp, &change_set, &mut Vec::new()).expect("a change that is taken");
}

/// The ID that a node of this name has in every fixture.
#[must_use]
pub fn node_id(name: &str) -> NodeId {
    NodeId(number_of(1, name))
}

/// The ID that a service of this name has in every fixture.
#[must_use]
pub fn service_id(name: &str) -> ServiceId {
    ServiceId(number_of(2, name))
}

fn number_of(kind: u128, name: &str) -> Id {
    let mut number: u128 = kind << 120;
    for (at, byte) in name.bytes().take(14).enumerate() {
        number |= u128::from(byte) << (8 * (13 - at));
    }
    Id::from_u128(number).expect("the kind is not zero")
}

/// Builds the snapshot that `text` describes.
///
/// # Panics
/// Panics on an invalid line.
#[must_use]
pub fn fixture(text: &str) -> Fixture {
    let mut builder = Builder::default();
    for line in text.lines() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.is_empty() {
            continue;
        }
        let mut words = line.split_whitespace();
        let kind = words.next().unwrap_or_default();
        let rest: Vec<&str> = words.collect();
        builder.line(kind, &rest).unwrap_or_else(|| panic!("fixture line makes no sense: {line}"));
    }
    builder.finish()
}

#[derive(Default)]
struct Builder {
    now: Timestamp,
    history: Option<i64>,
    level: Option<u32>,
    nodes: Vec<Node>,
    services: BTreeMap<ServiceId, Service>,
    revisions: Vec<Revision>,
    tasks: Vec<Task>,
    tallies: Vec<(ServiceId, SlotKey, RestartHistory)>,
    volumes: Vec<types::Volume>,
    gone: Vec<ServiceId>,
    index: u64,
}

impl Builder {
    fn line(&mut self, kind: &str, words: &[&str]) -> Option<()> {
        self.index += 1;
        match kind {
            "now" => self.now = clock(words.first()?)?,
            "limit" => self.history = Some(words.first()?.parse().ok()?),
            "level" => self.level = Some(words.first()?.parse().ok()?),
            "node" => self.nodes.push(node(words, self.now)?),
            "service" => {
                let id = service_id(words.first()?);
                let meta = self.meta();
                let spec = Arc::new(spec(words)?);
                self.add_revision(id, &spec);
                let service = Service {
                    id,
                    meta,
                    spec,
                    previous: None,
                    revision: self.index,
                    update: None,
                    reasons: Vec::new(),
                    endpoint: None,
                    run: None,
                    rebalance: None,
                    bind_sources: types::BindSources::new(),
                    delivery: types::delivery::DeliveryState::default(),
                };
                self.services.insert(id, service);
            }
            "change" => self.change(words)?,
            "task" => {
                let task = self.task(words)?;
                self.tasks.push(task);
            }
            "tally" => {
                let (service, slot) = slot_name(words.first()?)?;
                let pairs = pairs(&words[1..]);
                let tally = RestartHistory {
                    revision: self.services.get(&service)?.revision,
                    attempts: pairs.get("attempts").map_or(Some(0), |v| v.parse().ok())?,
                    times: pairs.get("times").map_or(Some(Vec::new()), |count| {
                        Some(vec![self.now; count.parse().ok()?])
                    })?,
                    resume_at: pairs.get("resume").map_or(Some(Timestamp::ZERO), |v| clock(v))?,
                    is_periodic: false,
                };
                self.tallies.push((service, slot, tally));
            }
            "reason" => self.reason(words)?,
            "update" | "run" | "balance" => self.status(kind, words)?,
            "volume" => self.volumes.push(self.volume(words)?),
            "gone" => self.gone.push(service_id(words.first()?)),
            _ => return None,
        }
        Some(())
    }

    fn meta(&self) -> ObjectMeta {
        ObjectMeta { version: self.index, spec_version: self.index, ..ObjectMeta::default() }
    }

    fn add_revision(&mut self, service: ServiceId, spec: &ServiceSpec) {
        self.revisions.push(Revision::from_service_spec(service, self.index, spec));
    }

    fn reason(&mut self, words: &[&str]) -> Option<()> {
        let [service, decider, code, since, count, message @ ..] = words else { return None };
        let reason = ServiceReason {
            decider: (*decider).to_owned(),
            code: (*code).into(),
            message: message.join(" "),
            count: count.strip_prefix("count=")?.parse().ok()?,
            since: clock(since.strip_prefix("since=")?)?,
        };
        self.services.get_mut(&service_id(service))?.reasons.push(reason);
        Some(())
    }

    fn status(&mut self, kind: &str, words: &[&str]) -> Option<()> {
        let pairs = pairs(&words[1..]);
        let at = |name: &str| pairs.get(name).map_or(Some(Timestamp::ZERO), |text| clock(text));
        let since = at("since")?;
        let ended = at("ended")?;
        let service = self.services.get_mut(&service_id(words.first()?))?;
        match kind {
            "update" => {
                let state = UpdateState::from_name(words.get(1)?)?;
                let message = "as it stood".into();
                service.update = Some(UpdateStatus {
                    state,
                    started: since,
                    completed: ended,
                    message,
                    stated_detail: None,
                });
            }
            "run" => {
                let revision = service.revision;
                service.run = Some(JobRun { revision, started: since, ended, ..<_>::default() });
            }
            _ => {
                let moves = pairs.get("moves")?.parse().ok()?;
                service.rebalance = Some(Rebalance { moves, since });
            }
        }
        Some(())
    }

    fn change(&mut self, words: &[&str]) -> Option<()> {
        let id = service_id(words.first()?);
        let mut service = self.services.remove(&id)?;
        let mut changed = (*service.spec).clone();
        words[1..].iter().try_for_each(|word| set(&mut changed, word))?;
        if changed.task != service.spec.task {
            self.add_revision(id, &changed);
            service.revision = self.index;
        }
        service.previous = Some(Arc::clone(&service.spec));
        service.spec = Arc::new(changed);
        self.services.insert(id, service);
        Some(())
    }

    fn task(&self, words: &[&str]) -> Option<Task> {
        let (service, key) = slot_name(words.first()?)?;
        let pairs = pairs(&words[1..]);
        let plain = |text: &&&str| !text.contains('=') && !text.starts_with('@');
        let state = words[1..].iter().find(plain).copied().unwrap_or("new");
        let node = words.iter().find_map(|word| word.strip_prefix('@')).map(node_id);
        let age = pairs.get("age").map_or(Some(Millis::from_secs(60)), |v| seconds(v))?;
        let desired = match pairs.get("desired") {
            Some(name) => TaskState::from_name(name)?,
            None => TaskState::Running,
        };
        let current = self.services.get(&service)?.revision;
        let old = self.revisions.iter().find(|r| r.service == service).map(|r| r.number)?;
        let (slot, node) = match key {
            SlotKey::Replica(number) => (Slot::Replica(number), node),
            SlotKey::Node(id) => (Slot::Node, Some(id)),
        };
        Some(Task {
            id: TaskId(Id::from_u128(3 << 120 | u128::from(self.index))?),
            meta: ObjectMeta {
                created: self.now - age,
                updated: self.now - age,
                version: self.index,
                spec_version: self.index,
            },
            service,
            revision: if pairs.get("rev") == Some(&"old") { old } else { current },
            slot,
            node,
            desired,
            status: TaskStatus {
                state: TaskState::from_name(state)?,
                at: self.now - age,
                exit_code: pairs.get("exit").and_then(|v| v.parse().ok()),
                error: pairs.get("error").map(|word| task_error(word).into()),
                message: pairs.get("message").map(|&word| word.into()),
                stated_cause: pairs.get("cause").and_then(|name| types::TaskCause::from_name(name)),
                // How long it ran, or runs.
                ran_since: match pairs.get("ran") {
                    Some(length) => self.now - age - seconds(length)?,
                    None => Timestamp::ZERO,
                },
                ..TaskStatus::default()
            },
            network: None,
            claims: None,
        })
    }

    fn volume(&self, words: &[&str]) -> Option<types::Volume> {
        let name = *words.first()?;
        let pairs = pairs(&words[1..]);
        let labels = pairs.iter().filter(|(key, _)| key.starts_with("shoal."));
        Some(types::Volume {
            primary: words.iter().find_map(|word| word.strip_prefix('@')).map(node_id),
            standby: pairs.get("standby").copied().map(node_id),
            target: pairs.get("to").copied().map(node_id),
            services: Vec::from_iter(pairs.get("for").copied().map(service_id)),
            labels: labels.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            ..types::Volume::new(types::VolumeId(number_of(4, name)), name.to_owned(), self.now)
        })
    }

    fn finish(self) -> Fixture {
        let mut restore = SnapshotBuilder::new(self.index, self.now);
        let spec = ClusterSpec {
            task_history_limit: self.history.unwrap_or(types::limits::TASK_HISTORY_DEFAULT),
            ..ClusterSpec::default()
        };
        let format_level = self.level.unwrap_or(types::limits::FORMAT_LEVEL);
        restore.cluster(Cluster { format_level, ..cluster(spec) });
        self.nodes.into_iter().for_each(|n| restore.node(n));
        for service in self.services.into_values().filter(|s| !self.gone.contains(&s.id)) {
            restore.service(service);
        }
        self.revisions.into_iter().for_each(|r| restore.revision(r));
        self.tasks.into_iter().for_each(|t| restore.task(t));
        self.tallies.into_iter().for_each(|(s, k, t)| restore.restart_history(s, k, t));
        self.volumes.into_iter().for_each(|volume| restore.volume(volume));
        let view = restore.finish().expect("a fixture's references fit together");
        Fixture { view, now: self.now }
    }
}

fn node(words: &[&str], now: Timestamp) -> Option<Node> {
    let name = *words.first()?;
    let pairs = pairs(&words[1..]);
    let since = pairs.get("since").map_or(Some(Millis::ZERO), |v| seconds(v))?;
    let has = |word: &str| words.contains(&word);
    let labels = |prefix: &str| -> Labels {
        let entry = |(key, value): (&&str, &&str)| {
            Some((key.strip_prefix(prefix)?.to_owned(), (*value).to_owned()))
        };
        pairs.iter().filter_map(entry).collect()
    };
    let state = match () {
        () if has("down") => NodeState::Down,
        () if has("unknown") => NodeState::Unknown,
        () if has("ready") => NodeState::Ready,
        () => return None,
    };
    let availability = match () {
        () if has("drain") || pairs.contains_key("drain") => Availability::Drain,
        () if has("pause") => Availability::Pause,
        () => Availability::Active,
    };
    let role =
        if pairs.get("role") == Some(&"manager") { NodeRole::Manager } else { NodeRole::Worker };
    let amounts = pairs.iter().filter_map(|(key, value)| {
        Some((key.strip_prefix("has.")?.to_owned(), value.parse().ok()?))
    });
    let resources = Resources {
        generic: amounts.collect(),
        cpu_nanos: pairs.get("cpu").map_or(Some(64_000_000_000), |v| cores(v))?,
        memory_bytes: pairs.get("mem").map_or(Some(64 << 30), |v| bytes(v))?,
        ..Resources::default()
    };
    let architecture = (*pairs.get("arch").unwrap_or(&"x86_64")).to_owned();
    let mut conditions = Vec::from_iter(has("full").then(full_disk));
    conditions.extend(
        has("awaited").then(|| types::NodeCondition::new(types::ConditionCode::Awaited, "")),
    );
    Some(Node {
        id: node_id(name),
        meta: ObjectMeta::default(),
        spec: NodeSpec { labels: labels("label."), role, availability, ..NodeSpec::default() },
        description: NodeDescription {
            format_level: if has("too-old") { 6 } else { types::limits::FORMAT_LEVEL },
            engine_version: if has("too-old") { "0.4.0" } else { "" }.to_owned(),
            hostname: name.to_owned(),
            platform: Platform { architecture, os: "linux".into(), ..Platform::default() },
            resources,
            engine_labels: labels("engine."),
            images: pairs.get("image").map(|v| (*v).to_owned()).into_iter().collect(),
            devices: pairs.get("device").map(|v| (*v).to_owned()).into_iter().collect(),
            ..NodeDescription::default()
        },
        status: NodeStatus { state, since: now - since, conditions, ..NodeStatus::default() },
        role,
        manager: None,
        number: 1,
        certificate_expires: Timestamp::ZERO,
        available_since: pairs
            .get("drain")
            .map_or(Some(Timestamp::ZERO), |v| Some(now - seconds(v)?))?,
    })
}

fn full_disk() -> types::NodeCondition {
    let code = types::ConditionCode::DiskFull;
    types::NodeCondition { code, message: "disk full below /data".into(), ports: Vec::new() }
}

fn task_error(word: &str) -> &str {
    match word {
        "rebooted" => types::task_errors::NODE_RESTARTED,
        "full" => "No space left on device (os error 28)",
        other => other,
    }
}

fn spec(words: &[&str]) -> Option<ServiceSpec> {
    let container = ContainerSpec { image: "nginx:1".into(), ..ContainerSpec::default() };
    let mut spec = ServiceSpec {
        name: (*words.first()?).to_owned(),
        labels: Labels::new(),
        task: TaskSpec { container, placement: Placement::default(), ..TaskSpec::default() },
        mode: ServiceMode::Replicated(1),
        update: None,
        rollback: None,
        endpoint: None,
        data_sharing: Default::default(),
    };
    spec.task.set_restart_delay(None);
    words[1..].iter().try_for_each(|word| set(&mut spec, word))?;
    Some(spec)
}

fn set(spec: &mut ServiceSpec, word: &str) -> Option<()> {
    if word == "global" {
        spec.mode = ServiceMode::Global;
        return Some(());
    }
    if word == "global-job" {
        spec.mode = ServiceMode::GlobalJob;
        return Some(());
    }
    let (key, value) = word.split_once('=')?;
    if let Some(label) = key.strip_prefix("label.") {
        spec.labels.insert(label.to_owned(), value.to_owned());
        return Some(());
    }
    if let Some(label) = key.strip_prefix("container-label.") {
        spec.task.container.labels.insert(label.to_owned(), value.to_owned());
        return Some(());
    }
    for (prefix, config) in [("update.", &mut spec.update), ("rollback.", &mut spec.rollback)] {
        if let Some(key) = key.strip_prefix(prefix) {
            let config = config.get_or_insert_with(|| UpdateConfig::default().without_auto());
            return set_update(config, key, value);
        }
    }
    match key {
        "job" => {
            let (total, most) = value.split_once('/').unwrap_or((value, value));
            spec.mode = ServiceMode::ReplicatedJob(ReplicatedJob {
                max_concurrent: most.parse().ok()?,
                total_completions: total.parse().ok()?,
            });
        }
        "replicas" => spec.mode = ServiceMode::Replicated(value.parse().ok()?),
        "isolation-stop" => {
            let label = types::labels::ISOLATION_STOP.to_owned();
            spec.task.container.labels.insert(label, value.to_owned());
        }
        "port" => {
            let port = PortSpec {
                target: value.parse().ok()?,
                published: value.parse().ok()?,
                mode: PublishMode::Host,
                ..PortSpec::default()
            };
            spec.endpoint.get_or_insert_default().ports.push(port);
        }
        _ => return set_task(&mut spec.task, key, value),
    }
    Some(())
}

fn set_task(task: &mut TaskSpec, key: &str, value: &str) -> Option<()> {
    match key {
        "device" => task
            .container
            .host
            .device_requests
            .push(DeviceRequest { device_ids: vec![value.to_owned()], ..DeviceRequest::default() }),
        "mount" if value.is_empty() => task.container.mounts.clear(),
        "mount" => task.container.mounts.push(types::Mount {
            kind: if value.starts_with('/') { MountKind::Bind } else { MountKind::Volume },
            source: value.trim_end_matches(":ro").to_owned(),
            target: "/data".to_owned(),
            read_only: value.ends_with(":ro"),
            ..types::Mount::default()
        }),
        "image" => value.clone_into(&mut task.container.image),
        // Fixture tokens can't contain spaces.
        "constraint" => task.placement.constraints.push(value.replace("soft:", "prefer ")),
        "spread" => task.placement.spread.push(value.to_owned()),
        "max" => task.placement.max_replicas = value.parse().ok()?,
        "reserve.cpu" => task.resources.reservations.cpu_nanos = cores(value)?,
        "reserve.mem" => task.resources.reservations.memory_bytes = bytes(value)?,
        "platform" => task.placement.platforms.push(Platform {
            architecture: value.to_owned(),
            os: "linux".into(),
            ..Platform::default()
        }),
        "restart" => {
            task.restart.condition = match value {
                "none" => RestartCondition::None,
                "on-failure" => RestartCondition::OnFailure,
                "any" => RestartCondition::Any,
                _ => return None,
            };
        }
        "delay" => task.restart.delay = seconds(value)?.into(),
        "attempts" => task.restart.max_attempts = value.parse().ok()?,
        "window" => task.restart.window = seconds(value)?.into(),
        other => {
            let kind = other.strip_prefix("reserve.")?.to_owned();
            task.resources.reservations.generic.insert(kind, value.parse().ok()?);
        }
    }
    Some(())
}

fn set_update(config: &mut UpdateConfig, key: &str, value: &str) -> Option<()> {
    match key {
        "parallelism" => config.parallelism = value.parse().ok()?,
        "delay" => config.delay = seconds(value)?.into(),
        "monitor" => config.monitor = seconds(value)?.into(),
        "action" => config.failure_action = FailureAction::from_name(value)?,
        "ratio" => config.max_failure_ratio = value.parse().ok()?,
        "order" => config.order = UpdateOrder::from_name(value)?,
        _ => return None,
    }
    Some(())
}

fn slot_name(text: &str) -> Option<(ServiceId, SlotKey)> {
    let (service, slot) = text.rsplit_once('.')?;
    let key = match slot.parse::<u32>() {
        Ok(number) => SlotKey::Replica(number),
        Err(_) => SlotKey::Node(node_id(slot)),
    };
    Some((service_id(service), key))
}

fn pairs<'a>(words: &[&'a str]) -> BTreeMap<&'a str, &'a str> {
    words.iter().filter_map(|word| word.split_once('=')).collect()
}

fn clock(text: &str) -> Option<Timestamp> {
    let mut parts = text.split(':').map(str::parse::<u64>);
    let h = parts.next()?.ok()?;
    let m = parts.next()?.ok()?;
    let s = parts.next()?.ok()?;
    Some(Timestamp((86_400 + h * 3_600 + m * 60 + s) * 1_000))
}

fn seconds(text: &str) -> Option<Millis> {
    text.strip_suffix('s')?.parse().ok().map(Millis::from_secs)
}

fn cores(text: &str) -> Option<u64> {
    text.parse::<f64>().ok().map(|cores| (cores * 1e9) as u64)
}

fn bytes(text: &str) -> Option<u64> {
    match (text.strip_suffix("GiB"), text.strip_suffix("MiB")) {
        (Some(n), _) => n.parse::<u64>().ok().map(|n| n << 30),
        (_, Some(n)) => n.parse::<u64>().ok().map(|n| n << 20),
        _ => None,
    }
}
