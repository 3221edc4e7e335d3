//! The options of `service create` and `service update`.
//!
//! Both share the single-valued options. Lists are set by `create`, and changed by `update` with
//! `-add` and `-rm`.

use std::path::PathBuf;

use base::Millis;
use clap::{ArgAction, ValueEnum};
use types::{EndpointMode, FailureAction, NetworkAttachment, UpdateOrder};

use super::task::{Changes, Container, Lists};
use crate::flags::networking::{Publish, parse_endpoint_mode, parse_network, parse_publish};
use crate::flags::values::{
    limit, parse_bytes, parse_command, parse_cpus, parse_duration, parse_label, parse_preference,
};

#[derive(clap::Args, Debug)]
pub(crate) struct Create {
    /// Service name [default: a random name]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Service mode: replicated, global (one task per node), replicated-job or global-job
    #[arg(long, value_name = "MODE", default_value = "replicated")]
    pub(crate) mode: String,
    /// Maximum number of job tasks to run at once [default: all]
    #[arg(long, value_name = "N")]
    pub(crate) max_concurrent: Option<u64>,
    /// Reserve N units of a user-defined node resource for each task
    #[arg(long, value_name = "KIND=N", value_parser = parse_generic_resource)]
    pub(crate) generic_resource: Vec<(String, u64)>,
    /// Set a label on the service
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) label: Vec<(String, String)>,
    /// Set a label on the containers
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) container_label: Vec<(String, String)>,
    /// Placement constraint, such as node.role==worker or node.labels.zone!=a
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) constraint: Vec<String>,
    /// Spread tasks evenly over the values of a label: spread=node.labels.KEY
    #[arg(long, value_name = "PREFERENCE", value_parser = parse_preference)]
    pub(crate) placement_pref: Vec<String>,
    /// Set an environment variable; NAME alone takes the value from your environment
    #[arg(short, long, value_name = "NAME=VALUE")]
    pub(crate) env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<PathBuf>,
    /// Attach to a network: NAME, or name=NAME,alias=…,ip=…,vip=…
    #[arg(long, value_name = "NETWORK", value_parser = parse_network)]
    pub(crate) network: Vec<NetworkAttachment>,
    /// Publish a port: [PUBLISHED:]TARGET[/PROTOCOL], or target=…,published=…,mode=host,address=…
    #[arg(short, long, value_name = "PORT", value_parser = parse_publish)]
    pub(crate) publish: Vec<Publish>,
    /// DNS server for names outside the cluster
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) dns: Vec<String>,
    /// DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) dns_search: Vec<String>,
    /// DNS resolver option, such as ndots:2
    #[arg(long, value_name = "OPTION")]
    pub(crate) dns_option: Vec<String>,
    /// Add an entry to /etc/hosts; the address can be host-gateway
    #[arg(long, value_name = "NAME:ADDRESS")]
    pub(crate) host: Vec<String>,
    #[command(flatten)]
    pub(crate) lists: Lists,
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    /// Image to run, optionally followed by a command and its arguments
    #[arg(value_name = "IMAGE [COMMAND] [ARG...]", required = true, trailing_var_arg = true)]
    pub(crate) image_and_args: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Update {
    /// New image for the service
    #[arg(long, value_name = "IMAGE")]
    pub(crate) image: Option<String>,
    /// Override the image's command, given as one quoted string
    #[arg(long, value_name = "COMMAND", allow_hyphen_values = true)]
    #[arg(value_parser = parse_words)]
    pub(crate) args: Option<CommandWords>,
    /// Maximum number of job tasks to run at once
    #[arg(long, value_name = "N")]
    pub(crate) max_concurrent: Option<u64>,
    /// Replace the tasks even if nothing has changed
    #[arg(long)]
    pub(crate) force: bool,
    /// Roll back to the service's previous configuration
    #[arg(long)]
    pub(crate) rollback: bool,
    /// Change nothing unless the service's `Version.Index` still has this value
    #[arg(long, value_name = "N", conflicts_with = "rollback")]
    pub(crate) if_version: Option<u64>,
    #[command(flatten)]
    pub(crate) dry_run: crate::commands::preview::DryRun,
    /// Add or change a reservation of a user-defined node resource
    #[arg(long, value_name = "KIND=N", value_parser = parse_generic_resource)]
    pub(crate) generic_resource_add: Vec<(String, u64)>,
    /// Remove a reservation of a user-defined node resource
    #[arg(long, value_name = "KIND")]
    pub(crate) generic_resource_rm: Vec<String>,
    /// Add or update a service label
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) label_add: Vec<(String, String)>,
    /// Remove a service label
    #[arg(long, value_name = "KEY")]
    pub(crate) label_rm: Vec<String>,
    /// Add or update a container label
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) container_label_add: Vec<(String, String)>,
    /// Remove a container label
    #[arg(long, value_name = "KEY")]
    pub(crate) container_label_rm: Vec<String>,
    /// Add a placement constraint
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) constraint_add: Vec<String>,
    /// Remove a placement constraint
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) constraint_rm: Vec<String>,
    /// Add a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = parse_preference)]
    pub(crate) placement_pref_add: Vec<String>,
    /// Remove a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = parse_preference)]
    pub(crate) placement_pref_rm: Vec<String>,
    /// Add or update an environment variable
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "NAME")]
    pub(crate) env_rm: Vec<String>,
    /// Attach to a network
    #[arg(long, value_name = "NETWORK", value_parser = parse_network)]
    pub(crate) network_add: Vec<NetworkAttachment>,
    /// Detach from a network
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network_rm: Vec<String>,
    /// Add or update a published port
    #[arg(long, value_name = "PORT", value_parser = parse_publish)]
    pub(crate) publish_add: Vec<Publish>,
    /// Remove a published port, identified by its target port and protocol
    #[arg(long, value_name = "PORT", value_parser = parse_publish)]
    pub(crate) publish_rm: Vec<Publish>,
    /// Add a DNS server for names outside the cluster
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) dns_add: Vec<String>,
    /// Remove a DNS server
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) dns_rm: Vec<String>,
    /// Add a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) dns_search_add: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) dns_search_rm: Vec<String>,
    /// Add a DNS resolver option
    #[arg(long, value_name = "OPTION")]
    pub(crate) dns_option_add: Vec<String>,
    /// Remove a DNS resolver option
    #[arg(long, value_name = "OPTION")]
    pub(crate) dns_option_rm: Vec<String>,
    /// Add an entry to /etc/hosts
    #[arg(long, value_name = "NAME:ADDRESS")]
    pub(crate) host_add: Vec<String>,
    /// Remove an entry from /etc/hosts
    #[arg(long, value_name = "NAME:ADDRESS")]
    pub(crate) host_rm: Vec<String>,
    #[command(flatten)]
    pub(crate) changes: Changes,
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    /// Service name or ID
    #[arg(value_name = "SERVICE")]
    pub(crate) service: String,
}

