//! This node's membership in a cluster: init, join, leave, restore and certificate renewal.
//!
//! [`Membership`] starts and stops the agent, the manager and the background tasks that run only in
//! a cluster. It makes one change at a time. The files on disk decide what runs, so a daemon that
//! restarts after a crash continues where the last one stopped.

mod address;
mod advertised_name;
mod checks;
mod cluster_backup;
mod cluster_link;
mod copies;
mod data_holders;
mod data_path;
mod disk_probe;
mod disk_space;
mod enter;
mod excluded_manager;
mod force_new_cluster;
mod former_manager;
mod host_checks;
mod incoming_calls;
mod init;
mod join;
mod kept_logs;
mod leader_calls;
mod leave;
mod machine;
mod manager_files;
mod readdress;
mod rebuilt_files;
mod remote_unlock;
mod renewal;
mod repair;
mod requests;
mod restore;
mod resume;
mod role_change;
#[cfg(test)]
mod rpc_access;
mod shutdown;
mod snapshots;
mod status;
mod stopped_manager;
mod stored_map;
mod survey;
mod swarm_dir;
mod tcp_relays;
mod udp_ports;
mod unlock;
mod volume_users;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent::{AgentHandle, GrpcDialer, TaskDb};
use anyhow::{Context, Result};
use clock::SystemClock;
use image_sharing::ImageSharing;
use interfaces::SharedIds;
use node_network::{NetworkAttacher, NodeNetwork};
use node_volumes::VolumeService;
use peers::Peers;
use pki::NodeTls;
use pki::files::StoredIdentity;
use recovery::Advice;
use runtime::ContainerRuntime;
use supervision::{Restarts, TaskGroup};
use tokio::sync::{Mutex, watch};
use types::{ConditionCode, ErrorCode, Fault, NodeCondition, NodeDescription, NodeId};
use wiring::{ManagerOptions, RunningManager};

pub use crate::udp_ports::{PortOwner, bound_port_owner};
pub use cluster_backup::{BackupContents, BackupStream, RestoreSource};
pub use incoming_calls::{CallHandler, Connection};
pub use requests::{FirstManager, InitOptions, JoinOptions, JoinedNode};
pub use restore::{RestoreMode, RestoreOutcome};
pub use status::{MembershipStatus, StatusWatch};
pub use swarm_dir::{SwarmDir, Verification};
pub use volume_users::VolumeUsers;

use incoming_calls::Handlers;
use readdress::ManagerBinding;
use renewal::run_renewal;
use stopped_manager::StopReason;
use swarm_dir::MemberSettings;

/// How long init and join wait for the managers to agree.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The remedy for a worker that has lost its identity.
pub const JOIN_AGAIN: &str = "run `shoal swarm leave --force`, and join it again with the command \
                              from `shoal swarm join-token worker`";

/// The daemon's settings that a membership needs.
#[derive(Clone, Debug)]
pub struct MembershipOptions {
    pub data_dir: PathBuf,
    pub hostname: String,
    pub raft_timing: store::RaftTiming,
    /// The node reports a disk that is fuller than this. 100 turns that off.
    pub disk_warning_percent: u8,
}

/// The parts of the node that take on more work while it is in a cluster.
pub struct MemberParts {
    pub runtime: ContainerRuntime,
    pub networks: Arc<NetworkAttacher>,
    pub image_sharing: Arc<ImageSharing>,
    pub volumes: Arc<VolumeService>,
    pub csi: Arc<dyn interfaces::csi::CsiMounter>,
    pub peers: Arc<Peers>,
    pub ids: SharedIds,
    /// The problems that this node reports to the managers.
    pub conditions: watch::Sender<Vec<NodeCondition>>,
}

