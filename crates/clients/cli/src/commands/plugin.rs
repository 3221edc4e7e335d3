//! `shoal plugin`: managed plugins on this node, or with `--cluster` on all nodes.

mod cluster;
mod install;

use std::io::Write;
use std::path::PathBuf;

use docker_api::object::plugin::ManagedPlugin;
use docker_api::{StdStream, percent_encode};
use http::Method;
use serde_json::json;

use super::container::logs::Output;
use super::{Failures, batch, image, list_filters, print_line};
use crate::args::{Filters, InspectFormat, ListFormat};
use crate::client::{Daemon, query};
use crate::error::CliError;
use crate::output::{ListLayout, Row, human, printable, row_of};

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Install a plugin from a registry, and enable it
    Install(install::Install),
    /// List plugins
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// Show detailed information about plugins
    Inspect {
        #[command(flatten)]
        format: InspectFormat,
        /// Plugin names or IDs
        #[arg(value_name = "PLUGIN", required = true)]
        names: Vec<String>,
    },
    /// Start a plugin, now and whenever the daemon starts
    Enable {
        /// Seconds to wait for the plugin to open its socket, if that is more than 30
        #[arg(long, value_name = "SECONDS", default_value_t = 30)]
        timeout: u64,
        /// Plugin name or ID
        #[arg(value_name = "PLUGIN")]
        name: String,
    },
    /// Stop a plugin
    Disable {
        /// Stop the plugin even if it is in use
        #[arg(short, long)]
        force: bool,
        /// Plugin name or ID
        #[arg(value_name = "PLUGIN")]
        name: String,
    },
    /// Change the settings of a disabled plugin
    Set(Set),
    /// Replace a disabled plugin with another version
    Upgrade(install::Upgrade),
    /// Remove plugins
    #[command(visible_alias = "remove")]
    Rm(Rm),
    /// Show a plugin's output
    Logs(Logs),
    /// Create a plugin from a directory that holds config.json and rootfs
    Create {
        /// Accepted for compatibility with Docker; it has no effect
        #[arg(long)]
        compress: bool,
        /// Name of the new plugin
        #[arg(value_name = "PLUGIN")]
        name: String,
        /// Directory with config.json and rootfs
        #[arg(value_name = "PLUGIN-DATA-DIR")]
        dir: PathBuf,
    },
    /// Push a plugin to a registry
    Push {
        /// Plugin name
        #[arg(value_name = "PLUGIN[:TAG]")]
        name: String,
    },
}

#[derive(clap::Args, Debug)]
pub(crate) struct Ls {
    /// List the cluster's plugins, with their state on each node
    #[arg(long, conflicts_with = "filters")]
    cluster: bool,
    /// Do not truncate the output
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    filters: Filters,
    #[command(flatten)]
    format: ListFormat,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Set {
    #[command(flatten)]
    scope: cluster::Scope,
    /// Plugin name or ID
    #[arg(value_name = "PLUGIN")]
    name: String,
    /// Settings, such as DEBUG=1 or state.source=/srv/state
    #[arg(value_name = "KEY=VALUE", required = true)]
    settings: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Rm {
    #[command(flatten)]
    scope: cluster::Scope,
    /// Remove a plugin even if it is enabled or in use
    #[arg(short, long, conflicts_with = "cluster")]
    force: bool,
    /// Plugin names or IDs
    #[arg(value_name = "PLUGIN", required = true)]
    names: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Logs {
    /// Keep printing new output until the plugin stops
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end [default: all]
    #[arg(short = 'n', long, value_name = "LINES")]
    tail: Option<u64>,
    /// Plugin name or ID
    #[arg(value_name = "PLUGIN")]
    name: String,
}

const PLUGINS: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.Name}}\t{{.Description}}\t{{.Enabled}}",
    headers: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Description", "DESCRIPTION"),
        ("Enabled", "ENABLED"),
        ("PluginReference", "IMAGE"),
    ],
    id: "ID",
};

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Install(args) => install::install(daemon, args).await,
        Command::Upgrade(args) => install::upgrade(daemon, args).await,
        Command::Create { name, dir, .. } => install::create(daemon, &name, dir).await,
        Command::Ls(args) if args.cluster => cluster::ls(daemon, &args.format).await,
        Command::Ls(args) => ls(daemon, &args).await,
        Command::Inspect { format, names } => {
            batch::inspect_all(daemon, &names, &format, &|name| format!("/plugins/{name}/json"))
                .await
        }
        Command::Enable { timeout, name } => {
            daemon
                .execute(Method::POST, &path(&name, &format!("enable?timeout={timeout}")))
                .await?;
            print_line(name)
        }
        Command::Disable { force, name } => {
            daemon.execute(Method::POST, &path(&name, &format!("disable?force={force}"))).await?;
            print_line(name)
        }
        Command::Set(args) if args.scope.cluster => {
            cluster::set(daemon, &args.scope, &args.name, args.settings).await
        }
        Command::Set(args) => daemon.post(&path(&args.name, "set"), &args.settings).await,
        Command::Rm(args) => rm(daemon, &args).await,
        Command::Logs(args) => logs(daemon, &args).await,
        Command::Push { name } => {
            let response =
                image::registry::send_with_login(daemon, Method::POST, &path(&name, "push"), &name)
                    .await?;
            image::show_progress(response, false).await?.iter().try_for_each(print_line)
        }
    }
}

fn path(name: &str, action: &str) -> String {
    format!("/plugins/{}/{action}", percent_encode(name))
}

async fn ls(daemon: &mut Daemon, args: &Ls) -> Result<(), CliError> {
    let plugins: Vec<ManagedPlugin> =
        daemon.get(&list_filters(&args.filters).append_to("/plugins")).await?;
    let row = |plugin: &ManagedPlugin| -> Row {
        let mut id = plugin.id.clone();
        let mut description = printable(&plugin.config.description);
        if !args.no_trunc {
            id = id.chars().take(ID_CHARS).collect();
            description = human::truncate(&description, DESCRIPTION_CHARS);
        }
        row_of(json!({
            "ID": id,
            "Name": plugin.name,
            "Description": description,
            "Enabled": plugin.enabled,
            "PluginReference": plugin.plugin_reference,
        }))
    };
    PLUGINS.print(&args.format, &plugins.iter().map(row).collect::<Vec<_>>())
}

async fn rm(daemon: &mut Daemon, args: &Rm) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for name in &args.names {
        let removed = match args.scope.cluster {
            true => cluster::remove(daemon, &args.scope, name).await,
            false => {
                let path = format!("/plugins/{}?force={}", percent_encode(name), args.force);
                daemon.execute(Method::DELETE, &path).await
            }
        };
        if failures.collect(removed).is_some() {
            print_line(name)?;
        }
    }
    failures.finish()
}

async fn logs(daemon: &mut Daemon, args: &Logs) -> Result<(), CliError> {
    let tail = args.tail.map(|lines| lines.to_string());
    let query = query([("follow", args.follow.then_some("1")), ("tail", tail.as_deref())]);
    let path = format!("/shoal{}", path(&args.name, &format!("logs?{query}")));
    let mut output = Output::open(daemon, Method::GET, &path).await?;
    while let Some((stream, bytes)) = output.next().await? {
        match stream {
            StdStream::Stderr => std::io::stderr().write_all(&bytes)?,
            _ => std::io::stdout().write_all(&bytes)?,
        }
    }
    Ok(())
}

/// Docker's widths.
const ID_CHARS: usize = 12;
const DESCRIPTION_CHARS: usize = 45;
