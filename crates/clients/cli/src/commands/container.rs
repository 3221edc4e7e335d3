//! `shoal container`. Most of its subcommands are also top-level commands, with the same meaning.

pub(super) mod attach;
mod control;
mod files;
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
    /// List the containers of this node
    #[command(visible_aliases = ["list", "ps"])]
    Ls(list::Ps),
    /// Show everything about containers
    Inspect(inspect::Containers),
    /// Remove all standalone containers that are stopped
    Prune(Pruning),
    #[command(flatten)]
    Common(Common),
}

#[derive(Subcommand, Debug)]
pub(crate) enum Common {
    /// Create a standalone container on this node and start it
    Run(Box<run::Run>),
    /// Create a standalone container on this node
    Create(Box<CreateOptions>),
    /// Start containers
    Start(attach::Start),
    /// Stop containers
    Stop(control::Stop),
    /// Stop containers and start them again
    Restart(control::Stop),
    /// Send a signal to the programs of containers
    Kill(control::Kill),
    /// Freeze all processes of containers
    Pause(control::Names),
    /// Let paused containers go on
    Unpause(control::Names),
    /// Wait until containers have stopped, and print their exit codes
    Wait(control::Names),
    /// Give a container another name
    Rename(control::Rename),
    /// Change the limits or the restart policy of containers
    Update(Box<control::Update>),
    /// Remove containers
    #[command(alias = "remove")]
    Rm(control::Rm),
    /// Show the output of a container of this node
    Logs(logs::Logs),
    /// Run a program in a container
    Exec(exec::Exec),
    /// Join the streams of a container's own program
    Attach(attach::Attach),
    /// List the processes of a container
    Top(top_and_stats::Top),
    /// Show what containers use of their nodes
    Stats(top_and_stats::Stats),
    /// List the published ports of a container
    Port(port::Port),
    /// Copy files out of a container or into one
    Cp(copy::Copy),
    /// List the files that a container has added (A), changed (C) or deleted (D)
    Diff(files::Diff),
    /// Write the file system of a container to a tar archive
    Export(files::Export),
    /// Make an image of a container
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
