//! `stack deploy` and `stack diff`: applies or prints a plan. Unchanged objects get no request.

pub(super) mod from_git;
mod prune;

use std::time::Instant;

use base::Timestamp;
use compose::Project;
use docker_api::object::Created;
use serde_json::Value as Json;
use types::delivery::HoldPhase;
use types::labels::STACK_RULES;

use super::bind_sources::NewBindSources;
use super::plan::{DeployPlan, Ids, PlanOptions, ResourceChange, ServiceChange, id_of, name_of};
use super::record::{self, RecordOptions};
use super::{Files, POLL_PERIOD};
use crate::args::service_options::Waiting;
use crate::client::{Daemon, Host, connect};
use crate::commands::{now, print_line, terminal};
use crate::error::CliError;
use crate::output::board::{Progress, ProgressBoard};
use crate::service_progress::{self, with_hold_details};
use crate::trial_progress::TrialProgress;
use crate::wait::{ConvergenceTracker, Intent, Outcome};

#[derive(clap::Args, Debug)]
pub(crate) struct Deploy {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    plan: PlanOptions,
    /// Build the images of services that have a `build` section first
    #[arg(long)]
    build: bool,
    /// Send your registry credentials to the nodes, so that they can pull private images
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    record: RecordOptions,
    #[command(flatten)]
    waiting: Waiting,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Diff {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    plan: PlanOptions,
    /// Exit with code 2 if there are changes
    #[arg(long)]
    exit_code: bool,
}

impl ResourceChange {
    fn line(&self) -> String {
        format!("{} {}", self.kind.trim_end_matches('s'), name_of(&self.body))
    }
}

pub(super) async fn diff(daemon: &mut Daemon, args: &Diff) -> Result<(), CliError> {
    let mut project = args.files.open(daemon).await?.load()?;
    if args.plan.keep_missing {
        super::redeploy::keep_missing(daemon, &mut project).await?;
    }
    let plan = DeployPlan::new(daemon, &project, &args.plan, &[]).await?;
    let mut lines = Vec::new();
    for change in &plan.resources {
        lines.push(match change.update {
            None => format!("+ {}", change.line()),
            Some(_) => {
                format!(
                    "~ {}\n    the content changed, so the tasks that use it will be replaced",
                    change.line()
                )
            }
        });
    }
    for ServiceChange { spec, old, differences, .. } in &plan.services {
        if old.is_none() {
            lines.push(format!("+ service {} ({})", spec.name, spec.task.container.image));
        } else if !differences.is_empty() {
            lines.push(format!("~ service {}\n    {}", spec.name, differences.join("\n    ")));
        }
    }
    lines.extend(pruned(&plan, &args.plan).iter().map(|name| format!("- service {name}")));
    print_line(if lines.is_empty() { "No changes.".to_owned() } else { lines.join("\n") })?;
    terminal::exit_with(if args.exit_code && !lines.is_empty() { 2 } else { 0 })
}

/// The services to remove. Warns of those that stay.
fn pruned(plan: &DeployPlan, options: &PlanOptions) -> Vec<String> {
    if !options.prune && !plan.orphans.is_empty() {
        eprintln!(
            "WARNING: not in the Compose files: {}; use --prune to remove them",
            plan.orphans.join(", ")
        );
    }
    if options.prune { plan.orphans.clone() } else { Vec::new() }
}

/// Points to `--build` if an image that the files can build doesn't exist, or if nothing changes.
async fn warn_of_unbuilt(daemon: &mut Daemon, project: &Project, plan: &DeployPlan) {
    let built = super::built_services(project);
    for name in &built {
        let image = project.image(name);
        let encoded = docker_api::percent_encode(&image);
        let is_resolved = plan
            .services
            .iter()
            .any(|change| change.spec.task.container.image.starts_with(&format!("{image}@")));
        if !is_resolved
            && daemon.get_raw(&format!("/shoal/images/{encoded}/json")).await.is_err()
            && daemon.get_raw(&format!("/images/{encoded}/json")).await.is_err()
        {
            eprintln!("WARNING: image {image} has not been built: to build it, use --build");
        }
    }
    let is_same = |change: &ServiceChange| change.old.is_some() && change.differences.is_empty();
    if !built.is_empty() && plan.resources.is_empty() && plan.services.iter().all(is_same) {
        eprintln!("WARNING: no images were rebuilt: to deploy changed code, use --build");
    }
}

/// Loads the files, builds their images and plans the deploy.
async fn prepare(
    host: &Host,
    daemon: &mut Daemon,
    args: &Deploy,
    progress: Progress,
) -> Result<(Project, DeployPlan), CliError> {
    let mut project = args.files.open(daemon).await?.load_for_deploy()?;
    if args.plan.keep_missing {
        super::redeploy::keep_missing(daemon, &mut project).await?;
    }

    let built = if args.build { super::built_services(&project) } else { Vec::new() };
    if !built.is_empty() {
        // A mistake in the files, or a daemon that is no manager, should show before a long build.
        super::plan::specs(&project)?;
        daemon.list::<Json>("/services", &super::stack_filter(&project.name)).await?;
        crate::commands::compose::build_images(host, project.clone(), progress).await?;
    }

    let plan = DeployPlan::new(daemon, &project, &args.plan, &built).await?;
    if !args.build {
        warn_of_unbuilt(daemon, &project, &plan).await;
    }
    Ok((project, plan))
}

pub(super) async fn deploy(host: &Host, args: &Deploy, id: Option<&str>) -> Result<(), CliError> {
    let daemon = &mut connect(host).await?;
    let progress = if args.waiting.quiet { Progress::Quiet } else { Progress::Auto };
    let (project, mut plan) = prepare(host, daemon, args, progress).await?;
    let board = ProgressBoard::new(progress);
    let bind_sources = NewBindSources::of(&plan);
    if args.waiting.detach {
        bind_sources.warn_of_missing(&board);
    }

    let since = now();
    match id {
        Some(id) => daemon.continue_deploy(id),
        None => daemon.begin_deploy(),
    }
    let steps = plan.steps(&args.plan);
    let is_recorded = record::begin(daemon, &board, &project, steps, &args.record).await?;

    // First, because a renamed service wants its ports again.
    let mut orphans = pruned(&plan, &args.plan);
    let deferred = match id {
        Some(_) => prune::take_deferred(daemon, &plan, &mut orphans).await?,
        None => Vec::new(),
    };
    prune::remove(daemon, &board, &orphans).await?;

    for change in &plan.resources {
        let ResourceChange { kind, body, update } = change;
        let path = update.clone().unwrap_or_else(|| format!("/{kind}/create"));
        let words = if update.is_some() { UPDATE } else { CREATE };
        let created: Json = board.step(&change.line(), words, daemon.post(&path, body)).await?;
        board.warn_from_response(&change.line(), &created);
        plan.ids
            .entry((kind, name_of(body).to_owned()))
            .or_insert_with(|| id_of(&created).to_owned());
    }
    let mut results = Vec::new();
    for mut change in plan.services {
        change.login.take_if(|_| !args.with_registry_auth);
        let name = change.spec.name.clone();
        let is_new = |file: &types::FileReference| {
            plan.resources.iter().any(|it| it.update.is_some() && name_of(&it.body) == file.name)
        };
        let has_new_content = change.spec.task.container.files().any(is_new);
        let result = apply(daemon, &board, &plan.ids, change, has_new_content).await?;
        results.push((name, result.to_owned()));
    }
    for id in &plan.relabelled {
        set_rules(daemon, id, &project).await?;
    }

    if !args.waiting.detach {
        let outcome = wait(daemon, &board, results, (since, &args.waiting), Intent::Update).await;
        bind_sources.warn_of_created(daemon, &board, outcome.is_ok()).await;
        outcome?;
    }
    prune::remove(daemon, &board, &deferred).await?;
    if is_recorded {
        record::finish(daemon, &board, &project.name, &args.record).await?;
    }
    Ok(())
}

/// Records the project's rules on a service that the deploy otherwise leaves alone.
async fn set_rules(daemon: &mut Daemon, id: &str, project: &Project) -> Result<(), CliError> {
    let live: docker_api::object::Service = daemon.get(&format!("/services/{id}")).await?;
    let mut spec = (*live.spec).clone();
    spec.labels.insert(STACK_RULES.to_owned(), super::plan::rules_of(project).to_owned());
    let path = format!("/services/{id}/update?version={}", live.version.index);
    let _: Json = daemon.post(&path, &spec).await?;
    Ok(())
}

/// Returns the status to display.
async fn apply(
    daemon: &mut Daemon,
    board: &ProgressBoard,
    ids: &Ids,
    ServiceChange { mut spec, old, differences, login }: ServiceChange,
    has_new_content: bool,
) -> Result<&'static str, CliError> {
    let line = format!("service {}", spec.name);
    let container = &mut spec.task.container;
    for (kind, files) in [("secrets", &mut container.secrets), ("configs", &mut container.configs)]
    {
        for file in files {
            let id = ids.get(&(kind, file.name.clone())).and_then(|id| id.parse().ok());
            file.id =
                id.ok_or_else(|| CliError::invalid_response(&format!("{} has no ID", file.name)))?;
        }
    }
    // Deploying the same spec again retries a pre-deploy command that has failed.
    let hold = old.as_ref().and_then(|old| old.delivery.hold.as_ref());
    let is_same = differences.is_empty()
        && hold.is_none_or(|hold| hold.phase != HoldPhase::Paused.name())
        && !old.as_ref().is_some_and(|old| starts_creating_sources(old, &spec));
    // Deploying the good spec again clears the status, which scripts read as a failed deploy.
    let status = old.as_ref().and_then(|old| old.update_status.as_ref());
    let is_rolled_back =
        status.is_some_and(|it| it.state == types::UpdateState::RollbackCompleted.name());

