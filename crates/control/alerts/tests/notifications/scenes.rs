//! A healthy cluster, and one with each kind of problem.

use std::sync::Arc;

use base::{Millis, Timestamp};
use problems::{LiveFacts, ProblemKind};
use state::{AlertChange, Change, ChangeAuthor, FailedStep, PanicGuard, Snapshot, StoredObject};
use testkit::{apply, fixture, node_id, service_id};
use types::{
    AlertMessage, ConditionCode, ManagerStatus, NodeCondition, ServiceReason, UpdateStatus, Volume,
    VolumeId,
};

const NODES: &str = "node a ready\nnode b ready\nnode c ready\n";
const WEB: &str = "service web replicas=1\ntask web.1 @a running\n";

pub(crate) struct Scene {
    pub view: Snapshot,
    pub facts: LiveFacts,
}

impl Scene {
    pub(crate) fn of(text: &str) -> Self {
        Self { view: fixture(&format!("now 12:00:00\n{text}")).view, facts: LiveFacts::default() }
    }

    fn with(mut self, author: ChangeAuthor, change: Change) -> Self {
        apply(&mut self.view, author, change);
        self
    }

    fn knowing(mut self, change: impl FnOnce(&mut LiveFacts)) -> Self {
        change(&mut self.facts);
        self
    }

    pub(crate) fn with_managers(self) -> Self {
        (1..).zip(["a", "b", "c"]).fold(self, |scene, (raft_id, name)| {
            let manager = Some(ManagerStatus { raft_id, address: format!("{name}:2377") });
            scene.with(ChangeAuthor::Cluster, Change::SetNodeManager { id: node_id(name), manager })
        })
    }

    pub(crate) fn with_condition(self, code: ConditionCode) -> Self {
        let id = node_id("b");
        let mut status = self.view.node(id).unwrap().status.clone();
        status.conditions = vec![NodeCondition { code, message: "bad".into(), ports: Vec::new() }];
        self.with(ChangeAuthor::Dispatch, Change::SetNodeStatus { id, status })
    }

    pub(crate) fn with_unavailable_volume(self) -> Self {
        let condition = types::VolumeCondition::Unavailable {
            reason: "its data is missing".into(),
            hint: "run `shoal volume restore data`".into(),
        };
        self.knowing(|facts| facts.volume_conditions.extend([(VolumeId::MAX, condition)]))
    }

    /// Adds a volume with a standby and an hourly backup, both of which are up to date.
    pub(crate) fn with_volume(self, change: impl FnOnce(&mut Volume)) -> Self {
        let now = self.view.time();
        let labels =
            [("shoal.copies", "1"), ("shoal.backup", "/b"), ("shoal.backup-schedule", "@hourly")];
        let mut volume = Volume {
            primary: Some(node_id("a")),
            standby: Some(node_id("b")),
            standby_is_complete: true,
            was_replicated: true,
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            backup_done: Some(now),
            ..Volume::new(VolumeId::MAX, "data".into(), now)
        };
        change(&mut volume);
        self.with(ChangeAuthor::Dispatch, Change::SetVolume(Box::new(volume)))
    }
}

pub(crate) fn hourly_job(run: &str, lines: &str) -> Scene {
    let job = "service report job=1 label.shoal.schedule=@hourly";
    Scene::of(&format!("{NODES}{job}\nrun report {run}\n{lines}"))
}

/// Includes things that look like problems and aren't.
pub(crate) fn healthy() -> Scene {
    let text = "node maintenance down drain
         service stopped replicas=2 label.shoal.stopped=true
         service once replicas=1 restart=on-failure
         task once.1 @a complete
         service command job=1 label.shoal.one-off=web
         run command since=11:00:00
         task command.1 @a failed
         service retried job=1
         run retried since=11:00:00
         task retried.1 @a failed desired=shutdown
         task retried.1 @a complete desired=complete";
    Scene::of(&format!("{NODES}{WEB}{text}")).with_managers().with_volume(|_| {})
}

/// A backed-up volume whose only node has been removed.
pub(crate) fn without_volume_nodes() -> Scene {
    Scene::of(&format!("{NODES}{WEB}")).with_volume(|volume| {
        volume.primary = Some(node_id("removed"));
        volume.standby = None;
        volume.services = vec![service_id("web")];
        volume.labels.remove("shoal.copies");
    })
}

