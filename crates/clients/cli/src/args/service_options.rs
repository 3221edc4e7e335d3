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
    parse_bytes, parse_command, parse_cpus, parse_duration, parse_label, parse_preference,
};

#[derive(clap::Args, Debug)]
pub(crate) struct Create {
    /// Name; a random one when it is not given
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// replicated, or global: one task on each suitable node; replicated-job and global-job end
    #[arg(long, value_name = "MODE", default_value = "replicated")]
    pub(crate) mode: String,
    /// Tasks of a job that run at the same time [default: all]
    #[arg(long, value_name = "N")]
    pub(crate) max_concurrent: Option<u64>,
    /// Resource that the node has so many of and a task needs: KIND=N
    #[arg(long, value_name = "KIND=N", value_parser = parse_generic_resource)]
    pub(crate) generic_resource: Vec<(String, u64)>,
    /// Label of the service
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) label: Vec<(String, String)>,
    /// Label of the containers
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) container_label: Vec<(String, String)>,
    /// Where tasks may run, such as node.role==worker or node.labels.zone!=a
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) constraint: Vec<String>,
    /// Over what tasks are spread: spread=node.labels.KEY
    #[arg(long, value_name = "PREFERENCE", value_parser = parse_preference)]
    pub(crate) placement_pref: Vec<String>,
    /// Environment variable; without a value it is taken from here
    #[arg(short, long, value_name = "NAME=VALUE")]
    pub(crate) env: Vec<String>,
    /// File with environment variables
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<PathBuf>,
    /// Network to attach to: NAME, or name=NAME,alias=…,ip=…,vip=…
    #[arg(long, value_name = "NETWORK", value_parser = parse_network)]
    pub(crate) network: Vec<NetworkAttachment>,
    /// Port to publish: [PUBLISHED:]TARGET[/PROTOCOL], or target=…,published=…,mode=host,address=…
    #[arg(short, long, value_name = "PORT", value_parser = parse_publish)]
    pub(crate) publish: Vec<Publish>,
    /// Server that is asked for names which are not the cluster's
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) dns: Vec<String>,
    /// Domain that names are looked for in
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) dns_search: Vec<String>,
    /// Option of the containers' resolver
    #[arg(long, value_name = "OPTION")]
    pub(crate) dns_option: Vec<String>,
    /// Line for /etc/hosts; the address may be host-gateway
    #[arg(long, value_name = "NAME:ADDRESS")]
    pub(crate) host: Vec<String>,
    #[command(flatten)]
    pub(crate) lists: Lists,
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    /// Image, and what replaces its command
    #[arg(value_name = "IMAGE [COMMAND] [ARG...]", required = true, trailing_var_arg = true)]
    pub(crate) image_and_args: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Update {
    /// Image
    #[arg(long, value_name = "IMAGE")]
    pub(crate) image: Option<String>,
    /// What replaces the image's command, in one text
    #[arg(long, value_name = "COMMAND", allow_hyphen_values = true)]
    #[arg(value_parser = parse_words)]
    pub(crate) args: Option<CommandWords>,
    /// Replace the tasks though nothing else changes
    #[arg(long)]
    pub(crate) force: bool,
    /// Go back to what the service was before its last change
    #[arg(long)]
    pub(crate) rollback: bool,
    /// Add or change a resource that the node has so many of
    #[arg(long, value_name = "KIND=N", value_parser = parse_generic_resource)]
    pub(crate) generic_resource_add: Vec<(String, u64)>,
    /// Need such a resource no more
    #[arg(long, value_name = "KIND")]
    pub(crate) generic_resource_rm: Vec<String>,
    /// Add or replace a label of the service
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) label_add: Vec<(String, String)>,
    /// Remove a label of the service
    #[arg(long, value_name = "KEY")]
    pub(crate) label_rm: Vec<String>,
    /// Add or replace a label of the containers
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) container_label_add: Vec<(String, String)>,
    /// Remove a label of the containers
    #[arg(long, value_name = "KEY")]
    pub(crate) container_label_rm: Vec<String>,
    /// Add a constraint
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) constraint_add: Vec<String>,
    /// Remove a constraint
    #[arg(long, value_name = "EXPRESSION")]
    pub(crate) constraint_rm: Vec<String>,
    /// Add a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = parse_preference)]
    pub(crate) placement_pref_add: Vec<String>,
    /// Remove a placement preference
    #[arg(long, value_name = "PREFERENCE", value_parser = parse_preference)]
    pub(crate) placement_pref_rm: Vec<String>,
    /// Add or replace an environment variable
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "NAME")]
    pub(crate) env_rm: Vec<String>,
    /// Attach to a network
    #[arg(long, value_name = "NETWORK", value_parser = parse_network)]
    pub(crate) network_add: Vec<NetworkAttachment>,
    /// Leave a network
    #[arg(long, value_name = "NETWORK")]
    pub(crate) network_rm: Vec<String>,
    /// Publish a port, or change how it is published
    #[arg(long, value_name = "PORT", value_parser = parse_publish)]
    pub(crate) publish_add: Vec<Publish>,
    /// Publish a port no more, by its target port and protocol
    #[arg(long, value_name = "PORT", value_parser = parse_publish)]
    pub(crate) publish_rm: Vec<Publish>,
    /// Add a server that is asked for names which are not the cluster's
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) dns_add: Vec<String>,
    /// Remove such a server
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) dns_rm: Vec<String>,
    /// Add a domain that names are looked for in
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) dns_search_add: Vec<String>,
    /// Remove such a domain
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) dns_search_rm: Vec<String>,
    /// Add an option of the containers' resolver
    #[arg(long, value_name = "OPTION")]
    pub(crate) dns_option_add: Vec<String>,
    /// Remove such an option
    #[arg(long, value_name = "OPTION")]
    pub(crate) dns_option_rm: Vec<String>,
    /// Add a line to /etc/hosts
    #[arg(long, value_name = "NAME:ADDRESS")]
    pub(crate) host_add: Vec<String>,
    /// Remove a line from /etc/hosts
    #[arg(long, value_name = "NAME:ADDRESS")]
    pub(crate) host_rm: Vec<String>,
    #[command(flatten)]
    pub(crate) changes: Changes,
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(flatten)]
    pub(crate) waiting: Waiting,
    #[arg(value_name = "SERVICE")]
    pub(crate) service: String,
}

