//! `shoal service`. `update` and `scale` modify the spec they read, and read it again after a
//! concurrent change.

use std::collections::BTreeMap;
use std::sync::Arc;

use clap::Subcommand;
use docker_api::object::{self, Created, Network, Rebalance, SecretOrConfigObject, ServiceStatus};
use docker_api::percent_encode;
use http::Method;
use serde_json::{Value as Json, json};
use types::delivery::WaitIntent;
use types::{Service, ServiceMode, ServiceSpec};

use super::image::login;
use super::pin_image::pin;
use super::service_change::{ChangeOptions, change};
use super::task::{self, PsOptions, without_digest};
use super::{
    Failures, print, print_inspected, print_line, service_history, service_logs, unknown_filter,
};
use crate::args::service_options::{Create, Update, Waiting};
use crate::args::{Filters, InspectFormat, ListFormat};
use crate::client::{Daemon, ListFilters};
use crate::error::CliError;
use crate::flags::mounts::PLACEHOLDER_ID;
use crate::flags::spec;
use crate::flags::values::parse_scale;
use crate::output::ports::published_ports;
use crate::output::{ListLayout, Row, human, pretty, row_of};
use crate::wait::ServiceWatch;
use crate::{records, service_progress};

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Create a service
    Create(Box<Create>),
    /// List services
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// List the tasks of services
    Ps(Ps),
    /// Show detailed information about services
    Inspect(Inspect),
    /// Set the number of replicas of services
    ///
    /// To scale with the load instead, use `service update --scale`.
    Scale(Scale),
    /// Update a service
    Update(Box<Update>),
    /// List the last versions of a service
    History(service_history::History),
    /// Continue a canary or blue-green update, or one whose pre-deploy command has paused it
    Promote(service_history::Promote),
    /// Undo the last change to a service, or return to an earlier version
    Rollback(service_history::Rollback),
    /// Run a job now, or run a one-off command with a service's image and settings
    Run(Run),
    /// Stop all tasks of services, and remember their replica counts
    Stop(Switch),
    /// Start stopped services
    Start(Switch),
    /// Restart services with a rolling update
    Restart(Switch),
    /// Spread the tasks of services evenly across the nodes
    Rebalance(Switch),
    /// Accept a service's host directory after it was lost, moved or restored
    ///
    /// A service with one replica only starts on the host directory that it has written to. This
    /// command restarts it on whatever is at that path now, even if that is empty.
    AcceptData(super::service_data::AcceptData),
    /// Recreate a service from its unknown tasks, after a restore or a forced cluster
    Adopt(super::swarm::backup::Adopt),
    /// Remove services
    #[command(visible_alias = "remove")]
    Rm(super::service_remove::Rm),
    /// Show the logs of services or tasks
    Logs(service_logs::Logs),
    /// Show CPU, memory, connection and traffic charts for the last day or hour
    Stats(super::service_stats::Stats),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Ls {
    #[command(flatten)]
    pub(crate) filters: Filters,
    #[command(flatten)]
    pub(crate) format: ListFormat,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Ps {
    #[command(flatten)]
    pub(crate) filters: Filters,
    #[command(flatten)]
    pub(crate) format: ListFormat,
    /// Show IDs instead of names
    #[arg(long)]
    pub(crate) no_resolve: bool,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Service names or IDs
    #[arg(value_name = "SERVICE", required = true)]
    pub(crate) services: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Inspect {
    #[command(flatten)]
    pub(crate) format: InspectFormat,
    /// Service names or IDs
    #[arg(value_name = "SERVICE", required = true)]
    pub(crate) services: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Scale {
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    /// Services and their new replica counts, such as web=3
    #[arg(value_name = "SERVICE=REPLICAS", required = true, value_parser = parse_scale)]
    pub(crate) scales: Vec<(String, u64)>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    /// Service name or ID; without a command, it must be a job
    #[arg(value_name = "SERVICE")]
    pub(crate) service: String,
    #[command(flatten)]
    pub(crate) one_off: super::one_off::OneOff,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Switch {
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    /// Service names or IDs
    #[arg(value_name = "SERVICE", required = true)]
    pub(crate) services: Vec<String>,
}

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Create(args) => create(daemon, &args).await,
        Command::Ls(args) => ls(daemon, &args).await,
        Command::Ps(args) => ps(daemon, args).await,
        Command::Inspect(args) => inspect(daemon, &args).await,
        Command::Scale(args) => scale(daemon, &args).await,
        Command::Update(mut args) => update(daemon, &mut args).await,
        Command::History(args) => service_history::history(daemon, &args).await,
        Command::Promote(args) => service_history::promote(daemon, &args).await,
        Command::Rollback(args) => service_history::roll_back(daemon, &args).await,
        Command::Run(args) if args.one_off.command.is_empty() => run_job(daemon, &args).await,
        Command::Run(args) => super::one_off::run(daemon, &args).await,
        Command::Stop(args) => {
            let stop = |spec: &mut ServiceSpec| set_stopped(spec, true);
            switch(daemon, &args, WaitIntent::StopOrStart, stop).await
        }
        Command::Start(args) => {
            let start = |spec: &mut ServiceSpec| set_stopped(spec, false);
            switch(daemon, &args, WaitIntent::StopOrStart, start).await
        }
        Command::Restart(args) => restart(daemon, &args).await,
        Command::Rebalance(args) => rebalance(daemon, &args).await,
        Command::AcceptData(args) => super::service_data::accept(daemon, args).await,
        Command::Adopt(args) => super::swarm::backup::adopt(daemon, &args).await,
        Command::Rm(args) => super::service_remove::run(daemon, &args).await,
        Command::Stats(args) => super::service_stats::run(daemon, &args).await,
        Command::Logs(args) => service_logs::run(daemon, &args).await,
    }
}

const SERVICES: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.Name}}\t{{.Mode}}\t{{.Replicas}}\t{{.Image}}\t{{.Ports}}",
    headers: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Mode", "MODE"),
        ("Replicas", "REPLICAS"),
        ("Image", "IMAGE"),
        ("Ports", "PORTS"),
        ("Reason", "REASON"),
    ],
    id: "ID",
};

