//! Collects this node's metrics for each Prometheus scrape.
//!
//! Nothing is collected between scrapes, and a scrape never waits for a membership that is
//! starting. The `metrics` crate has the metric names and the HTTP server.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use interfaces::Histogram;
use interfaces::membership::MembershipView as _;
use manager::ClusterApi;
use manager::api::{ProblemKind, task_counts};
use membership::MembershipStatus;
use metrics::{
    BuildMetrics, EncryptionMetrics, Latency, ManagerMetrics, MemberMetrics, MetricsServer,
    MetricsSnapshot, PeerMetrics, RunningTotals, ServiceUsage, TunnelMetrics, Unavailable,
};
use node::Node;
use types::SecretOrConfigKind;

use crate::config::DaemonConfig;

/// Listens where metrics are wanted, and notes the port that was given.
pub(crate) async fn bind(config: &mut DaemonConfig) -> Result<Option<MetricsServer>> {
    let Some(wanted) = config.metrics_addr else { return Ok(None) };
    let listener = pki::listen(wanted).await;
    let listener = listener.with_context(|| format!("--metrics-addr {wanted}: cannot listen"))?;
    let server = MetricsServer::new(listener)?;
    let address = SocketAddr::new(wanted.ip(), server.address().port());
    tracing::info!(%address, "serving metrics");
    config.metrics_addr = Some(address);
    Ok(Some(server))
}

/// Answers until it is aborted.
pub(crate) async fn serve(node: Arc<Node>, server: MetricsServer) {
    let counters = Arc::default();
    let gather = move || {
        let node = Arc::clone(&node);
        let counters = Arc::clone(&counters);
        async move { collect(&node, counters).await }
    };
    server.run(gather, std::future::pending()).await;
}

/// The lock is held while the parts are read, so that two scrapes can't overtake each other.
#[derive(Default)]
struct ServiceCounters {
    cpu_ns: RunningTotals,
    oom_kills: RunningTotals,
    restarts: RunningTotals,
}

type SharedCounters = Arc<tokio::sync::Mutex<ServiceCounters>>;

async fn collect(node: &Node, counters: SharedCounters) -> Result<MetricsSnapshot, Unavailable> {
    let member = node.status.info_now().and_then(|facts| {
        Some(MemberMetrics {
            cluster: facts.cluster?,
            node: facts.node?,
            manager: facts.manager,
            image_bytes: node.image_sharing.image_traffic(),
        })
    });
    let manager = match node.status.get_now() {
        MembershipStatus::Manager(cluster) => {
            Some(manager_metrics(*cluster, Arc::clone(&counters)).await?)
        }
        MembershipStatus::None
        | MembershipStatus::Worker
        | MembershipStatus::Starting
        | MembershipStatus::Failed(_)
        | MembershipStatus::Locked => None,
    };
    let build = BuildMetrics { version: crate::BUILD.version, commit: crate::BUILD.commit };
    let names = node.network.web().stats().await.into_iter().map(name_metrics).collect();
    let relayed_bytes = node.network.relayed_bytes().await;
    Ok(MetricsSnapshot {
        build,
        member,
        manager,
        encryption: encryption(node).await,
        names,
        relayed_bytes,
        services: service_usage(node, counters).await?,
    })
}

async fn service_usage(node: &Node, counters: SharedCounters) -> Result<ServiceUsage, Unavailable> {
    let runtime = node.runtime.clone();
    let mut counters = counters.lock_owned().await;
    let measured = tokio::task::spawn_blocking(move || {
        let tasks = runtime.task_usage();
        let parts = |count: fn(&runtime::TaskUsage) -> u64| {
            tasks.iter().map(move |it| (it.service.clone(), it.task.clone(), count(it)))
        };
        let mut usage = ServiceUsage {
            cpu_ns: counters.cpu_ns.update(parts(|it| it.usage.cpu_ns)),
            oom_kills: counters.oom_kills.update(parts(|it| it.oom_kills)),
            ..ServiceUsage::default()
        };
        for (service, _, bytes) in parts(|it| node::working_set(&it.usage)) {
            *usage.memory_bytes.entry(service).or_default() += bytes;
        }
        usage
    });
    measured.await.map_err(|error| Unavailable(error.to_string()))
}

/// Each version of each service, with its crashes. Only the leader reports them.
fn crashes(cluster: &ClusterApi) -> Vec<(String, String, u64)> {
    let view = cluster.snapshot();
    let services = view.services().filter(|it| cluster.is_leader() && !it.spec.mode.is_job());
    let mut all = Vec::new();
    for service in services {
        let history = view.history(service);
        let counts = history.crashes.iter().map(|(version, crashes)| (*version, crashes.total));
        let name = &service.spec.name;
        // A service without crashes needs a series too, or its first one wouldn't be an increase.
        for (version, count) in counts.chain([(0, 0)]) {
            all.push((name.clone(), format!("{}.{version}", service.id), count));
        }
    }
    all
}

fn name_metrics(stats: node_network::NameStats) -> metrics::NameMetrics {
    let bounds = node_network::LATENCY_BOUNDS_MS.map(|millis| millis as f64 / 1_000.0);
    let buckets = bounds.into_iter().chain([f64::MAX]).zip(stats.latency).collect();
    let latency = Latency { buckets, sum: stats.latency_sum_us as f64 / 1e6 };
    metrics::NameMetrics { name: stats.name, responses: stats.responses, latency }
}

/// `None`: the data path is busy, and nothing is known of it just now.
async fn encryption(node: &Node) -> Option<EncryptionMetrics> {
    let status = node.network.path().encryption_status();
    match tokio::time::timeout(ENCRYPTION_TIMEOUT, status).await {
        Ok(Ok(status)) => Some(encryption_metrics(status)),
        Ok(Err(error)) => {
            tracing::warn!(
                error = %base::chain(&error),
                "cannot collect metrics for encrypted networks"
            );
            None
        }
        Err(_) => None,
    }
}

