//! `shoal compose`: runs a Compose file as standalone containers on one node.
//!
//! All state is in the labels that `docker compose` uses, so both tools can manage the same
//! project.

mod build;
mod config;
mod context;
mod control;
mod converge;
mod exec;
mod logs;
mod resources;
mod show;
mod start;
mod up;
mod watch;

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
    /// Compose file, or - for the standard input; later ones override earlier ones
    #[arg(short, long)]
    file: Vec<String>,
    /// Name of the project; by default the file's `name`, or that of its folder
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    #[command(flatten)]
    options: ProjectOptions,
    /// How progress is shown
    #[arg(long, value_name = "KIND", default_value = "auto")]
    progress: Progress,
}

#[derive(clap::Args, Debug, Default)]
struct Services {
    /// Services of the project; by default all
    #[arg(value_name = "SERVICE")]
    names: Vec<String>,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Create and start containers, and replace those whose service has changed
    Up(up::Up),
    /// Stop and remove containers and networks
    Down(control::Down),
    /// Create containers without starting them
    Create(up::Create),
    /// Set the number of containers of services
    Scale(up::Scale),
    /// Start containers that exist
    Start(Services),
    /// Stop containers, each before those that it depends on
    Stop(control::Stop),
    /// Restart containers
    Restart(control::Restart),
    /// Send a signal to containers
    Kill(control::Kill),
    /// Freeze containers
    Pause(Services),
    /// Let frozen containers go on
    Unpause(Services),
    /// Remove stopped containers
    Rm(control::Rm),
    /// Wait until containers end, and exit with the first code that is not 0
    Wait(Services),
    /// Build the images of services
    Build(build::Build),
    /// Push the images of services that have `build`
    Push(build::Push),
    /// Pull the images of services
    Pull(resources::Pull),
    /// List containers
    Ps(show::Ps),
    /// List the projects of this node
    Ls(show::Ls),
    /// Show the output of containers
    Logs(logs::Logs),
    /// Show the processes of containers
    Top(Services),
    /// Print the published address of a port
    Port(show::Port),
    /// Follow the events of containers
    Events(show::Events),
    /// Run a program in a running container
    Exec(exec::Exec),
    /// Run a program in a new container of a service
    Run(exec::Run),
    /// Copy files between a service's containers and this host
    Cp(exec::Copy),
    /// Copy changed files into containers or build anew, as `develop.watch` says
    Watch(watch::Watch),
    /// Check the files, and print them resolved
    Config(config::Config),
}

pub(super) async fn run(host: &Host, Compose { source, command }: Compose) -> Result<(), CliError> {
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
        Command::Top(services) => show::top(at, &services).await,
        Command::Port(args) => show::port(at, &args).await,
        Command::Events(args) => show::events(at, &args).await,
        Command::Exec(args) => exec::exec(at, args).await,
        Command::Run(args) => exec::run(at, &args).await,
        Command::Cp(args) => exec::copy(at, &args).await,
        Command::Watch(args) => watch::run(at, &args).await,
        Command::Config(args) => config::run(at, &args),
    }
}
