//! Starts a manager's Raft store, port and control loops in order, and stops them together.

mod conditions;
mod stalls;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use base::IdGenerator;
use clock::SystemClock;
use futures::Stream;
use futures::future::BoxFuture;
use interfaces::AnyClock;
use manager::api::AuditTrail;
use manager::{
    CertificateApi, ClusterApi, Dispatcher, ForwardedHandler, LogBroker, ManagerServices,
    ManagerTiming, SetAsideObjects,
};
use pki::{DataKey, ManagerKeys, NodeTls, ProtocolDivert, TlsConn};
use store::{Machine, OnApply, ReplicatedStore, StoreOptions, StoreTuning};
use supervision::TaskGroup;
use tokio::sync::{mpsc, watch};
use tonic::service::Routes;
use types::{NodeCondition, NodeId};

/// How long the loops may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Twice a stream's window, so that a session's unread reports can't block its heartbeats.
const CONNECTION_WINDOW: u32 = 2 * 1024 * 1024;
/// The limit on queued connections for each protocol.
const DIVERTED_MAX: usize = 64;
/// The polling interval for a manager that has just started.
const ANSWER_POLL: Duration = Duration::from_millis(20);

/// A running manager.
pub struct RunningManager {
    pub cluster: ClusterApi,
    store: ReplicatedStore,
    keys: ManagerKeys,
    data_key: DataKey,
    tasks: TaskGroup,
    stop: watch::Sender<bool>,
}

/// The settings, keys and identity for starting a manager.
pub struct ManagerOptions {
    /// The daemon's directory, whose disk must not be full.
    pub data_dir: PathBuf,
    /// The directory of the Raft log.
    pub raft_dir: PathBuf,
    pub audit_dir: PathBuf,
    pub keys: ManagerKeys,
    pub raft_timing: store::RaftTiming,
    pub node: NodeId,
    pub raft_id: u64,
    pub listen: SocketAddr,
    pub advertise: SocketAddr,
    pub tls: Arc<NodeTls>,
    pub ids: IdGenerator,
    /// This manager's conditions, which are updated while it runs.
    pub conditions: watch::Sender<Vec<NodeCondition>>,
    /// Serves the requests that other managers forward.
    pub forwarded_handler: ForwardedHandler,
    /// Serves the streams that other nodes open to this one.
    pub peer_handler: peers::protocol::PeerHandler,
    /// This node's plugins, among which the leader finds the secret drivers.
    pub plugins: plugin_client::PluginRegistry,
}

