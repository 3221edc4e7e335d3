//! The top-level commands, and the options that several commands share. Each command's own options
//! are defined next to it.

pub(crate) mod daemon;
pub(crate) mod doctor;
pub(crate) mod service_options;
pub(crate) mod task;

use clap::{Parser, Subcommand};

use crate::commands::{
    build, builder, compose, container, events, explain, image, inspect, login, network, node,
    secret_and_config, service, stack, swarm, system, system_disk, ui, volume,
};

/// Run containers on a cluster of hosts, with the commands of Docker and Swarm.
#[derive(Parser, Debug)]
#[command(
    name = "shoal",
    disable_help_subcommand = true,
    subcommand_required = true,
    arg_required_else_help = true,
    max_term_width = 100
)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) options: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The local daemon.
pub(crate) const DEFAULT_HOST: &str = "unix:///run/shoal/shoal.sock";

#[derive(clap::Args, Debug)]
pub(crate) struct Global {
    /// Daemon to connect to: unix:///path/to/shoal.sock, ssh://[user@]host[:port] or
    /// tcp://host:port
    ///
    /// For tcp://, Shoal reads ca.pem, cert.pem and key.pem from $DOCKER_CERT_PATH, or from
    /// ~/.docker if that is not set. If $SHOAL_TOKEN is set, it sends that token instead of a
    /// certificate, and trusts the system's CAs unless $DOCKER_CERT_PATH is set.
    #[arg(short = 'H', long, env = "SHOAL_HOST", value_name = "URL")]
    #[arg(default_value = DEFAULT_HOST, hide_env_values = true)]
    pub(crate) host: String,
    /// Use only the files and variables that the dashboard writes to standard input
    #[arg(long, hide = true)]
    pub(crate) supplied_inputs: bool,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Run the Shoal daemon on this node
    Daemon(Box<daemon::DaemonArgs>),
    /// Create, join, configure, upgrade and back up the cluster
    #[command(subcommand)]
    Swarm(Box<swarm::Command>),
    /// Manage the nodes in the cluster
    #[command(subcommand)]
    Node(node::Command),
    /// Manage services
    #[command(subcommand)]
    Service(service::Command),
    /// Deploy Compose files to the cluster as stacks
    #[command(subcommand)]
    Stack(stack::Command),
    /// Run a Compose project on one node
    Compose(Box<compose::Compose>),
    /// Manage networks
    #[command(subcommand)]
    Network(network::Command),
    /// Manage secrets, which managers store encrypted and containers get as in-memory files
    #[command(subcommand)]
    Secret(secret_and_config::Command),
    /// Manage configs, which are non-secret files for services
    #[command(subcommand)]
    Config(secret_and_config::Command),
    /// Manage volumes, their replication and their backups
    #[command(subcommand)]
    Volume(volume::Command),
    /// Manage the images on this node
    #[command(subcommand)]
    Image(image::Command),
    /// Build an image from a Dockerfile
    Build(Box<build::Build>),
    /// Manage the build cache on this node
    #[command(subcommand)]
    Builder(builder::Command),
    /// Manage the containers on this node
    #[command(subcommand)]
    Container(container::Command),
    /// List the containers on this node
    Ps(container::list::Ps),
    /// Show detailed information about any object
    Inspect(inspect::Inspect),
    #[command(flatten)]
    Common(container::Common),
    /// Create an image from a tar archive of a filesystem
    Import(image::import::Import),
    /// List the images on this node
    Images(image::Ls),
    /// Pull an image from a registry to this node
    Pull(image::Pull),
    /// Remove images from this node
    Rmi(image::Rm),
    /// Add a name and tag to an image
    Tag(image::Tag),
    /// Save images to a tar archive
    Save(image::Save),
    /// Load images from a tar archive in Docker or OCI format
    Load(image::Load),
    /// Show the history of an image's layers
    History(image::History),
    /// Forward a local port to a port of a service, even if it is not published
    PortForward(crate::commands::port_forward::PortForward),
    /// Open the cluster dashboard in your browser
    Ui(ui::Ui),
    /// Explain the state of a service, stack, node or other object, and how to fix it
    Explain(explain::Explain),
    /// List the cluster's current problems, and exit with code 1 if there are any
    Status(crate::commands::status::Status),
    /// Check whether this host can run Shoal, and exit with code 1 if it cannot
    Doctor(Box<doctor::DoctorArgs>),
    /// Manage volume, log and network plugins
    #[command(subcommand)]
    Plugin(crate::commands::plugin::Command),
    /// Manage the webhooks that are notified of problems
    #[command(subcommand)]
    Alert(crate::commands::alert::Command),
    /// Show the host names that the cluster serves, and manage their certificates
    ///
    /// A service gets a name with --http, and Shoal gets its certificate. To use your own, put the
    /// certificate and its key in one secret, and set the service label shoal.http-cert=SECRET.
    #[command(subcommand)]
    Web(crate::commands::web::Command),
    /// Manage tokens for the API
    #[command(subcommand)]
    Token(crate::commands::token::Command),
    /// Sign in to a cluster, and manage who can
    #[command(subcommand)]
    Auth(crate::commands::auth::Command),
    /// Show who has changed what, entered a container or been refused
    Audit(crate::commands::audit::Audit),
    /// Stream events from this node and, on a manager, from the cluster
    Events(events::Events),
    /// Log in to a registry
    Login(login::Login),
    /// Log out of a registry
    Logout(login::Logout),
    /// Push an image to a registry
    Push(image::registry::Push),
    /// Search Docker Hub or another registry for images
    ///
    /// The available filters are `stars=NUMBER` and `is-official=true|false`.
    Search(image::registry::Search),
    /// Show information about this node and its cluster
    Info(system::InfoArgs),
    /// Show the client and daemon versions
    Version(system::VersionArgs),
    /// Show the help of a command, or list Shoal's labels with `shoal help labels`
    Help(crate::commands::help::Help),
    /// Print a shell completion script
    Completion(system::Completion),
    /// Show this node's state and disk usage, and prepare it for shutdown
    #[command(subcommand)]
    System(system_disk::System),
}

