//! `compose up`, `compose create` and `compose scale`. In the foreground, Ctrl+C stops the
//! services.

use std::cell::Cell;
use std::time::Duration;

use futures::FutureExt;
use tokio::signal::unix::{SignalKind, signal};

use super::context::{ComposeContext, ProjectLoader, for_each_concurrent};
use super::converge::{Policy, parse_scale};
use super::logs::{Follower, Look};
use super::start::Goal;
use super::{Services, watch};
use crate::commands::terminal::exit_with;
use crate::error::CliError;

#[derive(clap::Args, Debug, Default)]
pub(super) struct Create {
    #[command(flatten)]
    pub(super) policy: Policy,
    /// Skip the services' dependencies
    #[arg(long)]
    no_deps: bool,
    #[command(flatten)]
    services: Services,
}

#[derive(clap::Args, Debug)]
pub(super) struct Up {
    /// Run the containers in the background
    #[arg(short, long, conflicts_with = "foreground")]
    detach: bool,
    /// Wait until the containers are healthy, or running if they have no health check
    #[arg(long, conflicts_with = "foreground")]
    wait: bool,
    /// Maximum number of seconds to wait
    #[arg(long, value_name = "SECONDS")]
    wait_timeout: Option<u64>,
    /// Create the containers without starting them
    #[arg(long, conflicts_with = "foreground")]
    no_start: bool,
    #[command(flatten)]
    foreground: Foreground,
    #[command(flatten)]
    look: Look,
    #[command(flatten)]
    create: Create,
}

#[derive(clap::Args, Debug)]
#[group(id = "foreground")]
struct Foreground {
    /// Stop all containers if any container exits
    #[arg(long)]
    abort_on_container_exit: bool,
    /// Stop all containers if any container fails
    #[arg(long)]
    abort_on_container_failure: bool,
    /// Stop all containers if any container exits, and exit with this service's exit code
    #[arg(long, value_name = "SERVICE")]
    exit_code_from: Option<String>,
    /// Only show the output of this service
    #[arg(long, value_name = "SERVICE")]
    attach: Vec<String>,
    /// Do not show the output of this service
    #[arg(long, value_name = "SERVICE")]
    no_attach: Vec<String>,
    /// Also show the output of dependencies
    #[arg(long)]
    attach_dependencies: bool,
    /// Sync changed files into containers, like `compose watch`
    #[arg(short, long, conflicts_with = "no_build")]
    watch: bool,
}

#[derive(clap::Args, Debug)]
pub(super) struct Scale {
    /// Skip the services' dependencies
    #[arg(long)]
    no_deps: bool,
    /// Number of containers to run for a service
    #[arg(value_name = "SERVICE=NUMBER", value_parser = parse_scale, required = true)]
    counts: Vec<(String, u64)>,
}

impl Create {
    pub(super) fn of(names: Vec<String>) -> Self {
        Self { services: Services { names }, ..Self::default() }
    }

    pub(super) fn load<'a>(&self, at: ProjectLoader<'a>) -> Result<ComposeContext<'a>, CliError> {
        let mut context = at.load(&self.services.names)?;
        if context.selected.is_empty() {
            return Err(
                CliError::failed("no service selected").hint("specify a service or a --profile")
            );
        }
        if !self.no_deps {
            context.add_dependencies()?;
        }
        Ok(context)
    }

    pub(super) async fn perform(&self, context: &ComposeContext<'_>) -> Result<(), CliError> {
        context.prepare(&self.policy).await?;
        context.converge(&self.policy, &self.services.names).await
    }
}

pub(super) async fn create(at: ProjectLoader<'_>, args: &Create) -> Result<(), CliError> {
    args.perform(&args.load(at)?).await
}

pub(super) async fn scale(at: ProjectLoader<'_>, args: Scale) -> Result<(), CliError> {
    let mut create = Create::of(args.counts.iter().map(|(name, _)| name.clone()).collect());
    create.policy.scale = args.counts;
    create.no_deps = args.no_deps;
    let context = create.load(at)?;
    create.perform(&context).await?;
    context.start().await
}

