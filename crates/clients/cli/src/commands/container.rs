//! `shoal container`. Most of its subcommands are also top-level commands, with the same meaning.

pub(super) mod attach;
mod control;
pub(super) mod files;
pub(crate) mod list;
pub(super) mod logs;
mod port;
pub(super) mod prune;
pub(crate) mod run;

use clap::Subcommand;
use docker_api::percent_encode;

use super::{copy, exec, inspect, top_and_stats};
use crate::args::Pruning;
use crate::client::{self, Daemon, Host};
use crate::error::CliError;
use crate::flags::create::CreateOptions;

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// List the containers on this node
    #[command(visible_aliases = ["list", "ps"])]
    Ls(list::Ps),
    /// Show detailed information about containers
    Inspect(inspect::Containers),
    /// Remove all stopped standalone containers
    Prune(Pruning),
    #[command(flatten)]
    Common(Common),
}

#[derive(Subcommand, Debug)]
pub(crate) enum Common {
    /// Create and start a standalone container on this node
    Run(Box<run::Run>),
    /// Create a standalone container on this node
    Create(Box<CreateOptions>),
    /// Start containers
    Start(attach::Start),
    /// Stop containers
    Stop(control::Stop),
    /// Restart containers
    Restart(control::Stop),
    /// Kill containers, or send them another signal
    Kill(control::Kill),
    /// Pause all processes in containers
    Pause(control::Names),
    /// Resume paused containers
    Unpause(control::Names),
    /// Wait for containers to stop, and print their exit codes
    Wait(control::Names),
    /// Rename a container
    Rename(control::Rename),
    /// Update the resource limits or restart policy of containers
    Update(Box<control::Update>),
    /// Remove containers
    #[command(alias = "remove")]
    Rm(control::Rm),
    /// Show the logs of a container on this node
    Logs(logs::Logs),
    /// Run a command in a running container
    Exec(exec::Exec),
    /// Attach your terminal to a container's main process
    Attach(attach::Attach),
    /// List the processes running in a container
    Top(top_and_stats::Top),
    /// Show the live resource usage of containers
    Stats(top_and_stats::Stats),
    /// List a container's published ports
    Port(port::Port),
    /// Copy files between a container and this host
    Cp(copy::Copy),
    /// List the files that a container has added (A), changed (C) or deleted (D)
    Diff(files::Diff),
    /// Export a container's filesystem as a tar archive
    Export(files::Export),
    /// Create an image from a container
    Commit(files::Commit),
}

pub(super) async fn run(host: &Host, command: Command) -> Result<(), CliError> {
    let is_run = matches!(command, Command::Common(Common::Run(_)));
    let connected = client::connect(host).await;
    let daemon = &mut connected
        .map_err(|error| if is_run { run::with_run_exit_code(error) } else { error })?;
    match command {
        Command::Ls(args) => list::ps(daemon, &args).await,
        Command::Inspect(args) => inspect::run(daemon, &args.into()).await,
        Command::Prune(args) => prune::run(daemon, &args).await,
        Command::Common(command) => run_common(daemon, command).await,
    }
}

async fn run_common(daemon: &mut Daemon, command: Common) -> Result<(), CliError> {
    match command {
        Common::Run(args) => run::run(daemon, &args).await,
        Common::Create(args) => run::create(daemon, &args).await,
        Common::Start(args) => attach::start(daemon, &args).await,
        Common::Stop(args) => control::stop(daemon, "stop", &args).await,
        Common::Restart(args) => control::stop(daemon, "restart", &args).await,
        Common::Kill(args) => control::kill(daemon, &args).await,
        Common::Pause(args) => control::sequentially(daemon, &args.containers, "pause").await,
        Common::Unpause(args) => control::sequentially(daemon, &args.containers, "unpause").await,
        Common::Wait(args) => control::wait(daemon, &args).await,
        Common::Rename(args) => control::rename(daemon, &args).await,
        Common::Update(args) => control::update(daemon, &args).await,
        Common::Rm(args) => control::rm(daemon, &args).await,
        Common::Logs(args) => logs::logs(daemon, &args).await,
        Common::Exec(args) => exec::exec(daemon, &args).await,
        Common::Attach(args) => attach::attach(daemon, &args).await,
        Common::Top(args) => top_and_stats::top(daemon, &args).await,
        Common::Stats(args) => top_and_stats::stats(daemon, &args).await,
        Common::Port(args) => port::run(daemon, &args).await,
        Common::Cp(args) => copy::run(daemon, &args).await,
        Common::Diff(args) => files::diff(daemon, &args).await,
        Common::Export(args) => files::export(daemon, &args).await,
        Common::Commit(args) => files::commit(daemon, &args).await,
    }
}

/// The container's path in the API. `inspect` shows names with a slash in front.
fn path_of(name: &str) -> String {
    format!("/containers/{}", percent_encode(name.trim_start_matches('/')))
}