/// Options of one value: `create` sets them, `update` changes those that are given.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Common {
    /// Leave the tag as it is: each node pulls what it means at that time
    #[arg(long)]
    pub(crate) no_resolve_image: bool,
    /// Send your login for the image's registry along, for the nodes that pull the image
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
    /// vip: one virtual address, balanced; or dnsrr: the addresses of the tasks [default: vip]
    #[arg(long, value_name = "MODE", value_parser = parse_endpoint_mode)]
    pub(crate) endpoint_mode: Option<EndpointMode>,
    /// Number of tasks [default: 1]
    #[arg(long, value_name = "N")]
    pub(crate) replicas: Option<u64>,
    /// Most tasks on one node, 0 for any number
    #[arg(long, value_name = "N")]
    pub(crate) replicas_max_per_node: Option<u64>,
    /// CPUs that a task cannot exceed, such as 0.5
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    pub(crate) limit_cpu: Option<u64>,
    /// Memory that a task cannot exceed, such as 512m
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) limit_memory: Option<u64>,
    /// Processes that a task cannot exceed, 0 for any number
    #[arg(long, value_name = "N")]
    pub(crate) limit_pids: Option<u64>,
    /// CPUs that are set aside for a task
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    pub(crate) reserve_cpu: Option<u64>,
    /// Memory that is set aside for a task
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(crate) reserve_memory: Option<u64>,
    /// When tasks that ended are replaced [default: any]
    #[arg(long, value_enum, value_name = "CONDITION")]
    pub(crate) restart_condition: Option<RestartCondition>,
    /// Delay before a task is replaced [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) restart_delay: Option<Millis>,
    /// How often a task is replaced within the window, 0 for ever
    #[arg(long, value_name = "N")]
    pub(crate) restart_max_attempts: Option<u64>,
    /// Window in which replacements count, 0 for all time
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) restart_window: Option<Millis>,
    /// What replaces the image's entrypoint, in one text
    #[arg(long, value_name = "COMMAND", value_parser = parse_words)]
    pub(crate) entrypoint: Option<CommandWords>,
    /// Host name of the containers
    #[arg(long, value_name = "NAME")]
    pub(crate) hostname: Option<String>,
    /// Working directory
    #[arg(short, long, value_name = "DIR")]
    pub(crate) workdir: Option<String>,
    /// User, and group: NAME|UID[:GROUP|GID]
    #[arg(short, long, value_name = "USER")]
    pub(crate) user: Option<String>,
    /// Root file system of the containers is read-only
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) read_only: Option<bool>,
    /// Add a capability
    #[arg(long, value_name = "CAPABILITY")]
    pub(crate) cap_add: Vec<String>,
    /// Drop a capability
    #[arg(long, value_name = "CAPABILITY")]
    pub(crate) cap_drop: Vec<String>,
    /// Time between the stop signal and the kill [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) stop_grace_period: Option<Millis>,
    /// Signal that stops a container [default: the image's, else SIGTERM]
    #[arg(long, value_name = "SIGNAL")]
    pub(crate) stop_signal: Option<String>,
    #[command(flatten)]
    pub(crate) change: Change,
    #[command(flatten)]
    pub(crate) container: Container,
}