/// How a list is printed.
#[derive(clap::Args, Debug, Clone)]
pub(crate) struct ListFormat {
    /// Output format: `table`, `json`, a Go template, or `table TEMPLATE`
    #[arg(long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
    /// Only print IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

impl ListFormat {
    pub(crate) fn is_table(&self) -> bool {
        match &self.format {
            Some(format) => format.split_whitespace().next() == Some("table"),
            None => !self.quiet,
        }
    }
}

/// How a report is printed that is text for people by default.
#[derive(clap::Args, Debug, Clone, Default)]
pub(crate) struct ReportFormat {
    /// Output format: `json` or a Go template
    #[arg(long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
}

/// Which objects are listed.
#[derive(clap::Args, Debug, Clone, Default)]
pub(crate) struct Filters {
    /// Filter the output; can be repeated
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    #[arg(value_parser = crate::flags::values::parse_filter)]
    pub(crate) filters: Vec<(String, String)>,
}

/// Which unused objects are removed, and whether the user is asked.
#[derive(clap::Args, Debug, Clone, Default)]
pub(crate) struct Pruning {
    /// Only remove objects that match this filter; can be repeated
    #[arg(long = "filter", value_name = "KEY=VALUE")]
    #[arg(value_parser = crate::flags::values::parse_filter)]
    filters: Vec<(String, String)>,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
    /// Short for `--force`, or for `--filter` if followed by a value
    // Docker's means the first, that of version 0.1 the second.
    #[arg(short, value_name = "KEY=VALUE", num_args = 0..=1, default_missing_value = "")]
    #[arg(value_parser = force_or_filter)]
    f: Vec<Option<(String, String)>>,
}

impl Pruning {
    pub(crate) fn filters(&self) -> impl Iterator<Item = &(String, String)> {
        self.filters.iter().chain(self.f.iter().flatten())
    }

    pub(crate) fn is_forced(&self) -> bool {
        self.force || self.f.iter().any(Option::is_none)
    }
}

fn force_or_filter(text: &str) -> Result<Option<(String, String)>, String> {
    if text.is_empty() { Ok(None) } else { crate::flags::values::parse_filter(text).map(Some) }
}

/// How objects are inspected.
#[derive(clap::Args, Debug, Clone)]
pub(crate) struct InspectFormat {
    /// Output format: `json` or a Go template
    #[arg(short, long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
    /// Print a readable summary instead of JSON
    #[arg(long, conflicts_with = "format")]
    pub(crate) pretty: bool,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn clap_definitions_are_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn prune_short_f_means_force_or_the_legacy_filter() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            pruning: Pruning,
        }
        for (line, forced, filters) in [
            ("prune", false, ""),
            ("prune --force --filter a=1", true, "a=1"),
            ("prune -f", true, ""),
            ("prune -f a=1", false, "a=1"),
            ("prune -f --filter a=1 --filter b=2", true, "a=1 b=2"),
            ("prune -f a=1 -f", true, "a=1"),
        ] {
            let pruning = Line::try_parse_from(line.split(' ')).unwrap().pruning;
            let found: Vec<_> = pruning.filters().map(|(a, b)| format!("{a}={b}")).collect();
            assert_eq!((pruning.is_forced(), found.join(" ")), (forced, filters.into()), "{line}");
        }
    }

    #[test]
    fn dockers_short_commands_are_accepted() {
        for line in [
            "images -q app",
            "pull -q app",
            "rmi -f app",
            "tag app other",
            "save -o app.tar app",
            "load -i app.tar",
            "history app",
            "system info",
            "system events --since 1h",
        ] {
            let words = ["shoal"].into_iter().chain(line.split(' '));
            Args::try_parse_from(words).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn unknown_flags_are_refused_by_name() {
        for (line, name) in [
            ("shoal service create --volume a x", "--volume"),
            ("shoal service create --interactive x", "--interactive"),
            ("shoal service update --limit-swap 1 x", "--limit-swap"),
            ("shoal swarm init --external-ca x", "--external-ca"),
            ("shoal swarm ca --quiet", "--rotate"),
            ("shoal node update --bogus x", "--bogus"),
        ] {
            let error = Args::try_parse_from(line.split(' ')).unwrap_err().to_string();
            assert!(error.contains(name), "{line}: {error}");
        }
    }

    #[test]
    fn arguments_after_the_image_are_the_command() {
        let line = "shoal service create --name a -d busybox sleep -x --name b";
        let args = Args::try_parse_from(line.split(' ')).unwrap();
        let Command::Service(service::Command::Create(create)) = args.command else {
            panic!("not a service create")
        };
        assert_eq!(create.image_and_args, ["busybox", "sleep", "-x", "--name", "b"]);
        assert_eq!(create.name.as_deref(), Some("a"));
    }
}