/// Moves this node between being outside a cluster, a worker and a manager.
pub struct Membership {
    options: MembershipOptions,
    parts: MemberParts,
    status: Arc<StatusWatch>,
    dir: SwarmDir,
    clock: SystemClock,
    description: watch::Sender<NodeDescription>,
    active: Mutex<Active>,
    handlers: Handlers,
    /// Held during a scheduled cluster backup, which reads and rewrites the catalog of images.
    backing_up: Mutex<()>,
    /// Held while this manager's snapshots change.
    snapshots: Mutex<Option<snapshots::Progress>>,
    /// The key from `swarm unlock`, until the snapshots are reviewed. If it was rotated while this
    /// manager was down, they still have it.
    entered_unlock_key: parking_lot::Mutex<Option<pki::UnlockKey>>,
    /// The key and certificates in use. It is held while their files are written.
    identity: parking_lot::Mutex<Option<StoredIdentity>>,
}

/// The running membership, if any, and the error or lock that prevents it from running.
#[derive(Default)]
struct Active {
    member: Option<Member>,
    /// The reason why the membership isn't running properly.
    error: Option<String>,
    /// The node is a manager that is waiting for the cluster's unlock key.
    locked: bool,
    /// Holds the manager's port while it is locked.
    locked_port: TaskGroup,
}

impl Active {
    /// Waits until the managers know this node and, if it is a manager, until it can vote.
    async fn wait_until_ready(&self) -> Result<(), Fault> {
        let Some(member) = &self.member else { return Ok(()) };
        if let Some(part) = &member.manager
            && !part.wait_until_ready(JOIN_TIMEOUT).await
        {
            return Err(join_timed_out());
        }
        // No node becomes ready until the others have been upgraded, which `status` reports.
        if member.manager.as_ref().is_some_and(|part| part.cluster.snapshot().awaits_upgrade()) {
            return Ok(());
        }

        let mut orders = member.agent.directives.clone();
        let ready = orders.wait_for(|orders| orders.connected && orders.ready);
        match tokio::time::timeout(JOIN_TIMEOUT, ready).await {
            Ok(_) => Ok(()),
            Err(_) => Err(join_timed_out()),
        }
    }
}

struct Member {
    settings: MemberSettings,
    /// As it was when the membership started.
    binding: ManagerBinding,
    tls: Arc<NodeTls>,
    manager: Option<RunningManager>,
    /// Set instead of `manager` while its Raft store can't be opened.
    stopped: Option<StopReason>,
    /// The result of the last decision about this manager's recovery.
    advice: Option<Advice>,
    raft_dir: PathBuf,
    agent: AgentHandle,
    background: TaskGroup,
    /// Holds the port of a former manager.
    signpost: TaskGroup,
    agent_task: TaskGroup,
    stop_agent: watch::Sender<bool>,
}

impl Membership {
    #[must_use]
    pub fn new(
        options: MembershipOptions,
        parts: MemberParts,
        status: Arc<StatusWatch>,
        description: NodeDescription,
    ) -> Self {
        Self {
            dir: SwarmDir::new(&options.data_dir),
            options,
            parts,
            status,
            clock: SystemClock::new(),
            description: watch::Sender::new(description),
            active: Mutex::default(),
            handlers: Handlers::default(),
            backing_up: Mutex::default(),
            snapshots: Mutex::default(),
            entered_unlock_key: parking_lot::Mutex::default(),
            identity: parking_lot::Mutex::default(),
        }
    }

    fn network(&self) -> &NodeNetwork {
        self.parts.networks.network()
    }

    async fn start_member(self: &Arc<Self>, mut settings: MemberSettings) -> Result<Member> {
        let tls = self.dir.tls()?;
        let mut manager = None;
        let mut stopped = None;
        if tls.identity().role == pki::CertificateRole::Manager {
            if !self.dir.has_log() {
                settings.remotes = settings.other_managers(self.stored_managers()?);
            }
            match self.start_manager(&settings, &tls).await {
                Ok(started) => manager = Some(started),
                // It has been demoted meanwhile, and its agent will get a worker's certificate.
                Err(error) if is_denied(&error) => tracing::warn!("{error:#}"),
                // The agent still runs, so that the node keeps its tasks and reports the damage.
                Err(error) => {
                    let damage = wiring::damage_of(&error).ok_or(error)?;
                    tracing::error!(damage.reason, "this manager's Raft store can't be used");
                    stopped = Some(StopReason::Damage(damage));
                }
            }
        }

        self.start_data_path(&settings).await;
        Ok(Member { stopped, ..self.start_agent(settings, tls, manager).await? })
    }

