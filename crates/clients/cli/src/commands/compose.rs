//! `shoal compose`: runs a Compose file as standalone containers on one node.
//!
//! All state is in the labels that `docker compose` uses, so both tools can manage the same
//! project.

mod build;
mod config;
mod context;
mod control;
mod converge;
mod dry_run;
mod exec;
mod images;
mod logs;
mod resources;
mod shortcuts;
mod show;
mod stacks;
mod start;
mod up;
mod watch;

use self::shortcuts::ForService;
use super::container::{attach, files};
use crate::client::Host;
use crate::compose_files::ProjectOptions;
use crate::error::CliError;
use crate::output::board::Progress;

#[derive(clap::Args, Debug)]
pub(crate) struct Compose {
    #[command(flatten)]
    source: Source,
    #[command(subcommand)]
    command: Command,
}

/// The options before the command.
#[derive(clap::Args, Debug)]
struct Source {
    /// Compose file, or - for standard input; if repeated, later files override earlier ones
    #[arg(short, long)]
    file: Vec<String>,
    /// Project name [default: the file's `name`, or the name of its directory]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    #[command(flatten)]
    options: ProjectOptions,
    /// Progress output style
    #[arg(long, global = true, value_name = "KIND", default_value = "auto")]
    progress: Progress,
    /// When to print colors and other ANSI control characters
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    #[arg(env = "COMPOSE_ANSI", hide_env_values = true)]
    ansi: Ansi,
    /// Show what the command would do, without changing anything
    #[arg(long, global = true)]
    dry_run: bool,
    /// Maximum number of builds, pulls and container operations at a time, or -1 for no limit
    #[arg(long, value_name = "NUMBER", default_value = "-1", allow_negative_numbers = true)]
    #[arg(env = "COMPOSE_PARALLEL_LIMIT", hide_env_values = true, value_parser = parse_parallel)]
    parallel: usize,
    /// Name containers and images with _ instead of -, as Compose 1 did
    #[arg(long)]
    compatibility: bool,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Ansi {
    Auto,
    Never,
    Always,
}

fn parse_parallel(text: &str) -> Result<usize, &'static str> {
    match text.parse::<i32>() {
        Ok(-1 | 0) => Ok(context::UNLIMITED),
        Ok(count @ 1..) => Ok(count as usize),
        _ => Err("use a positive number, or -1 for no limit"),
    }
}

impl Source {
    fn apply_ansi(&mut self) {
        if self.ansi != Ansi::Auto {
            console::set_colors_enabled(self.ansi == Ansi::Always);
            console::set_colors_enabled_stderr(self.ansi == Ansi::Always);
        }
        // The live display moves the cursor.
        if self.ansi == Ansi::Never && self.progress != Progress::Quiet {
            self.progress = Progress::Plain;
        }
    }
}

