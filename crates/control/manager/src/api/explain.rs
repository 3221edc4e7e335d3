//! `shoal explain`: why a service, task or node is in its current state, and what would fix it.
//!
//! It reports the reasons that the deciders have stored instead of recomputing them, so it can't
//! disagree with them. The cause of a service's failure comes from `problems::diagnose`, and the
//! lines here are the remaining facts.

use base::Timestamp;
use docker_api::object::{DrainStatus, ObjectDiagnosis};
use problems::Topic;
use state::{SetAsideReasons, Snapshot};
use types::{
    Availability, ConditionCode, Diagnosis, Node, ReasonCode, Service, ServiceMode, ServiceReason,
    Task, TaskState, UpdateState,
};

use super::explain_delivery::{hold_lines, last_decision, scale_lines};
use super::tasks::{pending_reason, role};
use super::{ClusterRequest, find, task_counts};

/// Tasks that are named one by one; of more a number is enough.
const TASKS_SHOWN: usize = 5;

pub struct ServiceExplanation {
    pub diagnosis: Option<ObjectDiagnosis>,
    /// The first line names the service.
    pub details: Vec<String>,
}

/// What a service's diagnosis has said already, so that its details don't repeat it.
#[derive(Clone, Copy, Default)]
struct Covered<'a> {
    topic: Option<Topic>,
    diagnosis: Option<&'a Diagnosis>,
}

impl Covered<'_> {
    fn has_text(self, text: &str) -> bool {
        let mut lines = self.diagnosis.iter().flat_map(|it| it.evidence.iter().chain([&it.cause]));
        !text.is_empty() && lines.any(|line| line.contains(text))
    }

    fn has_update(self) -> bool {
        matches!(self.topic, Some(Topic::PausedUpdate | Topic::RolledBackUpdate))
    }

    fn has_reason(self, reason: &ServiceReason) -> bool {
        match (&reason.code, self.topic) {
            (
                ReasonCode::TaskFailing | ReasonCode::UpdatePaused,
                Some(Topic::PausedUpdate | Topic::Tasks),
            )
            | (ReasonCode::NotListening, Some(Topic::PausedUpdate | Topic::Listening)) => true,
            _ => self.has_text(&reason.message),
        }
    }
}

impl ClusterRequest {
    pub async fn explain_service(&self, service: &Service) -> ServiceExplanation {
        let reasons = self.reachability_problems().reasons(service);
        let Some(finding) = self.diagnose(service, &reasons, Topic::ALL) else {
            let details = self.service_details(service, &reasons, Covered::default());
            return ServiceExplanation { diagnosis: None, details };
        };

        let topic = Some(finding.topic);
        let object = finding.object.clone();
        let diagnosis = self.quote_log(finding).await;
        let covered = Covered { topic, diagnosis: Some(&diagnosis) };
        let details = self.service_details(service, &reasons, covered);
        ServiceExplanation { diagnosis: Some(ObjectDiagnosis { object, diagnosis }), details }
    }

    fn service_details(
        &self,
        service: &Service,
        reasons: &[ServiceReason],
        covered: Covered<'_>,
    ) -> Vec<String> {
        let mut lines = service_lines(&self.view, service, reasons, covered, self.api.now());
        lines.extend(self.state_line(service));
        let live = self.api.live_load(service.id);
        let is_verdict_covered = covered.has_update() && rollout::hold_failure(service).is_some();
        lines.extend(last_decision(service).filter(|_| !is_verdict_covered));
        lines.extend(hold_lines(&self.view, service, &live));
        lines.extend(scale_lines(service, &live));
        let set_aside = SetAsideReasons::all(&self.view).of(service.id);
        let set_aside = set_aside.filter(|line| !lines.contains(line) && !covered.has_text(line));
        lines.extend(set_aside);
        lines.extend(self.explain_volumes(|volume| volume.services.contains(&service.id)));
        let kept = if service.spec.has_data_named_after_slots() { "a replica" } else { "it" };
        lines.extend(self.view.anchors_of(service).map(|anchor| {
            let node = self.view.node_name(anchor.node);
            format!("its {} keeps {kept} on node {node}", anchor.data)
        }));
        lines.extend(self.explain_csi_service(service));
        let apart =
            self.view.volumes().filter(|volume| volume.unrelated_services.contains(&service.id));
        lines.extend(apart.map(|volume| {
            format!("{}: not followed; each node has its own volume with that name", volume.name)
        }));
        if self.view.is_settling(self.api.now()) {
            lines.push(
                "tasks will not change until the workers have reconnected to the recovered swarm \
                 (60 s at most)"
                    .into(),
            );
        }
        lines.extend(shared_host(&self.view, service));
        lines
    }