/// Single-valued options: `create` sets them, and `update` changes the ones that are given.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Common {
    /// Do not pin the image to a digest; each node resolves the tag when it pulls
    #[arg(long)]
    pub(crate) no_resolve_image: bool,
    /// Send your registry credentials to the nodes, so that they can pull private images
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
    /// Service discovery mode: vip (one load-balanced virtual IP) or dnsrr (DNS returns the task
    /// addresses) [default: vip]
    #[arg(long, value_name = "MODE", value_parser = parse_endpoint_mode)]
    pub(crate) endpoint_mode: Option<EndpointMode>,
    /// Number of tasks [default: 1]
    #[arg(long, value_name = "N")]
    pub(crate) replicas: Option<u64>,
    /// Maximum number of tasks per node, or 0 for no limit
    #[arg(long, value_name = "N", value_parser = limit(str::parse::<u64>))]
    pub(crate) replicas_max_per_node: Option<u64>,
    /// CPU limit per task, such as 0.5, or off
    #[arg(long, value_name = "CPUS", value_parser = limit(parse_cpus))]
    pub(crate) limit_cpu: Option<u64>,
    /// Memory limit per task, such as 512m, or off
    #[arg(long, value_name = "BYTES", value_parser = limit(parse_bytes))]
    pub(crate) limit_memory: Option<u64>,
    /// Maximum number of processes per task; 0 or off for no limit
    #[arg(long, value_name = "N", value_parser = limit(str::parse::<u64>))]
    pub(crate) limit_pids: Option<u64>,
    /// CPUs to reserve for each task
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    pub(crate) reserve_cpu: Option<u64>,
    /// Memory to reserve for each task
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) reserve_memory: Option<u64>,
    /// When to restart a task that exits [default: any]
    #[arg(long, value_enum, value_name = "CONDITION")]
    pub(crate) restart_condition: Option<RestartCondition>,
    /// Delay before restarting a task [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) restart_delay: Option<Millis>,
    /// Maximum number of restarts within the restart window, or 0 for no limit
    #[arg(long, value_name = "N")]
    pub(crate) restart_max_attempts: Option<u64>,
    /// Time window for counting restarts, or 0 to count all of them
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) restart_window: Option<Millis>,
    /// Override the image's entrypoint, given as one quoted string
    #[arg(long, value_name = "COMMAND", value_parser = parse_words)]
    pub(crate) entrypoint: Option<CommandWords>,
    /// Container hostname
    #[arg(long, value_name = "NAME")]
    pub(crate) hostname: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    pub(crate) workdir: Option<String>,
    /// User and group to run as: NAME|UID[:GROUP|GID]
    #[arg(short, long, value_name = "USER")]
    pub(crate) user: Option<String>,
    /// Make the container's root filesystem read-only
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) read_only: Option<bool>,
    /// Add a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    pub(crate) cap_add: Vec<String>,
    /// Drop a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    pub(crate) cap_drop: Vec<String>,
    /// Time to wait after the stop signal before killing a container [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) stop_grace_period: Option<Millis>,
    /// Signal that stops a container [default: the image's, or SIGTERM]
    #[arg(long, value_name = "SIGNAL")]
    pub(crate) stop_signal: Option<String>,
    #[command(flatten)]
    pub(crate) change: Change,
    #[command(flatten)]
    pub(crate) container: Container,
}

