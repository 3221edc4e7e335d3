//! Derives the cluster's current problems, and decides when they become alerts.
//!
//! [`find_problems`] defines what is wrong. `shoal status`, the dashboard, the
//! metrics and the alerts all use it. [`diagnose`] says why a service has a problem, and what to
//! do about it.

mod certificates;
mod csi;
mod delivery;
mod diagnosis;
mod floating_ips;
mod image_volumes;
mod imports;
mod maintenance;
mod nodes;
mod notify;
mod paths;
mod releases;
mod remedy;
mod requests;
mod restore;
mod schedules;
mod second_writers;
mod secret_drivers;
mod services;
mod set_aside;
mod slot_data;
mod stacks;
mod tokens;
mod volume_health;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base::{Millis, Timestamp};
use state::{Census, Snapshot, StoredObject};
use types::floating_ip::FloatingOutage;
use types::{
    BrokenPath, FailoverRisk, NodeId, Service, ServiceId, ServiceReason, Volume, VolumeCondition,
    VolumeId,
};

pub use diagnosis::{Finding, Topic, diagnose};
pub use notify::ProblemTimeline;
pub use remedy::{Command, Remedy};
pub use stacks::{expiry_obstacle, running_work, runs_pre_deploy};

/// A message that has waited this long is a problem of its own.
const DELIVERY_PATIENCE: Millis = Millis::from_secs(60);

/// The kinds of problem, from the most important to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemKind {
    NoLeader,
    Rehearsal,
    ReplacementDelayed,
    NodeDown,
    QuorumAtRisk,
    ManagerBehind,
    SetAside,
    FloatingIpDown,
    VolumeUnavailable,
    WritesLost,
    UpdatePaused,
    DataHeld,
    CrashLoop,
    BelowReplicas,
    UpdateRolledBack,
    DrainBlocked,
    JobFailed,
    JobOverdue,
    PortNotListening,
    ServiceUnreachable,
    RequestsFailing,
    Overloaded,
    DiskNearlyFull,
    NodeUnhealthy,
    SecretUnavailable,
    StandbyStale,
    BackupFailed,
    BackupOverdue,
    BackupAtRisk,
    TiedToNode,
    FirewallBypassed,
    CertificateExpiring,
    CertificateFailed,
    TagCheckFailed,
    TokenExpiring,
    SignInFailing,
    ExpiryOverdue,
    SyncFailed,
    DeployFailed,
    UnknownTasks,
    ImportUnfinished,
    MaintenanceUnfinished,
    AlertUndelivered,
}

impl ProblemKind {
    pub const ALL: [Self; 43] = [
        Self::NoLeader,
        Self::Rehearsal,
        Self::ReplacementDelayed,
        Self::NodeDown,
        Self::QuorumAtRisk,
        Self::ManagerBehind,
        Self::SetAside,
        Self::FloatingIpDown,
        Self::VolumeUnavailable,
        Self::WritesLost,
        Self::UpdatePaused,
        Self::DataHeld,
        Self::CrashLoop,
        Self::BelowReplicas,
        Self::UpdateRolledBack,
        Self::DrainBlocked,
        Self::JobFailed,
        Self::JobOverdue,
        Self::PortNotListening,
        Self::ServiceUnreachable,
        Self::RequestsFailing,
        Self::Overloaded,
        Self::DiskNearlyFull,
        Self::NodeUnhealthy,
        Self::SecretUnavailable,
        Self::StandbyStale,
        Self::BackupFailed,
        Self::BackupOverdue,
        Self::BackupAtRisk,
        Self::TiedToNode,
        Self::FirewallBypassed,
        Self::CertificateExpiring,
        Self::CertificateFailed,
        Self::TagCheckFailed,
        Self::TokenExpiring,
        Self::SignInFailing,
        Self::ExpiryOverdue,
        Self::SyncFailed,
        Self::DeployFailed,
        Self::UnknownTasks,
        Self::ImportUnfinished,
        Self::MaintenanceUnfinished,
        Self::AlertUndelivered,
    ];