    #[must_use]
    pub fn explain_task(&self, task: &Task) -> Vec<String> {
        let mut lines = task_lines(&self.view, task);
        lines.extend(SetAsideReasons::all(&self.view).of(task.service));
        lines
    }

    /// `drain` is the result of [`Self::drain_status`].
    #[must_use]
    pub fn explain_node(&self, node: &Node, drain: Option<&DrainStatus>) -> Vec<String> {
        let mut lines = node_lines(&self.view, node);
        lines.extend(SetAsideReasons::all(&self.view).of(node.id));
        lines.extend(drain.into_iter().flat_map(|status| self.explain_drain(node, status)));
        lines.extend(self.explain_volumes(|volume| volume.primary == Some(node.id)));
        lines.extend(self.explain_csi_node(node));
        if self.view.awaited_workers().contains(&node.id) {
            lines.push(
                "it has not reconnected since the restore: run `shoal swarm rejoin ADDRESS` on it"
                    .into(),
            );
        }
        let unknown =
            self.unknown_tasks().into_iter().filter(|(item, _)| item.task.node == Some(node.id));
        lines.extend(unknown.map(|(item, reason)| {
            format!("a task of service {} is unknown to the swarm: {reason}", item.service_name)
        }));
        lines
    }
}

/// Points out replicas that one host failure would take down together.
fn shared_host(view: &Snapshot, service: &Service) -> Option<String> {
    let mut placed = view.placed(service.id);
    let (node, count) = placed.next().filter(|(_, count)| *count > 1 && placed.next().is_none())?;
    let name = &service.spec.name;
    (orchestrator::rebalance_moves(view, service) > 0).then(|| {
        format!(
            "all {count} tasks are on node {}: run `shoal service rebalance {name}` to spread them",
            view.node_name(node)
        )
    })
}

fn service_lines(
    view: &Snapshot,
    service: &Service,
    more: &[ServiceReason],
    covered: Covered<'_>,
    now: Timestamp,
) -> Vec<String> {
    let name = &service.spec.name;
    let spec = &service.spec;
    let (running, desired) = task_counts(view, service);
    let mut lines = Vec::new();
    match &service.run {
        Some(run) if run.has_ended() => {
            lines.push(format!("{name} is done: {} tasks succeeded", run.completed));
        }
        None if spec.is_scheduled() => lines.push(format!("{name} has not run yet")),
        _ => lines.push(format!("{name}: {running} of {desired} tasks running")),
    }
    if let Some(crashes) = view.crashes(service)
        && let Some(last) = crashes.recent.last()
    {
        lines.push(format!("crashes of this version: {}, the last at {last}", crashes.total));
    }
    if spec.is_stopped() {
        lines.push(format!("it is stopped: run `shoal service start {name}` to start it"));
    }
    if let Some(schedule) = spec.schedule() {
        let last = service.run.as_ref().map_or(service.meta.created, |run| run.started);
        if let Some(next) = schedule.next_after(last.max(now)) {
            lines.push(format!("its next run is at {next}"));
        }
    }
    let reasons = service.reasons.iter().chain(more).filter(|it| !covered.has_reason(it));
    lines.extend(reasons.map(|reason| reason.message.clone()));
    if let Some(update) = &service.update {
        let since = match update.state.is_in_progress() {
            true => format!(", since {}", update.started),
            false => String::new(),
        };
        let known = service.reasons.iter().any(|reason| reason.message == update.message);
        if !known && !covered.has_update() {
            lines.push(format!("{}{since}", update.message));
        }
        if update.state.is_paused() && service.hold().is_none() && spec.stack().is_none() {
            lines.push(format!("`shoal service update {name}` would resume it unchanged"));
        }
        if update.state == UpdateState::Updating && service.hold().is_none() {
            let old = view
                .tasks_of_service(service.id)
                .filter(|task| task.is_active() && task.revision != service.revision);
            lines.push(format!("{} tasks still run the previous version", old.count()));
        }
    }
    if let Some(balance) = service.rebalance.filter(|balance| balance.moves > 0) {
        lines.push(format!("up to {} tasks will move to less loaded nodes", balance.moves));
    }
    let waits = view
        .tasks_of_service(service.id)
        .filter(|task| task.is_active() && task.status.state != TaskState::Running)
        .filter(|task| task.node.is_some() || !covered.has_text(&pending_reason(view, task)));
    lines.extend(
        waits.take(TASKS_SHOWN).flat_map(|task| task_lines(view, task).into_iter().take(1)),
    );
    lines
}

