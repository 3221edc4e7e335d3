//! Sends the requests of a plan in their order, and keeps track of those that have succeeded.

use base::Timestamp;
use compose::Project;
use docker_api::object::Created;
use serde_json::Value as Json;
use types::UpdateState;
use types::delivery::WaitIntent;
use types::labels::STACK_RULES;

use super::applied::Applied;
use super::prune;
use crate::client::Daemon;
use crate::commands::now;
use crate::commands::stack::plan::{
    self, DeployPlan, Ids, ResourceChange, ServiceChange, id_of, name_of,
};
use crate::commands::stack::wait::AwaitedService;
use crate::error::CliError;
use crate::output::board::ProgressBoard;

const CREATE: (&str, &str) = ("Creating", "Created");
const UPDATE: (&str, &str) = ("Updating", "Updated");
const UNCHANGED: &str = "Unchanged";

pub(super) struct PlanSender<'a> {
    board: &'a ProgressBoard,
    /// A deploy that continues must not try again what has failed in it.
    retries: bool,
    pub(super) applied: Applied,
}

impl<'a> PlanSender<'a> {
    pub(super) fn new(board: &'a ProgressBoard, retries: bool) -> Self {
        Self { board, retries, applied: Applied::default() }
    }

    pub(super) async fn send(
        &mut self,
        daemon: &mut Daemon,
        project: &Project,
        mut plan: DeployPlan,
        pruned: &[String],
    ) -> Result<Vec<AwaitedService>, CliError> {
        let since = now();
        // First, because a renamed service wants its ports again.
        prune::check(daemon, pruned).await?;
        for name in pruned {
            prune::remove_one(daemon, self.board, name).await?;
            self.applied.add(format!("removed service {name}"));
        }

        for change in &plan.resources {
            let ResourceChange { kind, body, update } = change;
            let line = change.line();
            let path = update.clone().unwrap_or_else(|| format!("/{kind}/create"));
            let words = if update.is_some() { UPDATE } else { CREATE };
            let locate = |error: CliError| error.locate_by_name(project, kind, name_of(body));
            let request = async { daemon.post(&path, body).await.map_err(locate) };
            let created: Json = self.board.step(&line, words, request).await?;
            self.applied.add(format!("{} {line}", words.1.to_lowercase()));
            self.board.warn_from_response(&line, &created);
            let key = (*kind, name_of(body).to_owned());
            plan.ids.entry(key).or_insert_with(|| id_of(&created).to_owned());
        }

        let mut awaited = Vec::new();
        for change in plan.services {
            let name = change.spec.name.clone();
            let is_new = |file: &types::FileReference| {
                plan.resources
                    .iter()
                    .any(|it| it.update.is_some() && name_of(&it.body) == file.name)
            };
            let has_new_content = change.spec.task.container.files().any(is_new);
            let result =
                self.send_service(daemon, project, &plan.ids, change, has_new_content).await?;
            awaited.push(AwaitedService::new(name, result.to_owned(), since, WaitIntent::Update));
        }
        for id in &plan.relabelled {
            set_rules(daemon, id, project).await?;
        }
        Ok(awaited)
    }

    /// Returns the status to display.
    async fn send_service(
        &mut self,
        daemon: &mut Daemon,
        project: &Project,
        ids: &Ids,
        ServiceChange { mut spec, old, differences, login }: ServiceChange,
        has_new_content: bool,
    ) -> Result<&'static str, CliError> {
        let line = format!("service {}", spec.name);
        set_file_ids(&mut spec, ids)?;

        let status = old.as_ref().and_then(|old| old.update_status.as_ref());
        let state = status.and_then(|it| UpdateState::from_name(&it.state));
        // Deploying the same spec again retries a paused update, and its pre-deploy command.
        let is_paused = state.is_some_and(UpdateState::is_paused);
        let is_same = differences.is_empty()
            && !(is_paused && self.retries)
            && !old.as_ref().is_some_and(|old| starts_creating_sources(old, &spec));
        // A login may have been renewed, and no daemon shows the stored one. Deploying the good
        // spec again clears the status, which scripts read as a failed deploy.
        let needs_refresh =
            !is_paused && (login.is_some() || state == Some(UpdateState::RollbackCompleted));

        let (path, words) = match old {
            None => ("/services/create".to_owned(), CREATE),
            // A job would run again.
            Some(_) if is_same && (!needs_refresh || spec.mode.is_job()) => {
                // The daemon isn't asked, and the stored spec may have labels that it ignores.
                for warning in docker_api::service_label_warnings(&spec) {
                    self.board.warn(&format!("{line}: {warning}"));
                }
                if has_new_content {
                    self.applied.add_update(spec.name);
                }
                let result = if has_new_content { UPDATE.1 } else { UNCHANGED };
                self.board.done(&line, result);
                return Ok(result);
            }
            Some(old) => {
                // New content of a secret has changed the service since the plan.
                let path = format!("/services/{}", old.id);
                let live: docker_api::object::Service = daemon.get(&path).await?;
                let is_forced = spec.task.force_update != old.spec.task.force_update;
                spec.task.force_update =
                    live.spec.task.force_update.wrapping_add(u64::from(is_forced));
                (format!("{path}/update?version={}", live.version.index), UPDATE)
            }
        };

        let locate = |error: CliError| error.locate_by_name(project, "services", &spec.name);
        let request =
            async { daemon.post_with_login(&path, &spec, login.as_ref()).await.map_err(locate) };
        let response: Created = self.board.step(&line, words, request).await?;
        if words == CREATE {
            self.applied.add(format!("created {line}"));
        } else if !is_same || has_new_content {
            self.applied.add_update(spec.name);
        }
        for warning in response.warnings.iter().flatten() {
            self.board.warn(&format!("{line}: {warning}"));
        }
        Ok(words.1)
    }
}

fn set_file_ids(spec: &mut types::ServiceSpec, ids: &Ids) -> Result<(), CliError> {
    let container = &mut spec.task.container;
    for (kind, files) in [("secrets", &mut container.secrets), ("configs", &mut container.configs)]
    {
        for file in files {
            let id = ids.get(&(kind, file.name.clone())).and_then(|id| id.parse().ok());
            file.id =
                id.ok_or_else(|| CliError::invalid_response(&format!("{} has no ID", file.name)))?;
        }
    }
    Ok(())
}

/// Records the project's rules on a service that the deploy otherwise leaves alone.
async fn set_rules(daemon: &mut Daemon, id: &str, project: &Project) -> Result<(), CliError> {
    let live: docker_api::object::Service = daemon.get(&format!("/services/{id}")).await?;
    let mut spec = (*live.spec).clone();
    spec.labels.insert(STACK_RULES.to_owned(), plan::rules_of(project).to_owned());
    let path = format!("/services/{id}/update?version={}", live.version.index);
    let _: Json = daemon.post(&path, &spec).await?;
    Ok(())
}

/// `true` if the deploy newly lets nodes create a bind source. That changes no running task, so it
/// isn't listed as a difference, and is no reason to run a finished job again.
fn starts_creating_sources(old: &docker_api::object::Service, new: &types::ServiceSpec) -> bool {
    let is_finished = old.job_status.as_ref().is_some_and(|job| job.completed_at > Timestamp::ZERO);
    !is_finished && plan::created_only_by(new, &old.spec).next().is_some()
}