    let (path, words) = match old {
        None => ("/services/create".to_owned(), CREATE),
        // A login may have been renewed, and no daemon shows the stored one. A job would run again.
        Some(_) if is_same && (login.is_none() && !is_rolled_back || spec.mode.is_job()) => {
            let result = if has_new_content { UPDATE.1 } else { UNCHANGED };
            board.done(&line, result);
            return Ok(result);
        }
        Some(old) => {
            // New content of a secret has changed the service since the plan.
            let path = format!("/services/{}", old.id);
            let live: docker_api::object::Service = daemon.get(&path).await?;
            let is_forced = spec.task.force_update != old.spec.task.force_update;
            spec.task.force_update = live.spec.task.force_update.wrapping_add(u64::from(is_forced));
            (format!("{path}/update?version={}", live.version.index), UPDATE)
        }
    };
    let response: Created =
        board.step(&line, words, daemon.post_with_login(&path, &spec, login.as_ref())).await?;
    response
        .warnings
        .iter()
        .flatten()
        .for_each(|warning| board.warn(&format!("{line}: {warning}")));
    Ok(words.1)
}

/// `true` if the deploy newly lets nodes create a bind source. That changes no running task, so it
/// isn't listed as a difference, and is no reason to run a finished job again.
fn starts_creating_sources(old: &docker_api::object::Service, new: &types::ServiceSpec) -> bool {
    let is_finished = old.job_status.as_ref().is_some_and(|job| job.completed_at > Timestamp::ZERO);
    !is_finished && super::plan::created_only_by(new, &old.spec).next().is_some()
}