fn task_lines(view: &Snapshot, task: &Task) -> Vec<String> {
    let name = find::task_name(view, task);
    let node = view.node_of(task);
    let place = node.map_or_else(String::new, |node| format!(" on node {}", node.hostname()));
    let state = task.status.state.name();
    let since = task.status.at;
    let mut lines = vec![format!("task {name} is {state}{place} since {since}")];
    let reason = pending_reason(view, task);
    if task.is_active() && task.status.state < TaskState::Accepted && !reason.is_empty() {
        lines[0] += &format!(": {reason}");
    }
    if let Some(error) = &task.status.error {
        lines[0] += &format!(": {error}");
    } else if let Some(message) = task.status.message.as_deref().filter(|text| text.contains(' ')) {
        lines[0] += &format!(": {message}");
    }
    lines.extend(task.status.failed_health_check().map(str::to_owned));
    lines.extend(role(view, task).map(|role| format!("it is a {role} task")));
    if task.is_active() && task.status.awaits_secrets() {
        lines.push("it will continue automatically once its secrets have arrived".into());
    } else if task.desired == TaskState::Ready && task.status.state >= TaskState::Assigned {
        lines.push(
            "it is ready, and will start once its delay has passed and the previous task has \
             stopped or that task's node is unreachable"
                .into(),
        );
    }
    if task.desired > TaskState::Running && !view.is_pre_deploy(task) {
        lines.push(why_stopped(view, task, node.map(|node| &**node)));
    }
    lines
}

fn why_stopped(view: &Snapshot, task: &Task, node: Option<&Node>) -> String {
    let Some(service) = view.service(task.service) else {
        return "its service was removed".to_owned();
    };
    if task.status.ends_by_itself() {
        return "it exited and was replaced by another task".to_owned();
    }
    if task.revision != service.revision {
        return "it was replaced by a newer task when the service was updated".to_owned();
    }
    match node {
        None => "its node was removed".to_owned(),
        Some(node) if node.is_drained() => "its node is drained".to_owned(),
        Some(node) if node.is_lost() => "its node is unreachable".to_owned(),
        Some(_) if service.spec.is_stopped() => "the service is stopped".to_owned(),
        Some(_) if service.is_asleep() => "the service is asleep".to_owned(),
        Some(_) if matches!(service.spec.mode, ServiceMode::Replicated(_)) => {
            "the service was scaled down, or the task was moved to a more suitable node".to_owned()
        }
        Some(_) => "the service no longer runs on its node".to_owned(),
    }
}

fn node_lines(view: &Snapshot, node: &Node) -> Vec<String> {
    let name = node.hostname();
    let status = &node.status;
    let mut lines = vec![format!("node {name} is {} since {}", status.state.name(), status.since)];
    if !status.message.is_empty() {
        lines[0] += &format!(": {}", status.message);
    }
    if node.is_lost() {
        lines.push(
            "its tasks are being replaced on other nodes; any that are not replaced when it \
             returns will keep running"
                .to_owned(),
        );
        lines.extend(removal_lines(view, node));
    }
    lines.extend(status.conditions.iter().map(|condition| condition.message.clone()));
    let tasks = match view.tasks_on_node(node.id).filter(|task| task.is_active()).count() {
        1 => "1 task".to_owned(),
        count => format!("{count} tasks"),
    };
    match node.spec.availability {
        Availability::Active if !node.is_schedulable() => {
            lines.push(format!("it has {tasks} and gets no new ones until it is back"));
        }
        Availability::Active if status.has(ConditionCode::DiskFull) => {
            lines.push(format!("it has {tasks} and only gets new ones that fit nowhere else"));
        }
        Availability::Active => lines.push(format!("it has {tasks} and accepts new ones")),
        Availability::Pause => {
            lines.push(format!("it is paused: it has {tasks} and accepts no new ones"));
        }
        Availability::Drain => {}
    }
    lines
}

/// Says what removing a node that is down would lose, and whether the policy will do it.
fn removal_lines(view: &Snapshot, node: &Node) -> Option<String> {
    match (cluster::removal_time(view, node), cluster::why_node_is_kept(view, node)) {
        (Some(at), None) => Some(format!("it will be removed at {at} unless it returns")),
        (Some(_), Some(reason)) => Some(format!("it will not be removed automatically: {reason}")),
        (None, _) => cluster::sole_copies(view, node),
    }
}