/// A service and its numbers of tasks.
struct ServiceRow {
    service: Service,
    status: ServiceStatus,
    private_ports: Vec<u16>,
}

impl ServiceRow {
    fn new(shown: object::Service) -> Result<Self, CliError> {
        let status = shown.service_status.unwrap_or_default();
        let private_ports = shown.private_ports.clone();
        Ok(Self { private_ports, service: records::service(shown)?, status })
    }

    fn row(&self, in_full: bool) -> Row {
        let spec = &self.service.spec;
        let id = self.service.id.to_string();
        let image = &spec.task.container.image;
        let reasons: Vec<&str> =
            self.service.reasons.iter().map(|reason| reason.message.as_str()).collect();
        row_of(json!({
            "ID": if in_full { id } else { human::short_id(&id) },
            "Name": spec.name,
            "Mode": spec.mode.name().replace('-', " "),
            "Replicas": self.replicas(),
            "Image": if in_full { image.clone() } else { without_digest(image) },
            "Ports": published_ports(&self.service, &self.private_ports),
            "Reason": reasons.join("; "),
            "RunningTasks": self.status.running_tasks,
            "DesiredTasks": self.status.desired_tasks,
            "CompletedTasks": self.status.completed_tasks,
        }))
    }

    fn replicas(&self) -> String {
        let spec = &self.service.spec;
        let status = self.status;
        let mut text = format!("{}/{}", status.running_tasks, status.desired_tasks);
        let total = match spec.mode {
            ServiceMode::ReplicatedJob(job) => Some(job.total_completions),
            ServiceMode::GlobalJob => Some(status.desired_tasks),
            ServiceMode::Replicated(_) | ServiceMode::Global => None,
        };
        if let Some(total) = total {
            text = format!("{text} ({}/{total} completed)", status.completed_tasks);
        }
        if let Some(hold) = self.service.hold() {
            text = format!("{text} ({})", hold.phase.name());
        } else if self.service.is_asleep() {
            text = format!("{text} (asleep)");
        } else if let Some(policy) = self.service.delivery.scale.and(spec.scale_policy()) {
            text = format!("{text} (autoscaled {}-{})", policy.min, policy.max);
        }
        match spec.task.placement.max_replicas {
            0 => text,
            most => format!("{text} (max {most} per node)"),
        }
    }
}

