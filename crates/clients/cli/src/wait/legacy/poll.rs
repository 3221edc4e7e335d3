//! Reads a service and its tasks from older managers, and puts the result in the form of a verdict.

use std::collections::BTreeMap;
use std::time::Duration;

use docker_api::object::{self, ServiceProgress, SlotProgress};
use types::delivery::ProgressState;
use types::{Service, Slot};

use super::{ConvergenceTracker, Outcome, TaskView};
use crate::client::{Daemon, ListFilters};
use crate::commands::task::{PsOptions, TaskRow};
use crate::error::CliError;
use crate::records;

impl ConvergenceTracker {
    pub(crate) async fn poll(
        &mut self,
        daemon: &mut Daemon,
        id: &str,
        elapsed: Duration,
    ) -> Result<ServiceProgress, CliError> {
        let (service, tasks) = observe(daemon, id).await?;
        let verdict = self.evaluate(&service, &tasks, elapsed);
        let decided = self.decision(&service).map(|decision| &decision.verdict);
        let has_reason = !service.reasons.is_empty() || service.hold().is_some();
        let mut progress = ServiceProgress {
            name: service.spec.name.clone(),
            cause: if has_reason { "obstacle" } else { "" }.to_owned(),
            message: verdict.waits_for,
            ready: verdict.done,
            wanted: verdict.desired,
            verifying_ms: verdict.verify_secs.map(|seconds| seconds * 1_000),
            accepted: decided.map(ToString::to_string),
            failed_task_id: decided.and_then(|it| it.task).map(|task| task.to_string()),
            is_login_missing: self.is_login_missing(&service, &tasks),
            is_job: service.spec.mode.is_job(),
            is_held: service.hold().is_some(),
            has_dependencies: !service.spec.dependencies().is_empty(),
            slots: slots(&service, &tasks),
            ..ServiceProgress::default()
        };

        progress.state = match verdict.outcome {
            Outcome::Wait => ProgressState::Working,
            Outcome::Converged => ProgressState::Done,
            Outcome::Held(note) => {
                progress.note = Some(note);
                ProgressState::Done
            }
            Outcome::Failed(reason) => {
                progress.message = reason;
                ProgressState::Failed
            }
        };
        Ok(progress)
    }
}

fn slots(service: &Service, tasks: &[TaskView]) -> Vec<SlotProgress> {
    let current =
        tasks.iter().filter(|it| it.task.is_active() && it.task.revision == service.revision);
    let slot = |seen: &TaskView| SlotProgress {
        name: seen.name.clone(),
        number: match seen.task.slot {
            Slot::Replica(number) => Some(u64::from(number)),
            Slot::Node => None,
        },
        state: seen.task.status.state.name().to_owned(),
    };
    current.map(slot).collect()
}

async fn observe(daemon: &mut Daemon, id: &str) -> Result<(Service, Vec<TaskView>), CliError> {
    let shown: object::Service = daemon.get(&format!("/services/{id}")).await?;
    let mut wanted = ListFilters::default();
    wanted.add("service", id);
    let path = wanted.append_to("/tasks") + "&storedState=1";
    let list: Vec<object::Task> = daemon.get(&path).await?;
    let mut tasks = Vec::new();
    // A pre-deploy command is no replica, and the hold reports its result.
    for task in list.into_iter().filter(|task| !task.spec.is_pre_deploy()) {
        let is_replica = task.role.is_empty();
        let shown = TaskRow::new(task)?;
        let name = shown.name(PsOptions::default());
        let error = shown.error().to_owned();
        tasks.push(TaskView { task: shown.task, spec: shown.spec, name, error, is_replica });
    }
    let service = records::service(shown)?;
    if service.spec.mode.is_global() {
        drop_stranded(daemon, &service, &mut tasks).await?;
    }
    Ok((service, tasks))
}

/// Leaves out the tasks of a global service that no update waits for: those on nodes that are down,
/// and outdated ones on nodes that accept no tasks.
async fn drop_stranded(
    daemon: &mut Daemon,
    service: &Service,
    tasks: &mut Vec<TaskView>,
) -> Result<(), CliError> {
    let nodes: Vec<object::Node> = daemon.get("/nodes").await?;
    let nodes: BTreeMap<&str, &object::Node> = nodes.iter().map(|it| (&*it.id, it)).collect();
    let is_over = service.update.as_ref().is_some_and(|it| it.completed > base::Timestamp::ZERO);
    tasks.retain(|seen| {
        let node = seen.task.node.and_then(|id| nodes.get(id.to_string().as_str()));
        let is_outdated = seen.task.revision != service.revision;
        let is_stranded = |node: &&object::Node| {
            node.status.state == "down"
                || is_outdated && (is_over || node.spec.availability == types::Availability::Pause)
        };
        seen.task.status.state.is_terminal() || !node.is_some_and(is_stranded)
    });
    Ok(())
}