/// Options for updates, rollbacks and scheduling.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Change {
    /// Number of tasks to update at once, or 0 for all [default: 1]
    #[arg(long, value_name = "N")]
    pub(crate) update_parallelism: Option<u64>,
    /// Delay between updating batches of tasks
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) update_delay: Option<Millis>,
    /// How long to watch each updated task for failure [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) update_monitor: Option<Millis>,
    /// What to do if an update fails: pause, continue or rollback [default: pause]
    #[arg(long, value_name = "ACTION", value_parser = parse_action)]
    pub(crate) update_failure_action: Option<FailureAction>,
    /// Fraction of tasks that may fail during an update, from 0 to 1 [default: 0]
    #[arg(long, value_name = "RATIO")]
    pub(crate) update_max_failure_ratio: Option<f64>,
    /// Update order: stop-first, start-first or auto. Auto updates stop-first, and drains
    /// start-first unless a task has writable data to itself [default: auto]
    #[arg(long, value_name = "ORDER", value_parser = parse_order)]
    pub(crate) update_order: Option<UpdateOrder>,
    /// Number of tasks to roll back at once, or 0 for all
    #[arg(long, value_name = "N")]
    pub(crate) rollback_parallelism: Option<u64>,
    /// Delay between rolling back batches of tasks
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) rollback_delay: Option<Millis>,
    /// How long to watch each rolled-back task for failure [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) rollback_monitor: Option<Millis>,
    /// What to do if a rollback fails: pause or continue [default: pause]
    #[arg(long, value_name = "ACTION", value_parser = parse_action)]
    pub(crate) rollback_failure_action: Option<FailureAction>,
    /// Fraction of tasks that may fail during a rollback, from 0 to 1 [default: 0]
    #[arg(long, value_name = "RATIO")]
    pub(crate) rollback_max_failure_ratio: Option<f64>,
    /// Rollback order: stop-first or start-first [default: stop-first]
    #[arg(long, value_name = "ORDER", value_parser = parse_order)]
    pub(crate) rollback_order: Option<UpdateOrder>,
    /// Fail the update if a new task is not running within this time, or 0 for no limit [default:
    /// 10m]
    #[arg(long, value_name = "DURATION")]
    pub(crate) update_deadline: Option<String>,
    /// Comma-separated services to wait for before starting: NAME[:started|healthy|completed]
    #[arg(long, value_name = "SERVICES")]
    pub(crate) depends_on: Option<String>,
    /// Serve the service over HTTPS under comma-separated host names: HOST[/PATH][:CONTAINER_PORT]
    #[arg(long, value_name = "NAMES")]
    pub(crate) http: Option<String>,
    /// Comma-separated addresses and subnets that may connect to the published ports, or anyone;
    /// off lets the hosts' firewalls decide
    #[arg(long, value_name = "SOURCES")]
    pub(crate) port_allow: Option<String>,
    /// Check the image's tag at this interval, and update the service when the tag has moved
    #[arg(long, value_name = "INTERVAL")]
    pub(crate) follow_tag: Option<String>,
    /// Command that must succeed in the new image before a version starts; off removes it
    #[arg(long, value_name = "COMMAND")]
    pub(crate) pre_deploy: Option<String>,
    /// Try each update on a few tasks first, such as "1 for 5m" or "25% manual"; off removes it
    #[arg(long, value_name = "POLICY")]
    pub(crate) canary: Option<String>,
    /// Start all new tasks, then switch the traffic: "[manual] keep DURATION"; off removes it
    #[arg(long, value_name = "POLICY")]
    pub(crate) blue_green: Option<String>,
    /// Host name that reaches only the new tasks of a canary or blue-green update; off removes it
    #[arg(long, value_name = "HOST")]
    pub(crate) http_preview: Option<String>,
    /// Scale with the load, such as "2-10 cpu=70%" or "2-10 requests=20"; off removes it
    #[arg(long, value_name = "POLICY")]
    pub(crate) scale: Option<String>,
    /// Scale to zero after this long without HTTP requests, until the next one; off removes it
    #[arg(long, value_name = "DURATION")]
    pub(crate) sleep_after: Option<String>,
    /// Run a job on a cron schedule, such as "0 3 * * *" or @daily
    #[arg(long, value_name = "CRON")]
    pub(crate) schedule: Option<String>,
    /// Time zone of the schedule [default: UTC]
    #[arg(long, value_name = "ZONE")]
    pub(crate) timezone: Option<String>,
    /// Set to auto to move tasks to nodes that join or come back, or to off [default: off]
    #[arg(long, value_name = "WHEN")]
    pub(crate) rebalance: Option<String>,
    /// Stop a task if its node cannot reach a manager for this long, and start no replacement
    /// before then; for services that must never run twice
    #[arg(long, value_name = "DURATION")]
    pub(crate) isolation_stop: Option<String>,
}