async fn create(daemon: &mut Daemon, args: &Create) -> Result<(), CliError> {
    crate::hints::warn_of_late_option(&args.image_and_args);
    let mut spec = spec::create(args)?;
    resolve_secret_ids(daemon, &mut spec).await?;
    spec.respell_labels(None);
    // Before a registry is asked, which may take a while.
    spec.validate(types::limits::FORMAT_LEVEL).map_err(CliError::from_daemon)?;
    let login = pin(daemon, &mut spec.task.container.image, &args.common).await?;
    let created = daemon.post_with_login("/services/create", &spec, login.as_ref()).await;
    let Created { id, warnings } = created?;
    warn(&warnings.unwrap_or_default());
    print_line(&id)?;
    wait(daemon, &id, &id, &args.waiting).await
}

/// Users name secrets and configs, but a spec needs their IDs.
pub(super) async fn resolve_secret_ids(
    daemon: &mut Daemon,
    spec: &mut ServiceSpec,
) -> Result<(), CliError> {
    let container = &mut spec.task.container;
    for (kind, files) in [("secret", &mut container.secrets), ("config", &mut container.configs)] {
        for file in files.iter_mut().filter(|file| file.id == PLACEHOLDER_ID) {
            let path = format!("/{kind}s/{}", percent_encode(&file.name));
            let known: SecretOrConfigObject =
                daemon.get(&path).await.map_err(|error| match error.is_not_found() {
                    true => {
                        CliError { message: format!("{kind} not found: {}", file.name), ..error }
                    }
                    false => error,
                })?;
            file.id = known.id.parse().map_err(|_| {
                CliError::failed(format!(
                    "the daemon returned a {kind} with the invalid ID {:?}",
                    known.id
                ))
            })?;
            file.name = known.spec.name;
        }
    }
    Ok(())
}

pub(super) fn warn(warnings: &[String]) {
    for warning in warnings {
        eprintln!("{warning}");
    }
}

/// Waits for the service unless told not to; `shown` names it in the texts.
pub(super) async fn wait(
    daemon: &mut Daemon,
    id: &str,
    shown: &str,
    waiting: &Waiting,
) -> Result<(), CliError> {
    if waiting.detach {
        return Ok(());
    }
    service_progress::wait(daemon, id, shown, waiting).await
}

async fn ls(daemon: &mut Daemon, args: &Ls) -> Result<(), CliError> {
    let mut wanted = ListFilters::default();
    for (key, value) in &args.filters.filters {
        match (key.as_str(), value.as_str()) {
            ("id" | "name" | "label", _)
            | ("mode", "replicated" | "global" | "replicated-job" | "global-job") => {
                wanted.add(key, value);
            }
            ("mode", other) => {
                let text =
                    format!("mode `{other}`: use replicated, global, replicated-job or global-job");
                return Err(CliError::usage("--filter", text));
            }
            (other, _) => return Err(unknown_filter(other, "id, label, mode, name")),
        }
    }
    let services: Vec<object::Service> = daemon.list("/services?status=true", &wanted).await?;
    let mut shown = services.into_iter().map(ServiceRow::new).collect::<Result<Vec<_>, _>>()?;
    shown.sort_by(|a, b| human::natural_cmp(&a.service.spec.name, &b.service.spec.name));
    let rows: Vec<Row> = shown.iter().map(|service| service.row(args.no_trunc)).collect();
    SERVICES.print(&args.format, &rows)
}

fn path(name: &str) -> String {
    format!("/services/{}", percent_encode(name))
}

/// Names the missing service, as the Docker CLI does.
fn missing(name: &str) -> impl Fn(CliError) -> CliError {
    move |error| match error.is_not_found() {
        true => CliError { message: format!("no such service: {name}"), ..error },
        false => error,
    }
}

pub(super) async fn find(daemon: &mut Daemon, name: &str) -> Result<object::Service, CliError> {
    daemon.get(&path(name)).await.map_err(missing(name))
}

async fn ps(daemon: &mut Daemon, args: Ps) -> Result<(), CliError> {
    let mut failures = Failures::default();
    let mut services = Vec::new();
    for name in &args.services {
        services.extend(failures.collect(find(daemon, name).await).map(|found| found.id));
    }
    if !services.is_empty() {
        let wanted = task::list_filters("service", services, &args.filters)?;
        let options = PsOptions { no_resolve: args.no_resolve, no_trunc: args.no_trunc };
        task::ps(daemon, &wanted, &args.format, options).await?;
    }
    failures.finish()
}