#[derive(clap::Args, Debug, Default)]
struct Services {
    /// Services to act on [default: all]
    #[arg(value_name = "SERVICE")]
    names: Vec<String>,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Create and start containers, and recreate any whose service has changed
    Up(up::Up),
    /// Stop and remove containers and networks
    Down(control::Down),
    /// Create containers without starting them
    Create(up::Create),
    /// Set the number of containers for services
    Scale(up::Scale),
    /// Start existing containers
    Start(Services),
    /// Stop containers in reverse dependency order
    Stop(control::Stop),
    /// Restart containers
    Restart(control::Restart),
    /// Send a signal to containers
    Kill(control::Kill),
    /// Pause containers
    Pause(Services),
    /// Resume paused containers
    Unpause(Services),
    /// Remove stopped containers
    Rm(control::Rm),
    /// Wait for containers to exit, and exit with the first non-zero code
    Wait(Services),
    /// Build service images
    Build(build::Build),
    /// Push the images of services that have a `build` section
    Push(build::Push),
    /// Pull service images
    Pull(resources::Pull),
    /// List containers
    Ps(show::Ps),
    /// List the Compose projects on this node
    Ls(show::Ls),
    /// List the images that the containers use
    Images(images::Images),
    /// Show the resource usage of containers
    Stats(show::Stats),
    /// Show container logs
    Logs(logs::Logs),
    /// Show the processes running in containers
    Top(show::Top),
    /// Print the host address that a port is published on
    Port(show::Port),
    /// Stream container events
    Events(show::Events),
    /// Run a command in a running container
    Exec(exec::Exec),
    /// Run a one-off command in a new container for a service
    Run(exec::Run),
    /// Copy files between a service's containers and this host
    Cp(exec::Copy),
    /// Attach to a service's container
    Attach(ForService<attach::Attach>),
    /// Create an image from a service's container
    Commit(ForService<files::Commit>),
    /// Export the filesystem of a service's container as a tar archive
    Export(ForService<files::Export>),
    /// List the project's volumes
    Volumes(shortcuts::Volumes),
    /// Sync files or rebuild when files change, as configured in `develop.watch`
    Watch(watch::Watch),
    /// Validate the Compose files and print the resolved configuration
    Config(config::Config),
    /// Show the version of Docker Compose that Shoal is compatible with
    Version(show::Version),
}

pub(super) async fn run(host: &Host, args: Compose) -> Result<(), CliError> {
    let Compose { mut source, command } = args;
    source.apply_ansi();
    if source.dry_run && source.progress != Progress::Quiet {
        eprintln!("This is a dry run: nothing is changed.");
    }
    let at = context::ProjectLoader { host, source: &source };
    match command {
        Command::Up(args) => up::up(at, &args).await,
        Command::Down(args) => control::down(at, &args).await,
        Command::Create(args) => up::create(at, &args).await,
        Command::Scale(args) => up::scale(at, args).await,
        Command::Start(services) => control::start(at, &services).await,
        Command::Stop(args) => at.open(&args.services.names).await?.stop(args.timeout).await,
        Command::Restart(args) => control::restart(at, &args).await,
        Command::Kill(args) => control::kill(at, &args).await,
        Command::Pause(services) => control::pause(at, &services).await,
        Command::Unpause(services) => control::unpause(at, &services).await,
        Command::Rm(args) => control::rm(at, &args).await,
        Command::Wait(services) => control::wait(at, &services).await,
        Command::Build(args) => build::build(at, &args).await,
        Command::Push(args) => build::push(at, &args).await,
        Command::Pull(args) => resources::pull(at, &args).await,
        Command::Ps(args) => show::ps(at, &args).await,
        Command::Ls(args) => show::ls(host, &args).await,
        Command::Logs(args) => logs::run(at, &args).await,
        Command::Top(args) => show::top(at, &args).await,
        Command::Port(args) => show::port(at, &args).await,
        Command::Events(args) => show::events(at, &args).await,
        Command::Exec(args) => exec::exec(at, args).await,
        Command::Run(args) => exec::run(at, &args).await,
        Command::Cp(args) => exec::copy(at, &args).await,
        Command::Attach(args) => shortcuts::attach(at, args).await,
        Command::Commit(args) => shortcuts::commit(at, args).await,
        Command::Export(args) => shortcuts::export(at, args).await,
        Command::Volumes(args) => shortcuts::volumes(at, args).await,
        Command::Watch(args) => watch::run(at, &args).await,
        Command::Config(args) => config::run(at, &args).await,
        Command::Images(args) => images::run(at, &args).await,
        Command::Stats(args) => show::stats(at, args).await,
        Command::Version(args) => show::version(&args),
    }
}

/// Builds the images of all services in a project that have a `build` section.
pub(super) async fn build_images(
    host: &Host,
    project: compose::Project,
    progress: Progress,
) -> Result<(), CliError> {
    let context = context::ComposeContext::for_project(host, project, progress);
    let overrides = crate::build::Overrides::default();
    context.build(context.buildable().collect(), &overrides).await.map(drop)
}
