//! `stack deploy` and `stack diff`: posts a plan to the leader and awaits it, or prints it.

mod applied;
pub(super) mod from_git;
mod outcome;
mod prune;

use base::Timestamp;
use compose::Project;
use docker_api::object::{AcceptedDeploy, DeployRequest, PlannedAction, PlannedChange};
use serde_json::{Value as Json, json};
use types::{ErrorCode, RedactedString};

use self::applied::Applied;
use self::outcome::Supervised;
use super::bind_sources::NewBindSources;
use super::check;
use super::files::StackReader;
use super::plan::{DeployPlan, PlanOptions, ResourceChange, ServiceChange, name_of};
use super::record::{self, RecordOptions};
use super::{Files, lost_variables, wait};
use crate::args::ReportFormat;
use crate::args::service_options::Waiting;
use crate::client::{Daemon, Host, connect};
use crate::commands::{now, preview, print_one, terminal};
use crate::error::CliError;
use crate::interrupt::interruptible;
use crate::output::board::{Progress, ProgressBoard};
use crate::output::printable;
use crate::polling::Poller;

const CONTINUES: &str = "the deploy continues in the background";
/// Each plan that is out of date has lost against another change to the stack.
const PLANS_MAX: u32 = 5;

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
    /// Roll the whole stack back if any service fails
    #[arg(long)]
    atomic: bool,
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

pub(super) async fn diff(daemon: &mut Daemon, args: &Diff) -> Result<(), CliError> {
    let reader = args.files.open(daemon).await?;
    let mut project = reader.load()?;
    if args.plan.keep_missing {
        super::redeploy::keep_missing(daemon, &mut project).await?;
    }
    let plan = DeployPlan::new(daemon, &project, &args.plan, &[]).await?;
    lost_variables::check(daemon, &reader, &project, &plan).await?;
    let skipped = check::on_managers(daemon, &project, &plan, &args.plan).await?;
    skipped.iter().for_each(|reason| check::warn_of_skipped(reason));

    let changes = planned_changes(&plan, &args.plan);
    match &args.format.format {
        Some(format) => changes.iter().try_for_each(|change| print_one(format, &json!(change)))?,
        None => preview::print_changes(&changes)?,
    }
    terminal::exit_with(if args.exit_code && !changes.is_empty() { 2 } else { 0 })
}

fn planned_changes(plan: &DeployPlan, options: &PlanOptions) -> Vec<PlannedChange> {
    const NEW_CONTENT: &str = "the content changed, so the tasks that use it will be replaced";

    let mut changes = Vec::new();
    for ResourceChange { kind, body, is_new } in &plan.resources {
        let (action, differences) = match is_new {
            true => (PlannedAction::Create, Vec::new()),
            false => (PlannedAction::Update, vec![NEW_CONTENT.to_owned()]),
        };
        let kind = kind.trim_end_matches('s');
        changes.push(PlannedChange::new(action, kind, name_of(body), differences));
    }

    let service = |action, name: &str, lines| PlannedChange::new(action, "service", name, lines);
    for ServiceChange { spec, old, differences, .. } in &plan.services {
        if old.is_none() {
            let image = Some(spec.task.container.image.clone());
            let created = service(PlannedAction::Create, &spec.name, Vec::new());
            changes.push(PlannedChange { image, ..created });
        } else if !differences.is_empty() {
            changes.push(service(PlannedAction::Update, &spec.name, differences.clone()));
        }
    }

    for change in plan.services.iter().filter(|it| it.is_retried()) {
        eprintln!("WARNING: a deploy would retry the paused update of {}", change.spec.name);
    }
    warn_of_orphans(plan, options);
    let removed = if options.prune { &plan.orphans[..] } else { &[] };
    changes.extend(removed.iter().map(|name| service(PlannedAction::Remove, name, Vec::new())));
    changes
}