async fn inspect(daemon: &mut Daemon, args: &Inspect) -> Result<(), CliError> {
    let mut failures = Failures::default();
    if args.format.pretty {
        let mut found = Vec::new();
        for name in &args.services {
            found.extend(failures.collect(find(daemon, name).await));
        }
        let names = network_names(daemon, &found).await?;
        for service in found {
            let attached = service.spec.task.networks.iter();
            let shown = |target: &String| names.get(target).unwrap_or(target).clone();
            let networks: Vec<String> = attached.map(|item| shown(&item.target)).collect();
            let private_ports = service.private_ports.clone();
            print(&pretty::service(&records::service(service)?, &networks, &private_ports))?;
        }
        return failures.finish();
    }
    let mut found: Vec<Json> = Vec::new();
    for name in &args.services {
        let shown =
            daemon.get_raw(&format!("{}?status=true&insertDefaults=true", path(name))).await;
        found.extend(failures.collect(shown.map_err(missing(name))));
    }
    print_inspected(&args.format, &found)?;
    failures.finish()
}

/// Looks up the names of the networks that specs refer to by ID.
async fn network_names(
    daemon: &mut Daemon,
    found: &[object::Service],
) -> Result<BTreeMap<String, String>, CliError> {
    let attached = found.iter().flat_map(|service| &service.spec.task.networks);
    let mut wanted = ListFilters::default();
    attached.for_each(|network| wanted.add("id", &network.target));
    if wanted.is_empty() {
        return Ok(BTreeMap::new());
    }
    let networks: Vec<Network> = daemon.get(&wanted.append_to("/networks")).await?;
    Ok(networks.into_iter().map(|network| (network.id, network.name)).collect())
}

async fn update(daemon: &mut Daemon, args: &mut Update) -> Result<(), CliError> {
    if args.rollback {
        let mut untouched = find(daemon, &args.service).await?;
        let before = ServiceSpec::clone(&untouched.spec);
        spec::update(Arc::make_mut(&mut untouched.spec), args)?;
        if *untouched.spec != before {
            let message = "other flags may not be combined with --rollback";
            return Err(CliError::usage("--rollback", message));
        }
        let rollback = service_history::Rollback {
            waiting: args.waiting.clone(),
            to: None,
            dry_run: args.dry_run,
            service: args.service.clone(),
        };
        return service_history::roll_back(daemon, &rollback).await;
    }
    // A spec names networks by id.
    for name in &mut args.network_rm {
        if types::NetworkId::from_predefined_name(name).is_none() {
            let path = format!("/networks/{}?scope=swarm", percent_encode(name));
            *name = daemon.get::<Network>(&path).await?.id;
        }
    }
    let login = match (&mut args.image, args.common.with_registry_auth) {
        (Some(image), _) => pin(daemon, image, &args.common).await?,
        (None, true) => {
            let known = find(daemon, &args.service).await?;
            login(&known.spec.task.container.image).await?
        }
        (None, false) => None,
    };
    let args = &*args;
    // A conflict makes the edit run again.
    let warned = std::sync::Once::new();
    let edit = |spec: &mut ServiceSpec| {
        warned.call_once(|| warn(&spec::unmatched_removals(spec, args)));
        spec::update(spec, args)
    };
    let options = ChangeOptions {
        login: login.as_ref(),
        version: args.if_version,
        dry_run: args.dry_run,
        ..ChangeOptions::default()
    };
    let id = change(daemon, &args.service, edit, options).await?;
    if args.dry_run.is_set {
        return Ok(());
    }
    print_line(&args.service)?;
    wait(daemon, &id, &args.service, &args.waiting).await
}

async fn run_job(daemon: &mut Daemon, args: &Run) -> Result<(), CliError> {
    let id = find(daemon, &args.service).await?.id;
    let watch = ServiceWatch::new(super::now(), WaitIntent::Run);
    daemon.execute(Method::POST, &format!("/shoal/services/{id}/run")).await?;
    print_line(&args.service)?;
    if args.waiting.detach {
        return Ok(());
    }
    service_progress::wait_with(watch, daemon, &id, &args.service, &args.waiting).await
}