impl RunningManager {
    /// Opens the store and serves the managers' port.
    ///
    /// # Errors
    /// Fails if the port is in use or the store cannot be opened.
    pub fn start(parts: ManagerOptions) -> BoxFuture<'static, Result<Self>> {
        Box::pin(Self::start_with(parts))
    }

    async fn start_with(parts: ManagerOptions) -> Result<Self> {
        let listener = pki::listen(parts.listen)
            .await
            .with_context(|| format!("--listen-addr {}: cannot listen", parts.listen))?;
        let key = data_key(&parts)?;
        let mut ids = parts.ids.clone();
        let mut source = || IdGenerator::new(ids.generate().as_u128());
        let audit = AuditTrail::new(parts.audit_dir.clone(), source());
        let replicated = open_store(&parts, key.clone(), audit.clone()).await?;
        let replicated = replicated.with_guard(Arc::new(SetAsideObjects::default()));
        let store = replicated.erased();
        let clock = AnyClock::new(SystemClock::new());
        let (stop, stopped) = watch::channel(false);
        let timing = ManagerTiming::default();
        let (dispatcher, handle) =
            Dispatcher::with_plugins(store.clone(), clock.clone(), timing, parts.plugins.clone());
        let broker = LogBroker::default();
        let cluster = ClusterApi::new(
            (store.clone(), clock.clone()),
            source(),
            Arc::clone(&parts.tls),
            handle.clone(),
            broker.clone(),
            parts.conditions.subscribe(),
            audit,
        )?;
        let certificates = CertificateApi::new(
            store.clone(),
            clock.clone(),
            source(),
            Arc::clone(&parts.tls),
            Arc::clone(cluster.signer()),
        );
        let managers = ManagerServices {
            store: store.clone(),
            clock: clock.clone(),
            certificates,
            dispatcher: handle,
            broker,
            forwarded_handler: parts.forwarded_handler,
            relay: manager::relay::PeerRelay::new(cluster.clone(), parts.node, parts.peer_handler),
        };
        let mut tasks = TaskGroup::default();
        let handle = &managers.dispatcher;
        let end = stopped.clone();
        let deciders =
            manager::reconcile::run(store.clone(), clock.clone(), source(), timing, handle, end);
        tasks.spawn("deciders", deciders);
        let members = manager::membership::run(
            store.clone(),
            clock.clone(),
            timing,
            managers.dispatcher.clone(),
            stopped.clone(),
        );
        tasks.spawn("raft-members", members);
        tasks.spawn("dispatcher", dispatcher.run(stopped.clone()));
        let reported = parts.conditions.clone();
        follow_settings(&mut tasks, &replicated, &parts.keys, &key, &reported, timing, &stopped);
        let audit = cluster.audit_failure();
        let conditions =
            conditions::run(replicated.clone(), audit, parts.data_dir, reported, stopped.clone());
        tasks.spawn("manager-conditions", conditions);
        let stalls = stalls::run(replicated.clone(), cluster.clone());
        tasks.spawn("store-stalls", run_until_stopped(stopped.clone(), stalls));
        run_api_loops(&mut tasks, &cluster, store, &stopped);
        open_port(&mut tasks, listener, &parts.tls, managers, replicated.raft().divert(), stopped)?;
        Ok(Self { cluster, store: replicated, keys: parts.keys, data_key: key, stop, tasks })
    }

    #[must_use]
    pub fn store(&self) -> &ReplicatedStore {
        &self.store
    }

    /// Writes the Raft log's key again from memory if its file is missing, damaged or changed.
    pub fn heal_data_key(&self) {
        match self.keys.restore_data(&self.data_key) {
            Ok(false) => {}
            Ok(true) => self.store.raft().announce(format!(
                "{} was missing or damaged, and has been written again from memory",
                self.keys.data.display()
            )),
            Err(error) => tracing::warn!(error = %base::chain(&error), "cannot check the data key"),
        }
    }

    /// Stops the manager. Its state stays on disk.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop_all())
    }

    async fn stop_all(mut self) {
        // Handing over is quicker than the election that would follow, and no write is refused.
        if self.cluster.is_elected() {
            let _ =
                tokio::time::timeout(HANDOVER_TIMEOUT, self.store.raft().transfer_leader()).await;
        }
        let all = self.tasks.stop(|| _ = self.stop.send_replace(true));
        if tokio::time::timeout(STOP_TIMEOUT, all).await.is_err() {
            self.tasks.abort();
        }

        // The state in memory may be the last good copy, even if there are other managers.
        self.heal_data_key();
        self.store.raft().heal().await;
        self.store.raft().shutdown().await;
        // The log has any change that this misses.
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.cluster.flush_audit_trail()).await;
        // On a slow disk, those two steps can take many seconds.
        self.heal_data_key();
    }

    /// Waits until this manager can serve a request and can vote. Without the vote, losing another
    /// manager could lose the quorum. `wait` starts again whenever missed entries arrive.
    pub fn wait_until_ready(&self, wait: Duration) -> BoxFuture<'_, bool> {
        let answers = async {
            while !self.cluster.leader().is_confirmed().await {
                tokio::time::sleep(ANSWER_POLL).await;
            }
            while !self.store().raft().is_voter() {
                tokio::time::sleep(ANSWER_POLL).await;
            }
        };
        Box::pin(
            async move { self.store().raft().wait_while_catching_up(wait, answers).await.is_ok() },
        )
    }
}

/// Starts a task for each protocol of the managers' port.
fn open_port(
    tasks: &mut TaskGroup,
    listener: tokio::net::TcpListener,
    tls: &Arc<NodeTls>,
    managers: ManagerServices,
    raft: ProtocolDivert,
    stopped: watch::Receiver<bool>,
) -> Result<()> {
    let (taker, passed_on) = diverted(tls, manager::ENGINE_PROTOCOL)?;
    tasks.spawn(
        "forwarded-requests",
        run_until_stopped(stopped.clone(), manager::serve_managers(passed_on, managers.clone())),
    );
    let (called, answers) = diverted(tls, manager::CALL_PROTOCOL)?;
    let answers = manager::accept_callbacks(answers, managers.dispatcher.calls().clone());
    tasks.spawn("node-callbacks", run_until_stopped(stopped.clone(), answers));
    let (met, streams) = diverted(tls, peers::protocol::PROTOCOL)?;
    tasks.spawn(
        "peer-relay",
        run_until_stopped(stopped.clone(), managers.relay.clone().serve(streams)),
    );
    let api = managers.relay.cluster();
    // A node that is joining has no certificate yet.
    let (detoured, detours) = mpsc::channel(DIVERTED_MAX);
    let detoured = ProtocolDivert::new(pki::detour::PROTOCOL, detoured);
    let detours = pki::divert::diverted_stream_for_anyone(detours, tls, pki::detour::PROTOCOL)?;
    let detours = manager::passage::serve_detours(api.clone(), Arc::clone(tls), detours);
    tasks.spawn("site-detours", run_until_stopped(stopped.clone(), detours));
    let (bridged, bridges) = diverted(tls, peers::datagrams::PROTOCOL)?;
    let bridges =
        manager::passage::serve_datagrams(api.clone(), bridges, listener.local_addr()?.port());
    tasks.spawn("site-datagrams", run_until_stopped(stopped.clone(), bridges));
    let incoming = pki::accept_stream(listener, tls)?.divert(detoured).divert(bridged);
    let incoming = incoming.divert(raft).divert(taker).divert(called).divert(met);
    tasks.spawn("manager-port", serve(manager::router(managers), incoming, stopped));
    Ok(())
}