pub(super) async fn wait(
    daemon: &mut Daemon,
    board: &ProgressBoard,
    results: Vec<(String, String)>,
    (since, waiting): (Timestamp, &Waiting),
    intent: Intent,
) -> Result<(), CliError> {
    let started = Instant::now();
    let mut open: Vec<_> = results
        .into_iter()
        .map(|result| (result, ConvergenceTracker::with_intent(since, intent)))
        .collect();
    let mut trials = TrialProgress::default();
    while !open.is_empty() {
        for ((name, result), mut judge) in std::mem::take(&mut open) {
            let (service, tasks) = service_progress::observe(daemon, &name).await?;
            // The first open service gets no extra time, so a cycle still ends the wait.
            if !open.is_empty() && !service.spec.dependencies().is_empty() {
                judge.reset_stuck_timer();
            }

            let mut verdict = judge.evaluate(&service, &tasks, started.elapsed());
            trials.add_to(&mut verdict, daemon, &service).await;
            let state = if service.spec.mode.is_job() { "completed" } else { "running" };
            let count = format!("{result}, {}/{} {state}", verdict.done, verdict.desired);
            let line = format!("service {name}");
            let limit =
                waiting.wait_timeout.filter(|limit| started.elapsed() >= limit.as_duration());
            match (verdict.outcome, limit) {
                (Outcome::Converged, _) => match judge.decision(&service) {
                    Some(decision) => board.done(&line, &format!("{count}: {}", decision.verdict)),
                    None => board.done(&line, &count),
                },
                (Outcome::Held(note), _) => {
                    board.done(&line, &format!("{count}: {}", verdict.waits_for));
                    board.warn(&note);
                }
                // Services come in their start order, and one may be stuck behind an earlier one.
                (Outcome::Failed(reason), _) if open.is_empty() => {
                    board.failed(&line, &reason);
                    let is_login_missing = judge.is_login_missing(&service, &tasks);
                    let error = service_progress::failed(&name, &reason, is_login_missing);
                    return Err(with_hold_details(error, daemon, &judge, &service).await);
                }
                (_, Some(limit)) => {
                    return Err(service_progress::timed_out(&name, limit, &verdict.waits_for));
                }
                (_, None) => {
                    let cause =
                        verdict.verify_secs.map_or(verdict.waits_for.as_str(), |_| "verifying");
                    board.working(&line, &format!("{count}: {cause}"));
                    open.push(((name, result), judge));
                }
            }
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
    Ok(())
}

const CREATE: (&str, &str) = ("Creating", "Created");
const UPDATE: (&str, &str) = ("Updating", "Updated");
const UNCHANGED: &str = "Unchanged";