fn parse_action(text: &str) -> Result<FailureAction, String> {
    let found = FailureAction::from_name(text).filter(|_| !text.is_empty());
    found.ok_or_else(|| format!("`{text}`: use pause, continue or rollback"))
}

fn parse_order(text: &str) -> Result<UpdateOrder, String> {
    let found = UpdateOrder::from_name(text).filter(|_| !text.is_empty());
    found.ok_or_else(|| format!("`{text}`: use auto, stop-first or start-first"))
}

/// Uses Docker's error messages.
fn parse_generic_resource(text: &str) -> Result<(String, u64), String> {
    let wrong = || format!("invalid generic-resource format `{text}` expected `name=value`");
    let (kind, count) = text.split_once('=').ok_or_else(wrong)?;
    let count = count.parse().map_err(|_| wrong())?;
    if kind.is_empty() { Err(wrong()) } else { Ok((kind.to_owned(), count)) }
}

/// A split command. It needs its own type, because clap treats a `Vec` as a repeated option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommandWords(pub(crate) Vec<String>);

fn parse_words(text: &str) -> Result<CommandWords, String> {
    parse_command(text).map(CommandWords)
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartCondition {
    None,
    OnFailure,
    Any,
}

/// Options for waiting until a service has converged.
#[derive(clap::Args, Debug, Clone, Default)]
pub(crate) struct Waiting {
    /// Return immediately, without waiting for the change to take effect
    #[arg(short, long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    #[arg(hide_default_value = true)]
    pub(crate) detach: bool,
    /// Do not show progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Stop waiting after this time, print the reason and exit with code 124
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) wait_timeout: Option<Millis>,
    /// The error is stored and sent in alerts, so it must not quote a task's logs.
    #[arg(skip)]
    pub(crate) omits_logs: bool,
}