    /// The managers that the agent last knew. It must not be running.
    fn stored_managers(&self) -> Result<Vec<String>> {
        Ok(TaskDb::open(&self.dir.tasks())?.managers()?)
    }

    /// Starts this node's manager, with its existing Raft ID or a new one from the leader.
    async fn start_manager(
        self: &Arc<Self>,
        settings: &MemberSettings,
        tls: &Arc<NodeTls>,
    ) -> Result<RunningManager> {
        let raft_id = match store::stored_raft_id(&self.dir.raft())? {
            Some(raft_id) => raft_id,
            None if settings.other_managers(Vec::new()).is_empty() => {
                anyhow::bail!("this manager knows of no other managers")
            }
            None => {
                let address = settings.advertise.to_string();
                leader_calls::join_managers(tls, &settings.remotes, &address, Default::default())
                    .await
                    .context("the managers did not accept this node")?
            }
        };
        self.open_manager(settings, tls, raft_id).await
    }

    async fn open_manager(
        self: &Arc<Self>,
        settings: &MemberSettings,
        tls: &Arc<NodeTls>,
        raft_id: u64,
    ) -> Result<RunningManager> {
        let mut parts = self.manager_parts(settings, tls, raft_id);
        let binding = ManagerBinding::of(settings);
        binding.detour.inspect(|local| tls.reach_self_at(settings.advertise, *local));

        // A wrong listen address must fail a new manager, but one that has lost it keeps working.
        if self.dir.has_log() {
            parts.listen = binding.listen;
        }
        RunningManager::start(parts).await
    }

    fn manager_parts(
        self: &Arc<Self>,
        settings: &MemberSettings,
        tls: &Arc<NodeTls>,
        raft_id: u64,
    ) -> ManagerOptions {
        ManagerOptions {
            data_dir: self.options.data_dir.clone(),
            raft_dir: self.dir.raft(),
            audit_dir: self.dir.audit(),
            keys: self.dir.keys(),
            raft_timing: self.options.raft_timing,
            node: NodeId(tls.identity().node),
            raft_id,
            listen: settings.listen,
            advertise: settings.advertise,
            tls: Arc::clone(tls),
            ids: self.parts.ids.fork(),
            conditions: self.parts.conditions.clone(),
            forwarded_handler: self.handlers.forwarded(),
            peer_handler: self.peer_handler(),
            plugins: self.parts.runtime.options().plugins.clone(),
        }
    }

    async fn start_agent(
        self: &Arc<Self>,
        settings: MemberSettings,
        tls: Arc<NodeTls>,
        manager: Option<RunningManager>,
    ) -> Result<Member> {
        self.report_trusted_cas(&tls);
        self.check_machine();
        *self.identity.lock() = self.dir.identity().load().ok().flatten();
        let (stop_agent, stopped) = watch::channel(false);
        let options = self.agent_options(&settings, &tls, manager.is_some());
        let (agent, handle) = match options.and_then(|it| wiring::agent(it, stopped)) {
            Ok(built) => built,
            Err(error) => {
                // The next attempt opens the same Raft files.
                if let Some(manager) = manager {
                    manager.stop().await;
                }
                return Err(error);
            }
        };
        handle.halt.send_replace(self.has_condition(ConditionCode::ShuttingDown));
        let managers = handle.directives.borrow().managers.clone();
        self.block_manager_ports(&settings, &managers).await;

        let mut agent_task = TaskGroup::default();
        agent_task.spawn("agent", agent);
        let background = self.start_background(&settings, &tls, &handle);
        let binding = ManagerBinding::of(&settings);
        let mut member = Member {
            signpost: TaskGroup::default(),
            settings,
            binding,
            tls,
            manager,
            stopped: None,
            advice: None,
            raft_dir: self.dir.raft(),
            agent: handle,
            agent_task,
            stop_agent,
            background,
        };
        self.start_signpost(&mut member);
        Ok(member)
    }