fn tied_to_node(now: Timestamp) -> Scene {
    use types::slot_data::{Binding, Data, SlotData};
    let scene = Scene::of(&format!("{NODES}{WEB}"));
    let web = scene.view.service(service_id("web")).unwrap();
    let mut spec = types::ServiceSpec::clone(&web.spec);
    let [source, target] = ["/srv/www", "/www"].map(String::from);
    let kind = types::MountKind::Bind;
    let mount =
        types::Mount { kind, source: source.clone(), target: target.clone(), ..<_>::default() };
    spec.task.container.mounts.push(mount);
    let update =
        Change::UpdateService { id: web.id, expect: web.meta.spec_version, spec: spec.into() };

    let data = Data::Directory { node: node_id("a"), path: source, identity: None };
    let bindings = vec![Binding { target, data }];
    let record = SlotData {
        service: "web".into(),
        slot: 1,
        bindings,
        upgraded: Some(now),
        ..SlotData::default()
    };
    let bind = Change::SetRecord(Arc::new(types::Record::SlotData(record)));
    scene.with(ChangeAuthor::Api, update).with(ChangeAuthor::Api, bind)
}

pub(crate) fn scene(kind: ProblemKind) -> Scene {
    let nodes_and = |text: &str| Scene::of(&format!("{NODES}{text}"));
    let now = healthy().view.time();
    match kind {
        ProblemKind::NoLeader => healthy().knowing(|facts| facts.is_leaderless = true),
        ProblemKind::Rehearsal => {
            let mut view = healthy().view.restored(9, now);
            view.begin_rehearsal();
            Scene { view, facts: LiveFacts::default() }
        }
        ProblemKind::ReplacementDelayed => {
            nodes_and(WEB).knowing(|facts| facts.overdue_nodes.extend([node_id("a")]))
        }
        ProblemKind::NodeDown => nodes_and("node d down"),
        ProblemKind::ManagerBehind => healthy().knowing(|facts| {
            facts.lagging_managers.insert(node_id("b"));
            facts.learners.insert(node_id("b"));
        }),
        ProblemKind::QuorumAtRisk => {
            healthy().knowing(|facts| facts.unreachable_managers.extend([node_id("b")]))
        }
        ProblemKind::VolumeUnavailable => healthy().with_unavailable_volume(),
        ProblemKind::FloatingIpDown => floating_ip_down(),
        ProblemKind::WritesLost => with_losses(1),
        ProblemKind::UpdatePaused => nodes_and(&format!("{WEB}update web paused since=11:59:00")),
        ProblemKind::CrashLoop => nodes_and(
            "service web
             tally web.1 attempts=3 times=3
             task web.1 @a failed desired=shutdown exit=1
             task web.1 @a ready desired=ready",
        ),
        ProblemKind::DataHeld => nodes_and(
            "service web mount=data
             reason web orchestrator data-held since=11:59:00 count=1 service db has volume data
             task web.1 @a ready desired=ready",
        ),
        ProblemKind::BelowReplicas => nodes_and("service web\ntask web.1 pending"),
        ProblemKind::UpdateRolledBack => rolled_back(now),
        ProblemKind::DrainBlocked => nodes_and(
            "node d ready drain=60s
             service web replicas=1
             reason web scheduler no-suitable-node since=11:59:00 count=1 no suitable node
             task web.1 @d running
             task web.1 pending",
        ),
        ProblemKind::JobOverdue => hourly_job("since=10:00:00", "task report.1 @a running"),
        ProblemKind::JobFailed => {
            nodes_and("service nightly job=1\nrun nightly since=11:00:00\ntask nightly.1 @a failed")
        }
        ProblemKind::PortNotListening => not_listening(),
        ProblemKind::ServiceUnreachable => with_reason("port-taken", "port 80 is in use on b"),
        ProblemKind::RequestsFailing => with_reason("requests-failing", "HTTP requests fail"),
        ProblemKind::Overloaded => overloaded(now),
        ProblemKind::DiskNearlyFull => healthy().with_condition(ConditionCode::DiskLow),
        ProblemKind::NodeUnhealthy => healthy().with_condition(ConditionCode::Cloned),
        ProblemKind::StandbyStale => healthy().knowing(|facts| {
            let [age, limit] = [3_600, 30].map(Millis::from_secs);
            facts.failover_risks.insert(VolumeId::MAX, types::FailoverRisk::Stale { age, limit });
        }),
        ProblemKind::BackupAtRisk => nodes_and("").with_volume(|volume| {
            volume.labels.remove("shoal.copies");
            volume.backups.warning = Some("/b is on the volume's own file system".into());
        }),
        ProblemKind::FirewallBypassed => healthy().with_condition(ConditionCode::FirewallBypassed),
        ProblemKind::TiedToNode => tied_to_node(now),
        ProblemKind::BackupFailed => {
            nodes_and("").with_volume(|volume| volume.backups.backup.error = Some("denied".into()))
        }
        ProblemKind::BackupOverdue => nodes_and("")
            .with_volume(|volume| volume.backup_done = Some(now - Millis::from_secs(4 * 3_600))),
        ProblemKind::CertificateExpiring => {
            let expires = now + Millis::from_secs(3_600);
            let change = Change::SetNodeCertificate { id: node_id("b"), expires };
            healthy().with(ChangeAuthor::Cluster, change)
        }
        ProblemKind::TokenExpiring => {
            with_token(now - Millis::from_secs(3_600), now + Millis::from_secs(600))
        }
        ProblemKind::SignInFailing => healthy()
            .knowing(|facts| facts.provider_failures.extend([("corp".into(), "timed out".into())])),
        ProblemKind::ExpiryOverdue => expired_stack(),
        ProblemKind::SyncFailed => failed_sync(),
        ProblemKind::DeployFailed => stopped_deploy(),
        ProblemKind::SetAside => {
            let scene = healthy();
            Scene { view: scene.view.with_guard(Some(Arc::new(WebIsSetAside))), ..scene }
        }
        ProblemKind::UnknownTasks => nodes_and("")
            .knowing(|facts| facts.unknown_tasks.extend([("db".into(), [node_id("a")].into())])),
        ProblemKind::ImportUnfinished => unfinished_import(),
        ProblemKind::SecretUnavailable => missing_secret_driver(),
        ProblemKind::MaintenanceUnfinished => failed_upgrade(),
        ProblemKind::AlertUndelivered => undelivered(now),
        ProblemKind::CertificateFailed => failed_certificate(),
        ProblemKind::TagCheckFailed => failed_tag_check(),
    }
}

