//! `stack deploy` and `stack diff`: applies or prints a plan. Unchanged objects get no request.

mod applied;
pub(super) mod from_git;
mod prune;
mod send;

use compose::Project;
use docker_api::object::DeploySteps;
use serde::Serialize;
use serde_json::{Value as Json, json};

use self::send::PlanSender;
use super::bind_sources::NewBindSources;
use super::check::{self, Skipped};
use super::plan::{DeployPlan, PlanOptions, ResourceChange, ServiceChange, name_of};
use super::record::{self, RecordOptions};
use super::{Files, lost_variables, wait};
use crate::args::ReportFormat;
use crate::args::service_options::Waiting;
use crate::client::{Daemon, Host, connect};
use crate::commands::{print_line, print_one, terminal};
use crate::error::CliError;
use crate::interrupt::interruptible;
use crate::output::board::{Progress, ProgressBoard};

const CONTINUES: &str = "the changes that were sent continue in the background";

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
    #[command(flatten)]
    format: ReportFormat,
}

impl ResourceChange {
    fn line(&self) -> String {
        format!("{} {}", self.kind.trim_end_matches('s'), name_of(&self.body))
    }
}

/// One object that a deploy would change.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PlannedChange {
    action: Action,
    kind: &'static str,
    name: String,
    /// Only for a new service.
    image: Option<String>,
    differences: Vec<String>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Create,
    Update,
    Remove,
}

impl PlannedChange {
    fn new(action: Action, kind: &'static str, name: &str) -> Self {
        Self { action, kind, name: name.to_owned(), image: None, differences: Vec::new() }
    }

    fn text(&self) -> String {
        let sign = match self.action {
            Action::Create => '+',
            Action::Update => '~',
            Action::Remove => '-',
        };
        let image = self.image.as_ref().map(|image| format!(" ({image})")).unwrap_or_default();
        let head = format!("{sign} {} {}{image}", self.kind, self.name);
        self.differences.iter().fold(head, |text, line| format!("{text}\n    {line}"))
    }
}

impl DeployPlan {
    /// Takes out the objects that someone else has changed, and names those that it would undo.
    fn leave_alone(&mut self, changed: &[String]) -> Vec<String> {
        let mut undone = Vec::new();
        self.resources.retain(|change| {
            let is_changed = change.update.is_some() && changed.contains(&change.line());
            undone.extend(is_changed.then(|| change.line()));
            !is_changed
        });
        self.services.retain(|change| {
            let line = format!("service {}", change.spec.name);
            let is_changed = changed.contains(&line);
            undone.extend(is_changed.then_some(line));
            !is_changed
        });
        undone
    }
}

pub(super) async fn diff(daemon: &mut Daemon, args: &Diff) -> Result<(), CliError> {
    let reader = args.files.open(daemon).await?;
    let mut project = reader.load()?;
    if args.plan.keep_missing {
        super::redeploy::keep_missing(daemon, &mut project).await?;
    }
    let plan = DeployPlan::new(daemon, &project, &args.plan, &[]).await?;
    lost_variables::check(daemon, &reader, &project, &plan).await?;
    let skipped = check::on_managers(daemon, &project, &plan.steps(&args.plan)).await?;
    skipped.iter().for_each(|reason| check::warn_of_skipped(reason));

    let changes = planned_changes(&plan, &args.plan);
    match &args.format.format {
        Some(format) => changes.iter().try_for_each(|change| print_one(format, &json!(change)))?,
        None if changes.is_empty() => print_line("No changes.")?,
        None => changes.iter().try_for_each(|change| print_line(change.text()))?,
    }
    terminal::exit_with(if args.exit_code && !changes.is_empty() { 2 } else { 0 })
}