/// How tasks are replaced, and what the managers see to besides.
#[derive(clap::Args, Debug, Default)]
pub(crate) struct Change {
    /// Tasks that an update replaces at a time, 0 for all [default: 1]
    #[arg(long, value_name = "N")]
    pub(crate) update_parallelism: Option<u64>,
    /// Pause between replacements
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) update_delay: Option<Millis>,
    /// How long a new task is watched [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) update_monitor: Option<Millis>,
    /// What a failed update does: pause, continue or rollback [default: pause]
    #[arg(long, value_name = "ACTION", value_parser = parse_action)]
    pub(crate) update_failure_action: Option<FailureAction>,
    /// Share of tasks that may fail, from 0 to 1 [default: 0]
    #[arg(long, value_name = "RATIO")]
    pub(crate) update_max_failure_ratio: Option<f64>,
    /// stop-first, or start-first: the new task runs before the old one stops [default: stop-first]
    #[arg(long, value_name = "ORDER", value_parser = parse_order)]
    pub(crate) update_order: Option<UpdateOrder>,
    /// The same for a rollback: tasks at a time
    #[arg(long, value_name = "N")]
    pub(crate) rollback_parallelism: Option<u64>,
    /// Pause between replacements of a rollback
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) rollback_delay: Option<Millis>,
    /// How long a task is watched after a rollback [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) rollback_monitor: Option<Millis>,
    /// What a failed rollback does: pause or continue [default: pause]
    #[arg(long, value_name = "ACTION", value_parser = parse_action)]
    pub(crate) rollback_failure_action: Option<FailureAction>,
    /// Share of tasks that may fail in a rollback [default: 0]
    #[arg(long, value_name = "RATIO")]
    pub(crate) rollback_max_failure_ratio: Option<f64>,
    /// stop-first or start-first [default: stop-first]
    #[arg(long, value_name = "ORDER", value_parser = parse_order)]
    pub(crate) rollback_order: Option<UpdateOrder>,
    /// An update fails when a new task does not run after so long, 0 for never [default: 10m]
    #[arg(long, value_name = "DURATION")]
    pub(crate) update_deadline: Option<String>,
    /// Services that must be ready first: NAME[:started|healthy|completed], separated by commas
    #[arg(long, value_name = "SERVICES")]
    pub(crate) depends_on: Option<String>,
    /// When a job runs, as cron: "0 3 * * *" or @daily
    #[arg(long, value_name = "CRON")]
    pub(crate) schedule: Option<String>,
    /// Time zone of the schedule [default: UTC]
    #[arg(long, value_name = "ZONE")]
    pub(crate) timezone: Option<String>,
    /// auto: move tasks to nodes that join or return; or off [default: off]
    #[arg(long, value_name = "WHEN")]
    pub(crate) rebalance: Option<String>,
    /// For what must never run twice: a node without managers stops the task after so long, and no
    /// other is started before
    #[arg(long, value_name = "DURATION")]
    pub(crate) isolation_stop: Option<String>,
}

fn parse_action(text: &str) -> Result<FailureAction, String> {
    let found = FailureAction::from_name(text).filter(|_| !text.is_empty());
    found.ok_or_else(|| format!("`{text}`: write pause, continue or rollback"))
}

fn parse_order(text: &str) -> Result<UpdateOrder, String> {
    let found = UpdateOrder::from_name(text).filter(|_| !text.is_empty());
    found.ok_or_else(|| format!("`{text}`: write stop-first or start-first"))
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

/// Whether a command waits until a service is as wanted.
#[derive(clap::Args, Debug, Clone, Default)]
pub(crate) struct Waiting {
    /// Do not wait until the service is as wanted
    #[arg(short, long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    #[arg(hide_default_value = true)]
    pub(crate) detach: bool,
    /// Show no progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// End with exit code 124 and the reason when waiting takes longer
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) wait_timeout: Option<Millis>,
}