#[derive(Debug)]
struct WebIsSetAside;

impl PanicGuard for WebIsSetAside {
    fn run(&self, _: &Snapshot, _: &'static str, _: StoredObject, work: &mut dyn FnMut()) {
        work();
    }

    fn record(&self, _: &Snapshot, step: &'static str, _: StoredObject, error: Option<String>) {
        assert_eq!(error, None, "{step}");
    }

    fn failed_steps(&self, _: &Snapshot) -> Vec<FailedStep> {
        let failed =
            |step| FailedStep { object: service_id("web").into(), step, error: "a bug".into() };
        vec![failed("orchestrator"), failed("scheduler")]
    }
}

pub(crate) fn with_losses(count: u64) -> Scene {
    let scene = Scene::of(NODES);
    let now = scene.view.time();
    let loss =
        |age| types::WriteLoss::new(now - Millis(age), types::LossCause::Failover, node_id("c"));
    scene.with_volume(|volume| volume.losses = (0..count).map(loss).collect())
}

pub(crate) fn with_token(created: Timestamp, expires: Timestamp) -> Scene {
    let token = types::Record::Token(types::ApiToken {
        name: "ci".into(),
        digest: [0; 32],
        grants: types::Grants::admin(),
        hosts: [].into(),
        quota: Default::default(),
        created,
        created_by: "root".into(),
        expires,
        session: None,
    });
    healthy().with(ChangeAuthor::Cluster, Change::SetRecord(Arc::new(token)))
}

fn expired_stack() -> Scene {
    let expiry = Some(types::stack::StackExpiry::default());
    let stack = types::stack::StackRecord { name: "pr-1".into(), expiry, ..Default::default() };
    healthy().with(ChangeAuthor::Api, Change::set_stack(stack))
}

fn failed_sync() -> Scene {
    let mut follow = types::git_follow::GitFollow { name: "shop".into(), ..Default::default() };
    follow.reject("0123abcd", "invalid", 1);
    healthy().with(ChangeAuthor::Cluster, Change::set_git_follow(follow))
}

fn stopped_deploy() -> Scene {
    use types::stack::{DeployOutcome, DeployRun, DeployState, StackDeploy, StackRecord};

    let current = Some(StackDeploy { id: "1".into(), ..Default::default() });
    let stack = StackRecord { name: "shop".into(), current, ..Default::default() };
    let outcome = DeployOutcome { state: DeployState::Stopped, ..Default::default() };
    let run = DeployRun { stack: "shop".into(), id: "1".into(), outcome, ..Default::default() };
    let scene = healthy().with(ChangeAuthor::Api, Change::set_stack(stack));
    scene.with(ChangeAuthor::Api, Change::set_deploy_run(run))
}

fn failed_certificate() -> Scene {
    let failed = types::WebCertificate {
        name: "a.example.com".into(),
        error: "denied".into(),
        ..Default::default()
    };
    with_record("shoal.http=a.example.com", types::Record::Certificate(failed))
}