pub(super) async fn up(at: ProjectLoader<'_>, args: &Up) -> Result<(), CliError> {
    let mut context = args.create.load(at)?;
    let options = &args.foreground;
    for name in options.attach.iter().chain(&options.no_attach).chain(&options.exit_code_from) {
        context.project.service(name)?;
    }
    if options.watch {
        watch::check(&context)?;
    }
    args.create.perform(&context).await?;
    if args.no_start {
        return Ok(());
    }
    if args.detach || args.wait || context.dry_run.is_some() {
        return start(&context, args).await;
    }
    context.board = at.plain_board();
    exit_with(foreground(&context, args).await?)
}

async fn start(context: &ComposeContext<'_>, args: &Up) -> Result<(), CliError> {
    let ready = async |name: &String| {
        let goal = if context.project.is_awaited(name) { Goal::Completed } else { Goal::Ready };
        context.wait_for_service(name, goal).await
    };
    let started = async {
        context.start().await?;
        for_each_concurrent(context.selected.iter().filter(|_| args.wait), ready).await
    };
    let Some(seconds) = args.wait_timeout.filter(|seconds| *seconds > 0) else {
        return started.await;
    };
    let late = |_| CliError::timed_out(format!("the services are not ready after {seconds}s"));
    tokio::time::timeout(Duration::from_secs(seconds), started).await.map_err(late)?
}

/// Shows the output until all containers have ended, or are to be stopped. Returns the exit code.
async fn foreground(context: &ComposeContext<'_>, args: &Up) -> Result<i32, CliError> {
    let options = &args.foreground;
    let named = &args.create.services.names;
    let is_shown = |name: &&String| {
        let attach = &context.service(name)["attach"];
        let by_default = (named.is_empty() || options.attach_dependencies || named.contains(name))
            && (attach.is_set() || !attach.is_present());
        let is_wanted =
            if options.attach.is_empty() { by_default } else { options.attach.contains(name) };
        is_wanted && !options.no_attach.contains(name)
    };
    let shown = context.selected.iter().filter(is_shown).cloned().collect();
    let follower = Follower::from_now(context, &args.look, shown).await?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (abort, mut aborted) = tokio::sync::mpsc::channel(1);
    let may_end = Cell::new(false);
    let on_exit = |service: &str, code: i32| {
        // A job that other services wait for is expected to exit.
        let is_step = code == 0 && context.project.is_awaited(service);
        let at_any = options.abort_on_container_exit || options.exit_code_from.is_some();
        if (at_any && !is_step) || (options.abort_on_container_failure && code != 0) {
            let _ = abort.try_send(code);
        }
    };
    let output = follower.follow(&may_end, &on_exit).shared();
    let run = async {
        start(context, args).await?;
        may_end.set(!options.watch);
        if options.watch {
            watch::watch(context, &args.create.policy).await
        } else {
            std::future::pending().await
        }
    };
    let code = tokio::select! {
        biased;
        _ = interrupt.recv() => INTERRUPTED,
        _ = terminate.recv() => INTERRUPTED,
        Some(code) = aborted.recv() => code,
        failed = run => return failed.map(|()| 0),
        ended = output.clone() => ended.map(|()| aborted.try_recv().unwrap_or(0))?,
    };
    may_end.set(true);
    let stopped = async { tokio::try_join!(context.stop(args.create.policy.timeout), output) };
    tokio::select! {
        biased;
        _ = interrupt.recv() => context.signal("KILL").await?,
        stopped = stopped => drop(stopped?),
    }
    match &options.exit_code_from {
        Some(service) if code != INTERRUPTED => {
            let replicas = context.replicas(service).await?;
            // A service that never ran has not succeeded.
            if replicas.iter().all(|item| item.0.state == "created") {
                return Ok(code.max(1));
            }
            context.exit_code(&replicas).await
        }
        _ => Ok(code),
    }
}

/// A shell's code for SIGINT.
const INTERRUPTED: i32 = 130;