    /// The name in the API, the metrics and the alerts. Programs rely on it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoLeader => "no-leader",
            Self::Rehearsal => "rehearsal",
            Self::ReplacementDelayed => "replacement-delayed",
            Self::NodeDown => "node-down",
            Self::QuorumAtRisk => "quorum-at-risk",
            Self::ManagerBehind => "manager-behind",
            Self::SetAside => "set-aside",
            Self::FloatingIpDown => "floating-ip-down",
            Self::VolumeUnavailable => "volume-unavailable",
            Self::WritesLost => "writes-lost",
            Self::UpdatePaused => "update-paused",
            Self::DataHeld => "data-held",
            Self::CrashLoop => "crash-loop",
            Self::BelowReplicas => "below-replicas",
            Self::UpdateRolledBack => "update-rolled-back",
            Self::DrainBlocked => "drain-blocked",
            Self::JobFailed => "job-failed",
            Self::JobOverdue => "job-overdue",
            Self::PortNotListening => "port-not-listening",
            Self::ServiceUnreachable => "service-unreachable",
            Self::RequestsFailing => "requests-failing",
            Self::Overloaded => "overloaded",
            Self::DiskNearlyFull => "disk-nearly-full",
            Self::NodeUnhealthy => "node-unhealthy",
            Self::SecretUnavailable => "secret-unavailable",
            Self::StandbyStale => "standby-stale",
            Self::BackupFailed => "backup-failed",
            Self::BackupOverdue => "backup-overdue",
            Self::BackupAtRisk => "backup-at-risk",
            Self::TiedToNode => "tied-to-node",
            Self::FirewallBypassed => "firewall-bypassed",
            Self::CertificateExpiring => "certificate-expiring",
            Self::CertificateFailed => "certificate-failed",
            Self::TagCheckFailed => "tag-check-failed",
            Self::TokenExpiring => "token-expiring",
            Self::SignInFailing => "sign-in-failing",
            Self::ExpiryOverdue => "expiry-overdue",
            Self::SyncFailed => "sync-failed",
            Self::DeployFailed => "deploy-failed",
            Self::UnknownTasks => "unknown-tasks",
            Self::ImportUnfinished => "import-unfinished",
            Self::MaintenanceUnfinished => "maintenance-unfinished",
            Self::AlertUndelivered => "alert-undelivered",
        }
    }
}

/// The object that has a problem.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    /// The type of object, such as `cluster`, `node`, `service` or `volume`.
    pub kind: &'static str,
    pub name: String,
    /// The name again if the object has no ID.
    pub id: String,
}

impl Subject {
    fn named(kind: &'static str, name: &str) -> Self {
        Self { kind, name: name.to_owned(), id: name.to_owned() }
    }

    fn service(service: &Service) -> Self {
        Self { kind: "service", name: service.spec.name.clone(), id: service.id.to_string() }
    }

    fn volume(volume: &Volume) -> Self {
        Self { kind: "volume", name: volume.name.clone(), id: volume.key() }
    }

    fn cluster() -> Self {
        Self::named("cluster", "cluster")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    pub kind: ProblemKind,
    pub subject: Subject,
    /// A sentence that names the subject.
    pub message: String,
    /// The next step for the user.
    pub hint: String,
    /// The command in the hint that clears the problem, if there is one.
    pub command: Option<Command>,
    /// Problems with the same cause are sent as one alert.
    pub cause: String,
    /// Its cause if no node were to blame. It stays the same when a node goes down.
    pub own_cause: String,
    /// The problems of other objects that this one stands for. They are only listed where it isn't:
    /// in the metrics of those objects, and for callers who can see nothing but them.
    pub effects: Vec<Problem>,
    pub urgency: Urgency,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    Alert,
    /// It is part of a normal start. It is listed and keeps an alert open, but opens none.
    Expected,
}

impl Problem {
    /// Returns a problem that is its own cause.
    fn new(kind: ProblemKind, subject: Subject, message: String, hint: String) -> Self {
        let cause = format!("{}/{}/{}", subject.kind, subject.id, kind.name());
        Self {
            kind,
            subject,
            message,
            hint,
            command: None,
            own_cause: cause.clone(),
            cause,
            effects: Vec::new(),
            urgency: Urgency::Alert,
        }
    }