/// Serves the manager port until the manager stops.
async fn serve(services: Routes, incoming: pki::TlsIncoming, mut stopped: watch::Receiver<bool>) {
    let serving =
        pki::grpc::server().initial_connection_window_size(CONNECTION_WINDOW).add_routes(services);
    let incoming = pki::grpc::incoming(incoming);
    let ended = async move { drop(stopped.wait_for(|stop| *stop).await) };
    if let Err(error) = serving.serve_with_incoming_shutdown(incoming, ended).await {
        tracing::error!(error = %base::chain(&error), "the manager's listener stopped");
    }
}

/// Returns a stream of one protocol's connections, and the sender that feeds it.
fn diverted(
    tls: &Arc<NodeTls>,
    protocol: &'static [u8],
) -> Result<(ProtocolDivert, impl Stream<Item = std::io::Result<TlsConn>> + Send + use<>)> {
    let (taker, diverted) = mpsc::channel(DIVERTED_MAX);
    let connections = pki::diverted_stream(diverted, tls, protocol)?;
    Ok((ProtocolDivert::new(protocol, taker), connections))
}

/// Runs the work until the manager stops.
async fn run_until_stopped(mut stopped: watch::Receiver<bool>, work: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        _ = stopped.wait_for(|stop| *stop) => {}
        () = work => {}
    }
}

fn run_api_loops(
    tasks: &mut TaskGroup,
    cluster: &ClusterApi,
    store: interfaces::AnyStore,
    stopped: &watch::Receiver<bool>,
) {
    tasks.spawn("cluster-events", cluster.events().clone().run(store, stopped.clone()));
    tasks.spawn("alerts", run_until_stopped(stopped.clone(), cluster.clone().run_alerts()));
    let audit_trail = cluster.clone().run_audit_trail();
    tasks.spawn("audit-trail", run_until_stopped(stopped.clone(), audit_trail));
}

pub(crate) fn store_options<M: Machine>(
    parts: &ManagerOptions,
    key: DataKey,
    machine: M,
    on_apply: OnApply<M::Reply>,
) -> StoreOptions<M> {
    StoreOptions {
        dir: parts.raft_dir.clone(),
        key,
        raft_id: parts.raft_id,
        node: parts.node.0,
        address: parts.advertise.to_string(),
        tls: Arc::clone(&parts.tls),
        machine,
        on_apply,
        tuning: StoreTuning { timing: parts.raft_timing, ..StoreTuning::default() },
    }
}

/// Starts the tasks that watch the cluster's state for this manager's eligibility to lead and for
/// its Raft settings.
fn follow_settings(
    tasks: &mut TaskGroup,
    store: &ReplicatedStore,
    keys: &ManagerKeys,
    data_key: &DataKey,
    reported: &watch::Sender<Vec<NodeCondition>>,
    timing: ManagerTiming,
    stopped: &watch::Receiver<bool>,
) {
    let clock = AnyClock::new(SystemClock::new());
    let raft = store.raft().clone();
    let stand = move |stands| raft.set_may_lead(stands);
    tasks.spawn(
        "leader-eligibility",
        manager::may_lead::run(store.erased(), stand, stopped.clone()),
    );
    let raft = store.raft().clone();
    let keys = keys.clone();
    let data_key = data_key.clone();
    let reported = reported.clone();
    let tell = move |cluster: &types::Cluster| {
        raft.set_snapshot_entries(cluster.spec.snapshot_interval);
        raft.keep_snapshots(cluster.spec.snapshots_kept);
        let locked = keys.lock_running_with(&cluster.unlock_key, &data_key);
        if let Err(error) = &locked {
            tracing::warn!(
                error = %base::chain(error),
                "cannot apply the autolock setting to this manager's keys"
            );
        }
        conditions::report_unlock_key(&reported, locked.is_ok());
        locked.is_ok()
    };
    tasks.spawn(
        "raft-settings",
        manager::raft_settings::run(store.erased(), clock, timing, tell, stopped.clone()),
    );
}

fn data_key(parts: &ManagerOptions) -> Result<DataKey> {
    Ok(match store::stored_raft_id(&parts.raft_dir)? {
        Some(_) => parts.keys.require_data()?,
        None => parts.keys.data_for_new_log(DataKey::generate()?)?,
    })
}

async fn open_store(
    parts: &ManagerOptions,
    key: DataKey,
    audit: AuditTrail,
) -> Result<ReplicatedStore> {
    let store = ReplicatedStore::open(|machine, mut publish| {
        let on_apply: OnApply<store::Reply> = Box::new(move |event| {
            if let store::ApplyEvent::Entry { reply, .. } = &event {
                reply.audit.iter().cloned().for_each(|record| audit.add(record));
            }
            publish(event);
        });
        store_options(parts, key, machine, on_apply)
    });
    store.await.context("cannot open the Raft store")
}
