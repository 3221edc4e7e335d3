//! `shoal swarm`. Settings that are not given keep their current value, or get the default.

mod address;
pub(super) mod backup;
pub(super) mod backup_schedule;
mod ca;
mod floating_ip;
mod import;
mod inspect;
mod network_key;
mod replace_tasks;
mod settings;

use std::io::Read as _;
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use docker_api::object::{self, Info};
use docker_api::percent_encode;
use types::{ClusterSpec, ErrorCode};

pub(super) use self::settings::Settings;
use super::{print, print_line};
use crate::client::Daemon;
use crate::error::CliError;
use crate::flags::external_ca::for_certificate;
use crate::output::status::{StatusLine, WithoutTerminal};

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Create a cluster with this node as its first manager
    Init(Init),
    /// Join a cluster as a worker or manager, depending on the token
    Join(Join),
    /// Leave the cluster
    Leave(Leave),
    /// Show the cluster's settings
    Inspect(inspect::Inspect),
    /// Update the cluster's settings
    Update(Update),
    /// Install a release of Shoal on all nodes, one after another
    ///
    /// Containers keep running. If it is interrupted, run it again.
    Upgrade(super::maintenance::Upgrade),
    /// Show or rotate a join token
    JoinToken(JoinToken),
    /// Rotate every node's key for encrypted networks, without dropping packets
    RotateNetworkKey(RotateNetworkKey),
    /// Show or rotate the key that unlocks managers after a restart
    UnlockKey(UnlockKey),
    /// Unlock this manager with a key from a prompt or standard input
    Unlock,
    /// Show or rotate the cluster's root CA certificate
    Ca(ca::Ca),
    /// Back up the cluster's state to an encrypted file, once or on a schedule
    Backup(backup::Backup),
    /// Restore a cluster from a backup, with this node as the only manager
    Restore(backup::Restore),
    /// Move running services from the Docker Swarm on the same hosts, or back
    ///
    /// Run it on a manager of both clusters. Without --apply, --back or --finish, it only shows
    /// the plan. If it is interrupted, run it again.
    Import(import::Import),
    /// Change the address at which other nodes reach this one, keeping its containers running
    SetAddress(address::SetAddress),
    /// Confirm that this node's disk has moved to this machine, for replicated volumes
    ///
    /// Make sure that the old machine stays off. On a copy, run `swarm leave --force` instead.
    ConfirmHost,
    /// Reconnect this node to a manager that has moved or been restored at a new address
    ///
    /// The node keeps its identity, containers and volumes.
    Rejoin {
        /// The manager's new address
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Stop waiting for silent nodes, and replace their tasks now
    ///
    /// If most nodes fall silent at once, the leader waits for them, and `shoal status` says so.
    /// Run this if you know that they are lost. Tasks with --isolation-stop still wait for their
    /// timeout. This also ends an upgrade's wait for lost nodes that ran an old release.
    ReplaceTasks,
    /// List running tasks that the managers don't know, after a restore or a forced cluster
    Unknown {
        /// Stop and remove the unknown tasks of this service
        #[arg(long, value_name = "SERVICE", conflicts_with = "format")]
        remove: Option<String>,
        #[command(flatten)]
        format: crate::args::ReportFormat,
    },
}

/// Flags for settings that an existing cluster already has.
const NEW_CLUSTER_FLAGS: [&str; 13] = [
    "autolock",
    "data_path_port",
    "encryption_ports",
    "default_addr_pool",
    "default_addr_pool_mask_length",
    "cert_expiry",
    "external_ca",
    "dispatcher_heartbeat",
    "task_history_limit",
    "snapshot_interval",
    "max_snapshots",
    "log_driver",
    "log_opt",
];