fn planned_changes(plan: &DeployPlan, options: &PlanOptions) -> Vec<PlannedChange> {
    const NEW_CONTENT: &str = "the content changed, so the tasks that use it will be replaced";

    let mut changes = Vec::new();
    for ResourceChange { kind, body, update } in &plan.resources {
        let change = |action| PlannedChange::new(action, kind.trim_end_matches('s'), name_of(body));
        changes.push(match update {
            None => change(Action::Create),
            Some(_) => PlannedChange {
                differences: vec![NEW_CONTENT.to_owned()],
                ..change(Action::Update)
            },
        });
    }

    for ServiceChange { spec, old, differences, .. } in &plan.services {
        let change = |action| PlannedChange::new(action, "service", &spec.name);
        if old.is_none() {
            let image = Some(spec.task.container.image.clone());
            changes.push(PlannedChange { image, ..change(Action::Create) });
        } else if !differences.is_empty() {
            changes
                .push(PlannedChange { differences: differences.clone(), ..change(Action::Update) });
        }
    }

    let removed = pruned(plan, options);
    changes.extend(removed.iter().map(|name| PlannedChange::new(Action::Remove, "service", name)));
    changes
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
            eprintln!(
                "WARNING: image {image} has not been built: to build it, use --build; otherwise, \
                 service {name} only starts if a registry has the image"
            );
        }
    }
    if !built.is_empty() && plan.changes_nothing() {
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
    let reader = args.files.open(daemon).await?;
    let mut project = reader.load_for_deploy()?;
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
    lost_variables::check(daemon, &reader, &project, &plan).await?;
    if !args.build {
        warn_of_unbuilt(daemon, &project, &plan).await;
    }
    Ok((project, plan))
}

/// The part of a deploy from Git that the leader decides.
pub(super) struct GitDeploy {
    id: String,
    /// See [`docker_api::object::CommitJob::resumed`].
    resumed: Option<Vec<String>>,
}

pub(super) async fn deploy(
    host: &Host,
    args: &Deploy,
    git: Option<GitDeploy>,
) -> Result<(), CliError> {
    let daemon = &mut connect(host).await?;
    let progress = if args.waiting.quiet { Progress::Quiet } else { Progress::Auto };
    let (project, mut plan) = prepare(host, daemon, args, progress).await?;
    let board = ProgressBoard::new(progress);
    let bind_sources = NewBindSources::of(&plan);
    if args.waiting.detach {
        bind_sources.warn_of_missing(&board);
    }

    match &git {
        // The leader has checked the commit.
        Some(git) => daemon.continue_deploy(&git.id),
        None => {
            daemon.begin_deploy();
            check_plan(daemon, &project, &plan.steps(&args.plan)).await?;
        }
    }
    record::begin(daemon, &board, &project, &args.record).await?;

    let mut orphans = pruned(&plan, &args.plan);
    let deferred = match git {
        Some(_) => prune::take_deferred(daemon, &plan, &mut orphans).await?,
        None => Vec::new(),
    };
    let waiting = Waiting { omits_logs: git.is_some(), ..args.waiting };
    let resumed = git.and_then(|git| git.resumed);
    let left_alone = resumed.as_deref().map(|changed| plan.leave_alone(changed));
    if !args.with_registry_auth {
        plan.services.iter_mut().for_each(|change| change.login = None);
    }

    let mut sender = PlanSender::new(&board, resumed.is_none());
    let sent = interruptible(sender.send(daemon, &project, plan, &orphans), CONTINUES).await;
    let awaited = sent.map_err(|error| sender.applied.explain_incomplete(error))?;
    if !args.waiting.detach {
        let outcome = interruptible(wait::wait(daemon, &board, awaited, &waiting), CONTINUES).await;
        bind_sources.warn_of_created(daemon, &board, outcome.is_ok()).await;
        if let Err(error) = outcome {
            return Err(sender.applied.explain_failure(daemon, error).await);
        }
    }
    if let Some(names) = left_alone.filter(|names| !names.is_empty()) {
        let names = names.join(", ");
        let message =
            format!("{names}: changed or rolled back during the deploy, and left as it is");
        return Err(CliError::failed(message).hint("`shoal stack sync` deploys the commit again"));
    }

    prune::remove_deferred(daemon, &board, &project.name, &deferred).await?;
    record::finish(daemon, &board, &project.name, &args.record).await
}

async fn check_plan(
    daemon: &mut Daemon,
    project: &Project,
    steps: &DeploySteps,
) -> Result<(), CliError> {
    let skipped = check::on_managers(daemon, project, steps).await.map_err(|mut error| {
        error.message += "; nothing was changed";
        error
    })?;
    if skipped == Some(Skipped::TooLarge) {
        check::warn_of_skipped(&Skipped::TooLarge);
    }
    Ok(())
}
