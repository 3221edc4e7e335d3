//! `shoal stack`: runs a Compose file as cluster services. As in Docker, a stack consists of the
//! objects that carry its label. The cluster also stores its files and its expiry.

mod bind_sources;
mod check;
mod csi_volumes;
mod deploy;
mod differences;
mod files;
mod follow;
mod history;
mod lost_variables;
mod plan;
mod record;
mod redeploy;
mod remaining_data;
mod rollback;
mod sharing;
mod status;
#[cfg(test)]
mod tests;
mod variable_fields;
mod volume_names;
mod wait;

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use compose::Project;
use compose::stack::NAMESPACE;
use docker_api::object;
use http::Method;
use serde_json::{Value as Json, json};

pub(super) use self::differences::compare;
use self::files::Files;
pub(super) use self::remaining_data::RemainingData;
use super::{Failures, service, task};
use crate::args::{Filters, ListFormat};
use crate::client::{Daemon, Host, ListFilters, connect};
use crate::error::CliError;
use crate::object_kind::ObjectKind;
use crate::output::board::{Progress, ProgressBoard};
use crate::output::{ListLayout, row_of};
use crate::polling::Poller;

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Deploy or update a stack from Compose files, and wait until it is running
    #[command(visible_alias = "up")]
    Deploy(deploy::Deploy),
    /// Show what a deploy would change
    Diff(deploy::Diff),
    /// List the deploys of a stack, with who made them, what changed and whether they worked
    History(history::History),
    /// Undo the last deploy of a stack or return to an earlier one, and wait until it is running
    Rollback(rollback::Rollback),
    /// Deploy a stack from a Git repository, and again whenever its files there change
    Follow(follow::Follow),
    /// Deploy the latest commit of a stack that follows Git, and wait until it is running
    Sync(follow::SyncOptions),
    /// Show the health of a stack, and its commit and drift if it follows Git
    Status(status::Status),
    /// Stop following Git, and leave the stack running
    Unfollow {
        /// Stack name
        stack: String,
    },
    /// Plan or deploy a checkout for the leader
    #[command(hide = true)]
    FromGit(deploy::Deploy),
    /// Show the logs of all services in a stack
    Logs(Logs),
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(ListFormat),
    /// List the tasks in a stack
    Ps {
        #[command(flatten)]
        listing: Listing,
        /// Show IDs instead of names
        #[arg(long)]
        no_resolve: bool,
    },
    /// List the services in a stack
    Services(Listing),
    /// Remove stacks with their services, networks, secrets and configs, but keep their volumes
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        /// Only wait for the tasks that keep the stack's networks from being removed
        #[arg(short, long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
        #[arg(default_missing_value = "true")]
        detach: Option<bool>,
        #[command(flatten)]
        dry_run: super::preview::DryRun,
        /// Stack names
        #[arg(value_name = "STACK", required = true)]
        stacks: Vec<String>,
    },
    /// Print the files that a stack was deployed from, or validate and resolve local Compose files
    Config(files::Config),
    /// Check a stack without deploying it, and list what Shoal would run differently from Swarm
    Check(files::Check),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Listing {
    #[command(flatten)]
    filters: Filters,
    #[command(flatten)]
    format: ListFormat,
    /// Do not truncate the output
    #[arg(long)]
    no_trunc: bool,
    /// Stack name
    stack: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Logs {
    #[command(flatten)]
    options: super::service_logs::LogOptions,
    /// Stack name
    stack: String,
    /// Only show these services, by their names in the Compose file
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

/// The services that have a `build` section.
fn built_services(project: &Project) -> Vec<String> {
    let built = project.services().filter(|(_, service)| service["build"].is_present());
    built.map(|(name, _)| name.to_owned()).collect()
}

pub(super) async fn run(host: &Host, command: Command) -> Result<(), CliError> {
    match command {
        Command::Config(args) => files::config(host, &args).await,
        Command::Check(args) => files::check(host, &args).await,
        Command::Deploy(args) => deploy::deploy(host, &args, deploy::Origin::User).await,
        Command::FromGit(args) => deploy::from_git::run(host, &args).await,
        Command::Follow(args) => follow::follow(&mut connect(host).await?, args).await,
        Command::Sync(args) => follow::sync(&mut connect(host).await?, &args).await,
        Command::Status(args) => status::run(&mut connect(host).await?, &args).await,
        Command::Unfollow { stack } => follow::unfollow(&mut connect(host).await?, &stack).await,
        Command::History(args) => history::run(&mut connect(host).await?, &args).await,
        Command::Rollback(args) => rollback::run(&mut connect(host).await?, &args).await,
        Command::Logs(args) => logs(&mut connect(host).await?, args).await,
        Command::Diff(args) => deploy::diff(&mut connect(host).await?, &args).await,
        Command::Ls(format) => ls(&mut connect(host).await?, &format).await,
        Command::Ps { listing: args, no_resolve } => {
            let daemon = &mut connect(host).await?;
            let ids = services(daemon, &args.stack).await?.into_iter().map(|item| item.id);
            let options = task::PsOptions { no_trunc: args.no_trunc, no_resolve };
            task::ps(
                daemon,
                &task::list_filters("service", ids, &args.filters)?,
                &args.format,
                options,
            )
            .await
        }
        Command::Services(Listing { mut filters, format, no_trunc, stack }) => {
            let daemon = &mut connect(host).await?;
            services(daemon, &stack).await?;
            filters.filters.push(("label".to_owned(), format!("{NAMESPACE}={stack}")));
            service::run(daemon, service::Command::Ls(service::Ls { filters, format, no_trunc }))
                .await
        }
        Command::Rm { detach, dry_run, stacks } => {
            let daemon = &mut connect(host).await?;
            let mut failures = Failures::default();
            for stack in &stacks {
                failures.collect(match dry_run.is_set {
                    true => preview_removal(daemon, stack).await,
                    false => remove(daemon, stack, detach == Some(true)).await,
                });
            }
            failures.finish()
        }
    }
}

fn stack_filter(stack: &str) -> ListFilters {
    ListFilters::labelled(format!("{NAMESPACE}={stack}"))
}

fn nothing_in(stack: &str) -> CliError {
    CliError::failed(format!("nothing found in stack: {stack}")).missing(ObjectKind::Stack, stack)
}

async fn services(daemon: &mut Daemon, stack: &str) -> Result<Vec<object::Service>, CliError> {
    let all: Vec<object::Service> = daemon.list("/services", &stack_filter(stack)).await?;
    if all.is_empty() { Err(nothing_in(stack)) } else { Ok(all) }
}

async fn logs(
    daemon: &mut Daemon,
    Logs { options, stack, services: names }: Logs,
) -> Result<(), CliError> {
    let all = services(daemon, &stack).await?;
    let mut targets = Vec::new();
    for name in &names {
        let full_name = format!("{stack}_{name}");
        let found = all.iter().find(|it| it.spec.name == full_name || it.spec.name == *name);
        let missing = || {
            CliError::failed(format!("stack {stack} has no service {name}"))
                .hint(format!("`shoal stack services {stack}` lists its services"))
        };
        targets.push(found.ok_or_else(missing)?.id.clone());
    }
    if names.is_empty() {
        targets = all.into_iter().map(|service| service.id).collect();
    }
    super::service_logs::run(daemon, &super::service_logs::Logs { options, targets }).await
}

async fn ls(daemon: &mut Daemon, format: &ListFormat) -> Result<(), CliError> {
    let all: Vec<object::Service> =
        daemon.list("/services", &ListFilters::labelled(NAMESPACE)).await?;
    let mut counts = BTreeMap::<&str, u64>::new();
    for name in all.iter().filter_map(|item| item.spec.labels.get(NAMESPACE)) {
        *counts.entry(name).or_default() += 1;
    }
    let records = record::list(daemon).await?;
    for stack in records.iter().filter(|stack| !stack.expires.is_empty() || stack.git.is_some()) {
        counts.entry(&stack.name).or_default();
    }
    let has_expiry = records.iter().any(|stack| !stack.expires.is_empty());
    let table = match (has_expiry, records.iter().any(|stack| stack.git.is_some())) {
        (false, false) => "{{.Name}}\t{{.Services}}",
        (true, false) => "{{.Name}}\t{{.Services}}\t{{.Expires}}",
        (false, true) => "{{.Name}}\t{{.Services}}\t{{.Commit}}\t{{.Sync}}",
        (true, true) => "{{.Name}}\t{{.Services}}\t{{.Expires}}\t{{.Commit}}\t{{.Sync}}",
    };

    let row = |(name, count): (&str, u64)| {
        let stack = records.iter().find(|stack| stack.name == name);
        let git = stack.and_then(|stack| stack.git.as_ref());
        let expiry_ns = stack.and_then(|stack| base::time::parse_rfc3339_ns(&stack.expires));
        let drift = if git.is_some_and(|git| !git.drift.is_empty()) { ", drifted" } else { "" };
        let waits = if git.is_some_and(|git| !git.waiting.is_empty()) { ", waiting" } else { "" };
        row_of(json!({
            "Name": name,
            "Services": count.to_string(),
            "ServiceCount": count,
            "ExpiresAtMs": expiry_ns.map(|ns| ns / 1_000_000),
            "Expires": stack.map_or("", |stack| stack.expires.as_str()),
            "Commit": git.map(|git| format!("{:.12}", git.commit)).unwrap_or_default(),
            "Sync": format!("{}{waits}{drift}", git.map_or("", |git| git.state.name())),
        }))
    };
    let headers = &[
        ("Name", "NAME"),
        ("Services", "SERVICES"),
        ("Expires", "EXPIRES"),
        ("Commit", "COMMIT"),
        ("Sync", "SYNC"),
    ];
    let list = ListLayout { table, headers, id: "Name" };
    list.print(format, &counts.into_iter().map(row).collect::<Vec<_>>())
}

async fn preview_removal(daemon: &mut Daemon, stack: &str) -> Result<(), CliError> {
    let services: Vec<Json> = daemon.list("/services", &stack_filter(stack)).await?;
    super::preview::delete(daemon, &record::path(stack, "")).await?;
    RemainingData::find(daemon, &services).await.print()
}

async fn remove(daemon: &mut Daemon, stack: &str, is_detached: bool) -> Result<(), CliError> {
    let board = ProgressBoard::new(Progress::Auto);
    let mut count = 0;
    // First, so that no sync creates the objects again.
    if record::list(daemon).await?.iter().any(|it| it.name == stack && it.git.is_some()) {
        follow::unfollow(daemon, stack).await?;
        count += 1;
    }

    let mut services: Vec<Json> = daemon.list("/services", &stack_filter(stack)).await?;
    let remaining = RemainingData::find(daemon, &services).await;
    if !services.is_empty() {
        // If that is refused, or the leader is of the previous release, they go one by one below.
        let _ = daemon.execute(Method::DELETE, &record::path(stack, "/services")).await;
    }

    // These also include any service that the rollback of a running deploy has just created.
    let left: Vec<Json> = daemon.list("/services", &stack_filter(stack)).await?;
    let ids = BTreeSet::from_iter(left.iter().map(plan::id_of));
    services.retain(|service| !ids.contains(plan::id_of(service)));
    for service in &services {
        board.done(&format!("service {}", plan::name_of(service)), "Removed");
    }
    remove_objects(daemon, &board, "service", &left).await?;
    services.extend(left);
    count += services.len();
    let stopped =
        if is_detached { Ok(()) } else { wait_for_tasks(daemon, &board, &services).await };

    // An object that something outside the stack uses is no reason to leave the others behind.
    let mut failures = Failures::default();
    for kind in ["secret", "config", "network"] {
        let all: Vec<Json> = daemon.list(&format!("/{kind}s"), &stack_filter(stack)).await?;
        failures.collect(remove_objects(daemon, &board, kind, &all).await);
        count += all.len();
    }
    remaining.show(&board);
    failures.finish()?;

    count += usize::from(record::remove(daemon, stack).await?);
    if count == 0 { Err(nothing_in(stack)) } else { stopped }
}

/// A deploy may have pruned one of the objects since they were listed.
async fn remove_objects(
    daemon: &mut Daemon,
    board: &ProgressBoard,
    kind: &str,
    objects: &[Json],
) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for object in objects {
        let path = format!("/{kind}s/{}", plan::id_of(object));
        let removal = async {
            match daemon.execute(Method::DELETE, &path).await {
                Err(error) if error.code == Some(types::ErrorCode::NotFound) => Ok(()),
                result => result.map(drop),
            }
        };
        let line = format!("{kind} {}", plan::name_of(object));
        failures.collect(board.step(&line, ("Removing", "Removed"), removal).await);
    }
    failures.finish()
}

/// Tasks hold their networks and ports until they have stopped. Those on a node that is down stop
/// when it returns, so they are not waited for.
async fn wait_for_tasks(
    daemon: &mut Daemon,
    board: &ProgressBoard,
    services: &[Json],
) -> Result<(), CliError> {
    let poller = Poller::new(Some(STOP_TIMEOUT));
    // A removed service gets no new tasks, so the list is only fetched again while it has some.
    let mut all: Vec<object::Task> = daemon.get("/tasks").await?;
    for service in services {
        let line = format!("service {}", plan::name_of(service));
        loop {
            let own = all.iter().filter(|task| task.service_id == plan::id_of(service));
            let mut tasks = Vec::from_iter(own);
            let mut down: Vec<object::Node> = Vec::new();
            if !tasks.is_empty() {
                down = daemon.get("/nodes").await?;
                down.retain(|node| {
                    node.status.state == "down" && tasks.iter().any(|it| it.node_id == node.id)
                });
            }
            tasks.retain(|task| down.iter().all(|node| node.id != task.node_id));
            if tasks.is_empty() {
                for node in down {
                    let name = node.description.hostname;
                    board.warn(&format!(
                        "{line}: node {name} is down, and stops its tasks when it returns"
                    ));
                }
                break board.done(&line, "Removed");
            }
            if poller.exceeded().is_some() {
                board.failed(&line, "Tasks are still running");
                let message =
                    format!("{line} was removed, but {} tasks are still stopping", tasks.len());
                return Err(CliError::timed_out(message));
            }
            board.working(&line, &format!("Waiting for {} tasks to stop", tasks.len()));
            poller.pause().await;
            all = daemon.get("/tasks").await?;
        }
    }
    Ok(())
}

const STOP_TIMEOUT: Millis = Millis::from_secs(120);