/// Reads this manager's copy of the state, on a blocking thread.
async fn manager_metrics(
    cluster: ClusterApi,
    counters: SharedCounters,
) -> Result<ManagerMetrics, Unavailable> {
    let mut counters = counters.lock_owned().await;
    let counted = tokio::task::spawn_blocking(move || {
        let view = cluster.snapshot();
        let latencies = cluster.latencies();
        let data =
            |kind| view.secrets_and_configs().filter(|data| data.kind == kind).count() as u64;
        let backed_up = view.cluster().and_then(|known| known.backup.as_ref()?.done);
        let mut facts = ManagerMetrics {
            leader: cluster.is_leader(),
            services: view.service_count() as u64,
            networks: view.network_count() as u64,
            secrets: data(SecretOrConfigKind::Secret),
            configs: data(SecretOrConfigKind::Config),
            log_sync: latency(&latencies.log_sync),
            commit: latency(&latencies.commit),
            placement: latency(&latencies.placement),
            assignment: latency(&latencies.assignment),
            volumes: if cluster.is_leader() { volumes(&cluster) } else { Vec::new() },
            service_restarts: counters.restarts.update(crashes(&cluster)),
            cluster_backup_age: backed_up.map(|done| cluster.now().since(done).0),
            ..ManagerMetrics::default()
        };
        for node in view.nodes() {
            *facts.nodes.entry(node.status.state).or_default() += 1;
        }
        for task in view.tasks_by_service() {
            *facts.tasks.entry(task.status.state).or_default() += 1;
        }
        add_problems(&mut facts, &cluster);
        facts
    });
    counted.await.map_err(|error| Unavailable(error.to_string()))
}

fn add_problems(facts: &mut ManagerMetrics, cluster: &ClusterApi) {
    if !cluster.is_leader() {
        let is_leaderless = cluster.leader().address().is_none();
        facts.problem_counts.insert(ProblemKind::NoLeader.name(), is_leaderless.into());
        let problem = (ProblemKind::NoLeader.name(), "cluster", "cluster".to_owned());
        facts.problems.extend(is_leaderless.then_some((problem, 1)));
        return;
    }
    let view = &cluster.snapshot();
    facts.problem_counts = ProblemKind::ALL.into_iter().map(|kind| (kind.name(), 0)).collect();
    let problems = cluster.problems(view, false);
    let effects = BTreeSet::from_iter(problems.iter().flat_map(|problem| &problem.effects));
    for problem in problems.iter().chain(effects) {
        let kind = problem.kind.name();
        *facts.problem_counts.entry(kind).or_default() += 1;
        let key = (kind, problem.subject.kind, problem.subject.name.clone());
        *facts.problems.entry(key).or_default() += 1;
    }
    for service in view.services().filter(|service| !service.spec.mode.is_job()) {
        let name = &service.spec.name;
        let crashes = view.crashes(service).map_or(0, |crashes| crashes.total);
        facts.service_tasks.insert(name.clone(), task_counts(view, service));
        facts.service_crashes.insert(name.clone(), crashes);
    }
}

fn volumes(cluster: &ClusterApi) -> Vec<metrics::VolumeMetrics> {
    let view = cluster.snapshot();
    let all = cluster.volumes().into_iter();
    all.filter(|(item, _)| item.followed || item.copied || item.backup_target.is_some())
        .map(|(item, primary)| {
            let round = primary.and_then(|primary| Some((primary.pause?.0, primary.sync_bytes)));
            let is_on_node = |node: types::NodeId| view.node_name(node) == item.node;
            let record =
                view.volumes_named(&item.name).find(|it| it.primary.is_some_and(is_on_node));
            metrics::VolumeMetrics {
                loss: record.and_then(|volume| Some(volume.handover?.loss?.0)),
                name: item.name,
                node: item.node,
                copy_age: item.copy_age_ms,
                backup_age: item.backup_age_ms,
                verify_age: item.verify_age_ms,
                pause: round.map(|(pause, _)| pause),
                sync_bytes: round.map(|(_, bytes)| bytes),
                has_status: !item.status.is_empty(),
            }
        })
        .collect()
}

fn latency(histogram: &Histogram) -> Latency {
    Latency { buckets: histogram.buckets().collect(), sum: histogram.sum() }
}

fn encryption_metrics(status: datapath::EncryptionStatus) -> EncryptionMetrics {
    let now = SystemTime::now();
    let peer = |peer: datapath::PeerStatus| PeerMetrics {
        node: peer.node,
        hostname: peer.name,
        in_use: peer.used,
        last_handshake: peer.observation.handshake_age.and_then(|age| now.checked_sub(age)),
        sent_bytes: peer.observation.sent_bytes,
        received_bytes: peer.observation.received_bytes,
        drops: peer.observation.drops,
    };
    let tunnel = |tunnel: datapath::TunnelStatus| TunnelMetrics {
        generation: tunnel.generation,
        works: tunnel.works,
        peers: tunnel.peers.into_iter().map(peer).collect(),
        drops: tunnel.drops,
    };
    EncryptionMetrics {
        backend: status.backend,
        generation: (status.sends_with != 0).then_some(status.sends_with),
        tunnels: status.tunnels.into_iter().map(tunnel).collect(),
        clear_received: status.clear_in,
        clear_sent: status.clear_out,
        wrong_vni: status.strange,
    }
}

/// Shorter than the timeout of a scrape.
const ENCRYPTION_TIMEOUT: Duration = Duration::from_secs(3);