fn set_stopped(spec: &mut ServiceSpec, stopped: bool) {
    let value = if stopped { "true" } else { "" }.to_owned();
    spec::set_label(&mut spec.labels, types::labels::STOPPED, Some(&value));
}

pub(super) async fn restart(daemon: &mut Daemon, args: &Switch) -> Result<(), CliError> {
    for name in &args.services {
        let hold = find(daemon, name).await.ok().and_then(|service| service.delivery.hold);
        if hold.is_some_and(|hold| hold.stable_version.is_some()) {
            eprintln!(
                "service {name} has a held update, so only its new tasks restart, and the old \
                 version serves meanwhile"
            );
        }
    }
    switch(daemon, args, WaitIntent::Update, |spec: &mut ServiceSpec| spec.task.force_update += 1)
        .await
}

/// Changes each service, then waits for all.
async fn switch(
    daemon: &mut Daemon,
    args: &Switch,
    intent: WaitIntent,
    edit: impl Fn(&mut ServiceSpec),
) -> Result<(), CliError> {
    let mut failures = Failures::default();
    let mut changed = Vec::new();
    for name in &args.services {
        let edit = |spec: &mut ServiceSpec| {
            edit(spec);
            Ok(())
        };
        let options = ChangeOptions { keeps_pause: true, ..ChangeOptions::default() };
        let result = change(daemon, name, edit, options).await;
        if let Some(id) = failures.collect(result) {
            print_line(name)?;
            changed.push((id, name));
        }
    }
    for (id, name) in changed.into_iter().filter(|_| !args.waiting.detach) {
        let watch = ServiceWatch::new(super::now(), intent);
        let waited = service_progress::wait_with(watch, daemon, &id, name, &args.waiting).await;
        failures.collect(waited);
    }
    failures.finish()
}

async fn rebalance(daemon: &mut Daemon, args: &Switch) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for name in &args.services {
        let path = format!("/shoal/services/{}/rebalance", percent_encode(name));
        let requested = daemon.post::<Rebalance>(&path, &json!({})).await;
        match failures.collect(requested) {
            None => {}
            Some(Rebalance { moves: 0 }) => print_line(format!("{name} is already spread evenly"))?,
            Some(Rebalance { moves }) => {
                print_line(format!("{name}: moving {moves} tasks"))?;
                if !args.waiting.detach {
                    let watch = ServiceWatch::new(super::now(), WaitIntent::Rebalance);
                    let waited =
                        service_progress::wait_with(watch, daemon, name, name, &args.waiting);
                    failures.collect(waited.await);
                }
            }
        }
    }
    failures.finish()
}

async fn scale(daemon: &mut Daemon, args: &Scale) -> Result<(), CliError> {
    let mut failures = Failures::default();
    let mut scaled = Vec::new();
    for (name, replicas) in &args.scales {
        let Some(known) = failures.collect(find(daemon, name).await) else { continue };
        if known.delivery.scale.is_some_and(|scale| scale.replicas.is_some()) {
            eprintln!("{}", docker_api::autoscaling_warning(&known.spec));
            continue;
        }

        let edit = |spec: &mut ServiceSpec| {
            match &mut spec.mode {
                ServiceMode::Replicated(count) => *count = *replicas,
                ServiceMode::ReplicatedJob(job) => job.total_completions = *replicas,
                ServiceMode::Global | ServiceMode::GlobalJob => {
                    let text = "scale can only be used with replicated or replicated-job mode";
                    return Err(
                        CliError::failed(format!("{name}: {text}")).hint(spec::GLOBAL_SCALE)
                    );
                }
            }
            Ok(())
        };
        let options =
            ChangeOptions { is_scale: true, keeps_pause: true, ..ChangeOptions::default() };
        let changed = change(daemon, name, edit, options).await;
        if let Some(id) = failures.collect(changed) {
            print_line(format!("{name} scaled to {replicas}"))?;
            scaled.push((id, name));
        }
    }
    for (id, name) in scaled.into_iter().filter(|_| !args.waiting.detach) {
        let watch = ServiceWatch::new(super::now(), WaitIntent::StopOrStart);
        let waited = service_progress::wait_with(watch, daemon, &id, name, &args.waiting).await;
        failures.collect(waited);
    }
    failures.finish()
}