fn failed_tag_check() -> Scene {
    let failed = types::FollowedTag {
        service: service_id("web"),
        digest: String::new(),
        rejected: Vec::new(),
        error: "denied".into(),
    };
    with_record("shoal.follow-tag=5m", types::Record::FollowedTag(failed))
}

fn with_record(label: &str, record: types::Record) -> Scene {
    let scene = Scene::of(&format!("{NODES}service web label.{label}\ntask web.1 @a running"));
    scene.with(ChangeAuthor::Cluster, Change::SetRecord(Arc::new(record)))
}

fn overloaded(now: Timestamp) -> Scene {
    let scene = healthy();
    let id = service_id("web");
    let expect = scene.view.service(id).unwrap().meta.spec_version;
    let overloaded_since = Some(now - Millis::from_secs(600));
    let scale = types::delivery::ScaleState { overloaded_since, ..Default::default() };
    scene.with(ChangeAuthor::Orchestrator, Change::SetScale { id, expect, scale })
}

fn unfinished_import() -> Scene {
    let labels = [(types::labels::IMPORT, "shop"), (types::labels::IMPORT_PHASE, "moved")];
    with_config("swarm-import", labels)
}

fn missing_secret_driver() -> Scene {
    let driver = Some(types::SecretDriver { name: "vault".into(), ..Default::default() });
    let spec = types::SecretOrConfigSpec { name: "key".into(), driver, ..Default::default() };
    let id = types::SecretOrConfigId::MAX;
    let kind = types::SecretOrConfigKind::Secret;

    let create = Change::CreateSecretOrConfig { id, kind, spec: spec.into() };
    healthy().with_managers().with(ChangeAuthor::Api, create)
}

fn failed_upgrade() -> Scene {
    use types::labels::{MAINTENANCE, MAINTENANCE_CONFIG, MAINTENANCE_EXPIRES};
    with_config(MAINTENANCE_CONFIG, [(MAINTENANCE, "upgrade"), (MAINTENANCE_EXPIRES, "0")])
}

fn with_config(name: &str, labels: [(&str, &str); 2]) -> Scene {
    let spec = Arc::new(types::SecretOrConfigSpec {
        name: name.into(),
        labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        content: types::SensitiveBytes(b"{}".to_vec()),
        template: String::new(),
        driver: None,
    });
    let id = types::SecretOrConfigId(service_id("import").0);
    let kind = types::SecretOrConfigKind::Config;
    healthy().with(ChangeAuthor::Api, Change::CreateSecretOrConfig { id, kind, spec })
}

fn rolled_back(now: Timestamp) -> Scene {
    let status = Some(UpdateStatus {
        state: types::UpdateState::RollbackCompleted,
        started: now,
        completed: now,
        message: "rollback completed; update rolled back".into(),
        stated_detail: None,
    });
    let change = Change::SetUpdateStatus { id: service_id("web"), expect: 0, status };
    healthy().with(ChangeAuthor::Orchestrator, change)
}

fn with_reason(code: &str, message: &str) -> Scene {
    let reason = ServiceReason {
        decider: "dispatch".into(),
        code: code.into(),
        message: message.into(),
        count: 1,
        since: Default::default(),
    };
    healthy()
        .knowing(|facts| facts.unreachable_services.extend([(service_id("web"), vec![reason])]))
}

fn floating_ip_down() -> Scene {
    let outage = types::floating_ip::FloatingOutage {
        reason: "no node on its subnet is available".into(),
        hint: "run `shoal swarm update --floating-ip-rm 10.0.0.50`".into(),
    };
    healthy().knowing(|facts| drop(facts.floating_outages.insert([10, 0, 0, 50].into(), outage)))
}

fn not_listening() -> Scene {
    let scene = Scene::of(&format!("{NODES}service web\ntask web.1 @a starting"));
    let task = scene.view.tasks().next().unwrap().id;
    let status = types::TaskStatus {
        state: types::TaskState::Running,
        message: Some(types::task_errors::NOT_LISTENING.into()),
        ..types::TaskStatus::default()
    };
    scene.with(ChangeAuthor::Dispatch, Change::ReportTasks(vec![(task, status)]))
}

/// Another target has had a message in its queue for an hour.
fn undelivered(now: Timestamp) -> Scene {
    let created = now - Millis::from_secs(3_600);
    let message = Arc::new(AlertMessage {
        id: VolumeId::MAX.0,
        cause: "old".into(),
        is_resolved: false,
        created,
        since: created,
        problems: Vec::new(),
        omitted: 0,
    });
    let queue = Change::Alert(AlertChange::Queue { target: "other".into(), message });
    let other = crate::cluster::target("other", "http://127.0.0.1:1/");
    healthy().with(ChangeAuthor::Api, other).with(ChangeAuthor::Cluster, queue)
}