    /// `true` for a node that has no session, but isn't down yet. Every daemon restart causes that.
    #[must_use]
    pub fn is_disconnection(&self) -> bool {
        self.kind == ProblemKind::NodeDown && self.own_cause.ends_with(nodes::SESSION_TOPIC)
    }

    /// `true` for a weakness in how a volume or a port is set up. It may only come to light with an
    /// upgrade, and is no reason to hold up the rest of that.
    #[must_use]
    pub fn is_setup(&self) -> bool {
        let topics = [volumes::LATE_PROTECTION_TOPIC, volumes::SETUP_TOPIC];
        use ProblemKind::{BackupAtRisk, FirewallBypassed, TiedToNode};
        matches!(self.kind, BackupAtRisk | TiedToNode | FirewallBypassed)
            || self.subject.kind == "volume" && self.kind == ProblemKind::DrainBlocked
            || topics.iter().any(|topic| self.own_cause.ends_with(topic))
    }

    /// Groups the problem with the others of the same subject and topic.
    fn about(self, topic: &str) -> Self {
        let cause = format!("{}/{}/{topic}", self.subject.kind, self.subject.id);
        Self { own_cause: cause.clone(), cause, ..self }
    }

    /// Groups the problem with that of a node that is down, if there is one.
    fn caused_by(self, node: Option<NodeId>) -> Self {
        match node {
            Some(node) => Self { cause: format!("node/{node}/down"), ..self },
            None => self,
        }
    }
}

/// What a manager knows beyond the stored state. Most of it is known only to the leader.
#[derive(Clone, Debug, Default)]
pub struct LiveFacts {
    /// This manager can't reach a leader that has a quorum.
    pub is_leaderless: bool,
    /// What to do about that, once the other managers have been asked.
    pub recovery_advice: Option<String>,
    /// Voting managers that don't respond to the leader.
    pub unreachable_managers: BTreeSet<NodeId>,
    /// Managers that respond, but lack entries that they should have by now.
    pub lagging_managers: BTreeSet<NodeId>,
    /// Managers that don't vote yet, and so don't count toward the quorum.
    pub learners: BTreeSet<NodeId>,
    /// The leader, if its entries have been waiting too long to be stored.
    pub stalled_leader: Option<NodeId>,
    /// Nodes that count as ready, although they have no session with the leader.
    pub disconnected_nodes: BTreeSet<NodeId>,
    /// Nodes that get no orders, because their release is too old.
    pub refused_nodes: BTreeSet<NodeId>,
    /// Nodes that have to be upgraded before this manager changes anything.
    pub awaited_upgrades: BTreeSet<NodeId>,
    /// Nodes whose grace period has passed, but which the leader doesn't mark as down yet.
    pub overdue_nodes: BTreeSet<NodeId>,
    /// The first reason why a replicated volume could not fail over now.
    pub failover_risks: BTreeMap<VolumeId, FailoverRisk>,
    pub volume_conditions: BTreeMap<VolumeId, VolumeCondition>,
    /// Port conflicts, broken paths between nodes and failing HTTP requests.
    pub unreachable_services: BTreeMap<ServiceId, Vec<ServiceReason>>,
    /// The nodes that run unknown tasks, by the name of those tasks' service.
    pub unknown_tasks: BTreeMap<String, BTreeSet<NodeId>>,
    pub broken_paths: Vec<BrokenPath>,
    pub ca_expires: Option<Timestamp>,
    /// The lifetime of node certificates, if an external CA chooses it.
    pub certificate_lifetime: Option<Millis>,
    /// Why the external CA has just failed to sign.
    pub signing_failure: Option<String>,
    /// Why the leader can't get the keys of a sign-in provider, by its name.
    pub provider_failures: BTreeMap<String, String>,
    pub floating_outages: BTreeMap<IpAddr, FloatingOutage>,
    /// It is derived from the state if it is needed and missing.
    pub web_plan: Option<web::WebPlan>,
}

/// Returns everything that is wrong at `now`, the most important first.
#[must_use]
pub fn find_problems(view: &Snapshot, facts: &LiveFacts, now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::new();
    let mut add = |step, find: &dyn Fn(&mut Vec<Problem>)| {
        view.isolate(step, StoredObject::Cluster, || find(&mut found));
    };
    add("node-problems", &|found| found.extend(nodes::find(view, facts, now)));
    add("path-problems", &|found| found.extend(paths::find(view, facts)));
    add("restore-problems", &|found| found.extend(restore::find(view)));
    add("unknown-task-problems", &|found| found.extend(restore::unknown_tasks(view, facts)));
    add("service-problems", &|found| add_services(view, facts, now, found));
    add("volume-problems", &|found| {
        found.extend(volumes::find(view, facts, now));
        volume_health::add(view, facts, now, found);
    });
    add("data-problems", &|found| found.extend(slot_data::find(view, now)));
    add("writer-problems", &|found| found.extend(second_writers::find(view)));
    add("csi-problems", &|found| csi::add(view, found));
    add("floating-ip-problems", &|found| found.extend(floating_ips::find(facts)));
    add("certificate-problems", &|found| found.extend(certificates::find(view, facts)));
    add("secret-problems", &|found| found.extend(secret_drivers::missing_plugins(view)));
    add("token-problems", &|found| {
        found.extend(view.created_tokens().filter_map(|token| tokens::expiry(token, now)));
        found.extend(facts.provider_failures.iter().map(tokens::failing_provider));
    });
    add("stack-problems", &|found| {
        found.extend(view.stacks().filter_map(|stack| stacks::overdue(view, stack, now)));
        found.extend(view.git_follows().filter_map(|it| stacks::sync_failure(view, it, now)));
        found.extend(view.deploy_runs().filter_map(|it| stacks::deploy_failure(view, it, now)));
    });
    add("import-problems", &|found| imports::add(view, found));
    add("maintenance-problems", &|found| found.extend(maintenance::find(view, now)));
    add("alert-problems", &|found| add_alerts(view, now, found));

    // This comes last, to include the steps above.
    found.extend(set_aside::find(view));
    found.sort();
    found
}

fn add_services(view: &Snapshot, facts: &LiveFacts, now: Timestamp, found: &mut Vec<Problem>) {
    let census = Census::new(view);
    // The user who runs a one-off command sees its result.
    for service in view.services().filter(|service| !service.spec.is_one_off()) {
        view.isolate("problems", service.id, || {
            let of_service = services::find(view, facts, &census, service, now);
            found.extend(requests::failing(facts, service, &of_service));
            found.extend(of_service);
            found.extend(secret_drivers::failed_fetch(view, service));
            found.extend(image_volumes::find(view, service));
            found.extend(delivery::overloaded(service, now));
        });
    }
    found.extend(services::failed_tag_checks(view));
}

fn add_alerts(view: &Snapshot, now: Timestamp, found: &mut Vec<Problem>) {
    for alert in view.alerts().filter(|_| !view.is_rehearsal()) {
        let name = &alert.target.name;
        let oldest = alert.queue.first().map(|message| message.created);
        if let Some(since) = oldest.filter(|since| now.since(*since) >= DELIVERY_PATIENCE) {
            found.push(Problem::new(
                ProblemKind::AlertUndelivered,
                Subject::named("alert", name),
                format!("the webhook of alert {name} has accepted no messages since {since}"),
                format!("run `shoal alert test {name}` to see the error"),
            ));
        }
    }
}