fn warn_of_orphans(plan: &DeployPlan, options: &PlanOptions) {
    if !options.prune && !plan.orphans.is_empty() {
        eprintln!(
            "WARNING: not in the Compose files: {}; use --prune to remove them",
            plan.orphans.join(", ")
        );
    }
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

/// Loads the files, and builds their images. Also returns the names of the built services.
async fn load(
    host: &Host,
    daemon: &mut Daemon,
    (args, reader): (&Deploy, &StackReader),
    progress: Progress,
) -> Result<(Project, Vec<String>), CliError> {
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
    Ok((project, built))
}

/// Who has asked for a deploy.
pub(super) enum Origin {
    User,
    /// The leader, which has chosen this ID for a commit.
    Git(String),
}

pub(super) async fn deploy(host: &Host, args: &Deploy, origin: Origin) -> Result<(), CliError> {
    let daemon = &mut connect(host).await?;
    let progress = if args.waiting.quiet { Progress::Quiet } else { Progress::Auto };
    let reader = args.files.open(daemon).await?;
    let (project, built) = load(host, daemon, (args, &reader), progress).await?;
    let id = match &origin {
        Origin::User => format!("{}-{}", now().0, std::process::id()),
        Origin::Git(id) => id.clone(),
    };
    daemon.set_deploy(&id);

    let PostedPlan { plan, pruned, since, accepted } =
        plan_and_post(daemon, (args, &reader), (&project, &built), &origin).await?;

    warn_of_orphans(&plan, &args.plan);
    // Until all managers are upgraded, they don't hide the values in a task's error.
    let fields = std::rc::Rc::clone(&plan.fields);
    let board = &ProgressBoard::new(progress).filtered(move |text| fields.hide_in(text));
    record::show(board, &accepted.stack, &args.record);
    let (applied, awaited) = Applied::show(board, &plan, &pruned, since);
    accepted.warnings.iter().for_each(|warning| board.warn(&printable(warning)));

    let bind_sources = NewBindSources::of(&plan);
    let stack = &project.name;
    let waiting = &Waiting { omits_logs: matches!(origin, Origin::Git(_)), ..args.waiting };
    if waiting.detach {
        bind_sources.warn_of_missing(board);
    } else {
        let sets_expiry = args.record.sets_expiry();
        let applied = &applied;
        let run = Supervised {
            stack,
            id: &id,
            since,
            is_atomic: args.atomic,
            sets_expiry,
            applied,
            board,
            waiting,
        };
        let watch = async {
            let waited = wait::wait(daemon, board, awaited, waiting).await;
            bind_sources.warn_of_created(daemon, board, waited.is_ok()).await;
            match waited {
                _ if accepted.is_supervised => run.conclude(daemon, waited).await,
                Ok(()) => Ok(()),
                Err(failure) => Err(applied.explain_failure(daemon, failure.error).await),
            }
        };
        interruptible(watch, CONTINUES).await.map_err(|it| plan.fields.hide_in_error(it))?;
    }

    if !accepted.is_supervised {
        return record::finish(daemon, board, stack, &args.record).await;
    }
    if args.record.sets_expiry() {
        record::show_new_expiry(daemon, board, stack).await;
    }
    Ok(())
}

struct PostedPlan {
    plan: DeployPlan,
    pruned: Vec<String>,
    since: Timestamp,
    accepted: AcceptedDeploy,
}

/// Plans again if the stack has changed in between.
async fn plan_and_post(
    daemon: &mut Daemon,
    (args, reader): (&Deploy, &StackReader),
    (project, built): (&Project, &[String]),
    origin: &Origin,
) -> Result<PostedPlan, CliError> {
    let mut attempt = 1;
    loop {
        let mut plan = DeployPlan::new(daemon, project, &args.plan, built).await?;
        lost_variables::check(daemon, reader, project, &plan).await?;
        if !args.with_registry_auth {
            plan.services.iter_mut().for_each(|change| change.login = None);
        }
        if attempt == 1 && !args.build {
            warn_of_unbuilt(daemon, project, &plan).await;
        }

        let mut request = request_for(project, &plan, args);
        if matches!(origin, Origin::Git(_)) {
            let steps = &mut request.steps;
            steps.pruned_last = prune::take_deferred(daemon, &plan, &mut steps.pruned).await?;
        }
        let since = now();
        match post(daemon, project, &plan, &request).await {
            Err(error) if error.code == Some(ErrorCode::OutOfDate) && attempt < PLANS_MAX => {
                attempt += 1;
            }
            result => {
                return Ok(PostedPlan {
                    plan,
                    pruned: request.steps.pruned,
                    since,
                    accepted: result?,
                });
            }
        }
    }
}

fn request_for(project: &Project, plan: &DeployPlan, args: &Deploy) -> DeployRequest {
    let own = |kind: &str| {
        let files = project.root[kind].entries().filter(|(_, file)| !file["external"].is_set());
        files.map(|(_, file)| file["name"].text().to_owned()).collect()
    };
    let logins = plan.services.iter().filter_map(|ServiceChange { spec, login, .. }| {
        Some((spec.name.clone(), RedactedString(login.as_ref()?.to_str().ok()?.to_owned())))
    });
    DeployRequest {
        steps: plan.steps(&args.plan),
        record: record::request(project, &plan.fields.new, &args.record),
        planned_from: plan.planned_from.clone(),
        scaled: plan.scaled.clone(),
        secrets: own("secrets"),
        configs: own("configs"),
        logins: logins.collect(),
        is_atomic: args.atomic,
        is_detached: args.waiting.detach,
    }
}

/// The managers recognize a deploy by its ID, so the request is repeated if the leader changes.
async fn post(
    daemon: &mut Daemon,
    project: &Project,
    plan: &DeployPlan,
    request: &DeployRequest,
) -> Result<AcceptedDeploy, CliError> {
    let stack = &project.name;
    let posted = async {
        if check::has_stored_values() {
            let path = record::path(stack, "/check?stored=1");
            daemon.post::<Json>(&path, &request.steps).await?;
        }
        Poller::new(None).post(daemon, &record::path(stack, "/deploy"), request).await
    };
    let posted = interruptible(posted, "the deploy continues if the managers have received it");
    posted.await.map_err(|error| {
        let mut error = plan.fields.hide_in_error(error).locate(project);
        match error.code {
            Some(ErrorCode::NotFound) => {
                error.hint("upgrade the daemon to the release of this command")
            }
            Some(ErrorCode::Invalid | ErrorCode::Conflict | ErrorCode::PermissionDenied) => {
                error.message += "; nothing was changed";
                error
            }
            _ => error,
        }
    })
}