#[derive(clap::Args, Debug)]
pub(crate) struct Init {
    /// Recover from a lost quorum by making this node the only manager of its cluster
    #[arg(long, conflicts_with_all = NEW_CLUSTER_FLAGS)]
    pub(crate) force_new_cluster: bool,
    /// Continue even if the Raft log is damaged or out of date, or if other managers reject this
    /// node, and give up the changes that the log lacks
    #[arg(long, requires = "force_new_cluster")]
    pub(crate) accept_loss: bool,
    #[command(flatten)]
    pub(crate) addresses: Addresses,
    /// UDP port for overlay network traffic, from 1024 to 49151 [default: 4789]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    pub(crate) data_path_port: u32,
    /// Two UDP ports for encrypted networks, from 1024 to 49151 [default: 4793,4794]
    #[arg(long, value_name = "PORT,PORT", value_delimiter = ',')]
    pub(crate) encryption_ports: Vec<u32>,
    /// Address pools to allocate network subnets from, in CIDR notation [default: 10.0.0.0/8]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) default_addr_pool: Vec<String>,
    /// Prefix length of the subnets allocated from the pools [default: 24]
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub(crate) default_addr_pool_mask_length: u32,
    #[command(flatten)]
    pub(crate) settings: Settings,
}

/// How the other nodes reach this one.
#[derive(clap::Args, Debug)]
pub(crate) struct Addresses {
    /// Address to listen on for other nodes: an IP address or interface, with an optional port
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:2377")]
    pub(crate) listen_addr: String,
    /// IP address, DNS name or interface that other nodes connect to, with an optional port
    #[arg(long, value_name = "ADDR", default_value = "", hide_default_value = true)]
    pub(crate) advertise_addr: String,
    /// Address or interface for traffic between containers [default: the advertised address]
    #[arg(long, value_name = "ADDR", default_value = "", hide_default_value = true)]
    pub(crate) data_path_addr: String,
    /// Whether the node accepts tasks
    #[arg(long, value_enum, default_value = "active")]
    pub(crate) availability: Availability,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Join {
    /// Join token, from `shoal swarm join-token`, or - to read it from standard input
    #[arg(long, value_name = "TOKEN")]
    pub(crate) token: String,
    #[command(flatten)]
    pub(crate) addresses: Addresses,
    /// Address of a manager
    #[arg(value_name = "HOST:PORT")]
    pub(crate) remote: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Leave {
    /// Leave even if this node is a manager
    #[arg(short, long)]
    pub(crate) force: bool,
}

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(crate) struct Update {
    /// Add address pools to allocate network subnets from, in CIDR notation; existing pools are
    /// kept
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) default_addr_pool: Vec<String>,
    #[command(flatten)]
    floating_ips: floating_ip::FloatingIpFlags,
    #[command(flatten)]
    pub(crate) settings: Settings,
}

#[derive(clap::Args, Debug)]
pub(crate) struct RotateNetworkKey {
    /// Do not wait for the nodes to switch to their new keys
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Only print errors
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct JoinToken {
    /// Role that a node gets when it joins with the token
    #[arg(value_enum, value_name = "ROLE")]
    pub(crate) role: Role,
    /// Only print the token
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Generate a new token and invalidate the old one
    #[arg(long)]
    pub(crate) rotate: bool,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Worker,
    Manager,
}

impl Role {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    /// Accepts new tasks
    Active,
    /// Keeps its tasks but accepts no new ones
    Pause,
    /// Moves its tasks to other nodes and accepts no new ones
    Drain,
}

#[derive(clap::Args, Debug)]
pub(crate) struct UnlockKey {
    /// Only print the key
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Generate a new key; managers that are down still need the previous one
    #[arg(long)]
    pub(crate) rotate: bool,
}

pub(super) async fn run(daemon: &mut Daemon, command: Command) -> Result<(), CliError> {
    match command {
        Command::Init(args) => init(daemon, args).await,
        Command::Join(args) => join(daemon, args).await,
        Command::Leave(args) => leave(daemon, args.force).await,
        Command::Inspect(args) => inspect::run(daemon, &args).await,
        Command::Update(args) => update(daemon, &args).await,
        Command::Upgrade(args) => Box::pin(super::maintenance::upgrade(daemon, &args)).await,
        Command::JoinToken(args) => join_token(daemon, &args).await,
        Command::ReplaceTasks => replace_tasks::run(daemon).await,
        Command::RotateNetworkKey(args) => network_key::rotate(daemon, &args).await,
        Command::UnlockKey(args) => unlock_key(daemon, &args).await,
        Command::Unlock => unlock(daemon).await,
        Command::Ca(args) => ca::run(daemon, &args).await,
        Command::Backup(args) => backup::backup(daemon, &args).await,
        Command::Restore(args) => backup::restore(daemon, &args).await,
        Command::Import(args) => Box::pin(import::run(daemon, &args)).await,
        Command::SetAddress(args) => address::set(daemon, &args).await,
        Command::ConfirmHost => address::confirm_host(daemon).await,
        Command::Rejoin { address } => backup::rejoin(daemon, &address).await,
        Command::Unknown { remove: Some(service), .. } => {
            backup::remove_unknown(daemon, &service).await
        }
        Command::Unknown { format, .. } => backup::unknown(daemon, format.format.as_deref()).await,
    }
}

async fn init(daemon: &mut Daemon, args: Init) -> Result<(), CliError> {
    types::validate_udp_ports(args.data_path_port, &args.encryption_ports)
        .map_err(|fault| CliError::usage(&fault.field, &fault.message))?;
    let mut spec = ClusterSpec::default();
    args.settings.apply(&mut spec);
    if args.force_new_cluster {
        check_settings(spec.clone()).map_err(CliError::from_daemon)?;
    }

    let request = object::InitRequest {
        listen_addr: args.addresses.listen_addr,
        advertise_addr: args.addresses.advertise_addr,
        data_path_addr: args.addresses.data_path_addr,
        data_path_port: args.data_path_port,
        encryption_ports: args.encryption_ports,
        availability: availability(args.addresses.availability),
        // A forced cluster already has settings, which a complete spec would replace.
        spec: if args.force_new_cluster { Default::default() } else { (&spec).into() },
        default_addr_pool: args.default_addr_pool,
        subnet_size: args.default_addr_pool_mask_length,
        force_new_cluster: args.force_new_cluster,
        accept_loss: args.accept_loss,
        auto_lock_managers: false,
    };
    let created = daemon.post("/swarm/init", &request);
    // Leaving doesn't cancel a forced cluster, but deletes its state.
    let id: String =
        if args.force_new_cluster { created.await? } else { explain_interrupt(created).await? };
    let swarm: object::Swarm = daemon.get("/swarm").await?;
    print(&format!(
        "Swarm initialized: current node ({id}) is now a manager.\n\n{}\n\
         To add a manager to this swarm, run 'shoal swarm join-token manager' and follow the \
         instructions.\n",
        join_text(Role::Worker, &swarm.join_tokens.unwrap_or_default().worker, &swarm.join_address),
    ))?;
    if args.force_new_cluster {
        eprintln!(
            "Tasks that this manager doesn't know keep running. To list them once the nodes have \
             reconnected, run `shoal swarm unknown`."
        );
    }
    if args.force_new_cluster && !args.settings.is_empty() {
        let changed = change(daemon, &[], "", |spec| args.settings.apply(spec)).await;
        changed.map_err(|error| {
            error.hint("the new cluster runs with its earlier settings: use `shoal swarm update`")
        })?;
    }
    if spec.autolock { print_unlock_key(daemon).await } else { Ok(()) }
}

/// The daemon only sees a forced cluster's settings afterwards, and forcing can't be undone.
fn check_settings(mut spec: ClusterSpec) -> Result<(), types::Fault> {
    types::labels::respell(types::labels::LabelObject::Cluster, &mut spec.labels, None);
    types::validate_cluster_spec(&spec)
}

/// The daemon finishes an `init` or `join` even if the user presses Ctrl-C.
async fn explain_interrupt<T>(
    request: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::select! {
        biased;
        response = request => response,
        Ok(()) = tokio::signal::ctrl_c() => {
            let hint = "check it with `shoal info`, or cancel it with `shoal swarm leave --force`";
            Err(CliError::failed("the attempt continues in the background").hint(hint))
        }
    }
}

async fn print_unlock_key(daemon: &mut Daemon) -> Result<(), CliError> {
    let object::UnlockKey { unlock_key } = daemon.get("/swarm/unlockkey").await?;
    print(&format!(
        "To unlock a swarm manager after it restarts, run the `shoal swarm unlock`\n\
         command and provide the following key:\n\n    {unlock_key}\n\n\
         Remember to store this key in a password manager, since without it you\n\
         will not be able to restart the manager.\n"
    ))
}

async fn unlock_key(daemon: &mut Daemon, args: &UnlockKey) -> Result<(), CliError> {
    if args.rotate {
        let swarm: object::Swarm = daemon.get("/swarm").await?;
        if !swarm.spec.encryption_config.auto_lock_managers {
            return Err(CliError::failed("cannot rotate because autolock is not turned on"));
        }
        change(daemon, &[], "&rotateManagerUnlockKey=true", |_| {}).await?;
        if !args.quiet {
            print("Successfully rotated manager unlock key.\n\n")?;
        }
    }
    let object::UnlockKey { unlock_key } = daemon.get("/swarm/unlockkey").await?;
    match (unlock_key.is_empty(), args.quiet) {
        (true, _) => Err(CliError::failed("no unlock key is set")
            .hint("to lock the managers with one, run `shoal swarm update --autolock`")),
        (false, true) => print_line(unlock_key),
        (false, false) => print_unlock_key(daemon).await,
    }
}

async fn unlock(daemon: &mut Daemon) -> Result<(), CliError> {
    let info: Info = daemon.get("/info").await?;
    match info.swarm.local_node_state.as_str() {
        "locked" => {}
        "inactive" => return Err(CliError::failed("this node is not part of a swarm")),
        _ => return Err(CliError::failed("swarm is not locked")),
    }
    let unlock_key = super::login::read_secret("Enter unlock key: ")?;
    daemon.post("/swarm/unlock", &object::UnlockKey { unlock_key }).await
}

/// Other users of the host can see a command's arguments, but not its input.
fn read_token() -> Result<String, CliError> {
    let wrong = |reason: String| CliError::usage("--token", reason);
    let mut bytes = Vec::new();
    let read = std::io::stdin().take(1_024).read_to_end(&mut bytes);
    read.map_err(|error| wrong(format!("cannot read it: {error}")))?;

    let text = base::decode_text(&bytes).map_err(|it| wrong(format!("standard input {it}")))?;
    Ok(text.trim().to_owned())
}

fn join_text(role: Role, token: &str, address: &str) -> String {
    format!(
        "To add a {} to this swarm, run the following command:\n\n    \
         shoal swarm join --token {token} {address}\n",
        role.name(),
    )
}

async fn join(daemon: &mut Daemon, args: Join) -> Result<(), CliError> {
    let request = object::JoinRequest {
        join_token: if args.token == "-" { read_token()? } else { args.token },
        remote_addrs: vec![args.remote],
        listen_addr: args.addresses.listen_addr,
        advertise_addr: args.addresses.advertise_addr,
        data_path_addr: args.addresses.data_path_addr,
        availability: availability(args.addresses.availability),
    };
    let () = explain_interrupt(daemon.post("/swarm/join", &request)).await?;
    let info: Info = daemon.get("/info").await?;
    let role = if info.swarm.control_available { "manager" } else { "worker" };
    print_line(format!("This node joined a swarm as a {role}."))
}

/// Tasks get their grace period to stop. Meanwhile a terminal shows how many are left.
async fn leave(daemon: &mut Daemon, force: bool) -> Result<(), CliError> {
    let mut beside = daemon.parallel().await;
    let path = format!("/swarm/leave?force={force}");
    let mut left = std::pin::pin!(daemon.post::<()>(&path, &()));
    let mut status = StatusLine::new(WithoutTerminal::Nothing);
    let response = loop {
        tokio::select! {
            biased;
            response = &mut left => break response,
            () = tokio::time::sleep(POLL_PERIOD) => {}
        }
        let Some(beside) = &mut beside else { continue };
        let info = tokio::select! {
            biased;
            response = &mut left => break response,
            info = beside.get::<Info>("/info") => info,
        };
        if let Ok(info) = info {
            let running = info.containers_running;
            status.show(&format!("Leaving: containers still running: {running}"));
        }
    };
    status.end();
    response?;
    print_line("Node left the swarm.")
}

async fn update(daemon: &mut Daemon, args: &Update) -> Result<(), CliError> {
    if args.settings.is_empty() && args.default_addr_pool.is_empty() && args.floating_ips.is_empty()
    {
        return Err(CliError::usage("swarm update", "specify a setting to change"));
    }

    args.floating_ips.check(daemon).await?;
    // Docker's CLI also ties the servers to the current CA.
    let current_ca = daemon.get::<object::Swarm>("/swarm").await?.tls_info.trust_root;
    let edit = |spec: &mut ClusterSpec| {
        args.settings.apply(spec);
        if !args.settings.external_ca.is_empty() {
            spec.external_cas = for_certificate(&spec.external_cas, &current_ca);
        }
        args.floating_ips.apply(spec);
    };
    change(daemon, &args.default_addr_pool, "", edit).await?;

    print_line("Swarm updated.")?;
    if args.settings.autolock == Some(true) {
        print_unlock_key(daemon).await?;
    }
    super::web_migration::follow_up(daemon, &args.settings).await?;
    args.floating_ips.wait(daemon).await
}

/// Changes the cluster's spec, retrying on a concurrent update. `more` is appended to the query.
pub(super) async fn change(
    daemon: &mut Daemon,
    pools: &[String],
    more: &str,
    edit: impl Fn(&mut ClusterSpec),
) -> Result<(), CliError> {
    let edit = |spec: &mut object::SwarmSpec| {
        let mut edited = spec.clone().to_spec(&ClusterSpec::default());
        edit(&mut edited);
        *spec = (&edited).into();
    };
    change_request(daemon, pools, more, edit).await
}

/// Like [`change`], for the fields of the request that aren't stored as settings.
async fn change_request(
    daemon: &mut Daemon,
    pools: &[String],
    more: &str,
    edit: impl Fn(&mut object::SwarmSpec),
) -> Result<(), CliError> {
    let pools: String =
        pools.iter().map(|pool| format!("&addAddrPool={}", percent_encode(pool))).collect();
    let mut attempt = 1;
    loop {
        let swarm: object::Swarm = daemon.get("/swarm").await?;
        let mut spec = swarm.spec;
        edit(&mut spec);
        let path = format!("/swarm/update?version={}{pools}{more}", swarm.version.index);
        match daemon.post::<()>(&path, &spec).await {
            Err(error) if error.code == Some(ErrorCode::OutOfDate) && attempt < ATTEMPTS_MAX => {
                attempt += 1;
            }
            result => return result,
        }
    }
}

async fn join_token(daemon: &mut Daemon, args: &JoinToken) -> Result<(), CliError> {
    if args.rotate {
        let more = match args.role {
            Role::Worker => "&rotateWorkerToken=true",
            Role::Manager => "&rotateManagerToken=true",
        };
        change(daemon, &[], more, |_| {}).await?;
    }
    let swarm: object::Swarm = daemon.get("/swarm").await?;
    let tokens = swarm.join_tokens.unwrap_or_default();
    let token = match args.role {
        Role::Worker => &tokens.worker,
        Role::Manager => &tokens.manager,
    };
    if args.quiet {
        return print_line(token);
    }
    if args.rotate {
        print(&format!("Successfully rotated {} join token.\n\n", args.role.name()))?;
    }
    print_line(join_text(args.role, token, &swarm.join_address))
}

pub(super) fn availability(argument: Availability) -> types::Availability {
    match argument {
        Availability::Active => types::Availability::Active,
        Availability::Pause => types::Availability::Pause,
        Availability::Drain => types::Availability::Drain,
    }
}

/// How often to poll a node that is leaving.
const POLL_PERIOD: Duration = Duration::from_secs(1);
/// How often an update is retried after a concurrent change.
pub(super) const ATTEMPTS_MAX: u32 = 5;