    fn agent_options(
        self: &Arc<Self>,
        settings: &MemberSettings,
        tls: &Arc<NodeTls>,
        is_manager: bool,
    ) -> Result<wiring::AgentOptions> {
        let own_port = is_manager.then(|| settings.advertise.to_string());
        Ok(wiring::AgentOptions {
            node: NodeId(tls.identity().node),
            hostname: self.options.hostname.clone(),
            runtime: self.parts.runtime.clone(),
            network: self.network().clone(),
            clock: self.clock,
            dialer: GrpcDialer::new(Arc::clone(tls)),
            db: Arc::new(TaskDb::open(&self.dir.tasks())?),
            map_file: Some(self.map_file()),
            ids: self.parts.ids.fork(),
            managers: settings.remotes.clone(),
            stable_managers: own_port.into_iter().chain(settings.named_remotes()).collect(),
            own_address: Some(settings.advertise.to_string()),
            declines_web: self.network().web().is_disabled(),
            description: self.description.subscribe(),
            conditions: self.parts.conditions.subscribe(),
            paths: self.network().path_links(),
            calls: self.handlers.spawn_call_handler(tls, self.peer_handler())?,
            images: Some(self.parts.image_sharing.agent_links()),
            csi: Some(Arc::clone(&self.parts.csi)),
        })
    }

    fn start_background(
        self: &Arc<Self>,
        settings: &MemberSettings,
        tls: &Arc<NodeTls>,
        agent: &AgentHandle,
    ) -> TaskGroup {
        let mut tasks = TaskGroup::default();
        tasks.spawn("certificate-renewal", run_renewal(Arc::clone(self), agent.directives.clone()));
        tasks.spawn("role", role_change::run(Arc::clone(self), agent.directives.clone()));
        tasks.spawn("store-repair", repair::run(Arc::clone(self)));
        let node = NodeId(tls.identity().node);
        let machine = match self.has_condition(ConditionCode::OtherMachine) {
            true => node_volumes::Machine::Unconfirmed,
            false => node_volumes::Machine::Known,
        };
        tasks.spawn("volumes", self.parts.volumes.run(node, machine, agent.volumes.clone()));

        let networks = Arc::clone(&self.parts.networks);
        tasks.spawn(
            "external-endpoints",
            async move { networks.reconcile_external_endpoints().await },
        );

        // Many nodes share the images and the backup schedule, and must not all exit over them.
        let images = Arc::clone(&self.parts.image_sharing);
        tasks.spawn("image-sharing", async move {
            Restarts::new("image-replicas", "this node").run(|| images.run()).await;
        });
        let this = Arc::clone(self);
        tasks.spawn("cluster-backups", async move {
            Restarts::new("backup-schedule", "the cluster")
                .run(|| this.run_cluster_backups())
                .await;
        });

        let network = self.network().clone();
        let tls = Arc::clone(tls);
        let entries = settings.named_remotes().collect();
        tasks.spawn("tcp-relays", async move { tcp_relays::run(&network, &tls, entries).await });
        tasks
    }

    /// Stops everything that the membership started. Containers keep running.
    pub async fn stop(&self) {
        let mut active = self.change().await;
        // A failed start must not be retried either.
        active.error = None;
        if let Some(member) = active.member.take() {
            self.heal_manager_files(&member);
            stop_member(member).await;
        }
    }
}

async fn stop_member(mut member: Member) {
    member.background.abort();
    member.signpost.shutdown().await;
    member.agent_task.stop(|| _ = member.stop_agent.send_replace(true)).await;
    if let Some(manager) = member.manager {
        manager.stop().await;
    }
}

/// Docker's message.
fn join_timed_out() -> Fault {
    let message = "Timeout was reached before node joined. The attempt to join the swarm will \
                   continue in the background. Use the \"shoal info\" command to see the current \
                   swarm status of your node.";
    Fault::new(ErrorCode::TimedOut, message)
}

fn is_denied(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Fault>().is_some_and(|fault| fault.code == ErrorCode::PermissionDenied)
}

fn internal(error: &anyhow::Error) -> Fault {
    match error.chain().find_map(|cause| cause.downcast_ref::<Fault>()) {
        Some(fault) => fault.clone(),
        None => Fault::new(ErrorCode::Internal, format!("{error:#}")),
    }
}
