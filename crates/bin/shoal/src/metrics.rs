//! Collects this node's metrics for each Prometheus scrape.
//!
//! Nothing is collected between scrapes, and a scrape never waits for a membership that is
//! starting. The `metrics` crate has the metric names and the HTTP server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use interfaces::Histogram;
use interfaces::membership::MembershipView as _;
use manager::ClusterApi;
use membership::Standing;
use metrics::{
    BuildFacts, EncryptionFacts, Facts, Latency, ManagerFacts, MemberFacts, PeerFacts, Server,
    TunnelFacts, Unavailable,
};
use node::Node;
use types::DataKind;

use crate::config::Config;

/// Listens where metrics are wanted, and notes the port that was given.
pub(crate) async fn bind(config: &mut Config) -> Result<Option<Server>> {
    let Some(wanted) = config.metrics_addr else { return Ok(None) };
    let listener = pki::listen(wanted).await;
    let listener = listener.with_context(|| format!("--metrics-addr {wanted}: cannot listen"))?;
    let server = Server::new(listener)?;
    let address = SocketAddr::new(wanted.ip(), server.address().port());
    tracing::info!(%address, "metrics are served");
    config.metrics_addr = Some(address);
    Ok(Some(server))
}

/// Answers until it is aborted.
pub(crate) async fn serve(node: Arc<Node>, server: Server) {
    let gather = move || {
        let node = Arc::clone(&node);
        async move { facts(&node).await }
    };
    server.run(gather, std::future::pending()).await;
}

async fn facts(node: &Node) -> Result<Facts, Unavailable> {
    let member = node.status.info_now().and_then(|facts| {
        Some(MemberFacts {
            cluster: facts.cluster?,
            node: facts.node?,
            manager: facts.manager,
            image_bytes: node.image_sharing.image_traffic(),
        })
    });
    let manager = match node.status.standing_now() {
        Standing::Manager(cluster) => Some(of_manager(*cluster).await?),
        Standing::None
        | Standing::Worker
        | Standing::Starting
        | Standing::Failed(_)
        | Standing::Locked => None,
    };
    let build = BuildFacts { version: crate::BUILD.version, commit: crate::BUILD.commit };
    Ok(Facts { build, member, manager, encryption: encryption(node).await })
}

/// `None`: the data path is busy, and nothing is known of it just now.
async fn encryption(node: &Node) -> Option<EncryptionFacts> {
    let status = node.network.path().encryption_status();
    match tokio::time::timeout(ENCRYPTION_LIMIT, status).await {
        Ok(Ok(status)) => Some(of_encryption(status)),
        Ok(Err(error)) => {
            tracing::warn!(error = %base::chain(&error), "metrics of encrypted networks");
            None
        }
        Err(_) => None,
    }
}

/// Reads this manager's copy of the state, on a blocking thread.
async fn of_manager(cluster: ClusterApi) -> Result<ManagerFacts, Unavailable> {
    let counted = tokio::task::spawn_blocking(move || {
        let (view, latencies) = (cluster.snapshot(), cluster.latencies());
        let data = |kind| view.data_files().filter(|data| data.kind == kind).count() as u64;
        let backed_up = view.cluster().and_then(|known| known.backup.as_ref()?.done);
        let mut facts = ManagerFacts {
            leader: cluster.is_led_here(),
            services: view.service_count() as u64,
            networks: view.network_count() as u64,
            secrets: data(DataKind::Secret),
            configs: data(DataKind::Config),
            log_sync: latency(&latencies.log_sync),
            commit: latency(&latencies.commit),
            placement: latency(&latencies.placement),
            assignment: latency(&latencies.assignment),
            volumes: if cluster.is_led_here() { volumes(&cluster) } else { Vec::new() },
            cluster_backup_age: backed_up.map(|done| cluster.now().since(done).0),
            ..ManagerFacts::default()
        };
        for node in view.nodes() {
            *facts.nodes.entry(node.status.state).or_default() += 1;
        }
        for task in view.tasks() {
            *facts.tasks.entry(task.status.state).or_default() += 1;
        }
        facts
    });
    counted.await.map_err(|error| Unavailable(error.to_string()))
}

fn volumes(cluster: &ClusterApi) -> Vec<metrics::VolumeFacts> {
    let (view, all) = (cluster.snapshot(), cluster.volumes().into_iter());
    all.filter(|(one, _)| one.followed || one.copied || one.backup_target.is_some())
        .map(|(one, home)| {
            let round = home.and_then(|home| Some((home.pause?.0, home.round_bytes)));
            metrics::VolumeFacts {
                loss: view.volume(&one.name).and_then(|volume| Some(volume.arrival?.loss?.0)),
                name: one.name,
                node: one.node,
                copy_age: one.copy_age_ms,
                backup_age: one.backup_age_ms,
                verify_age: one.verify_age_ms,
                pause: round.map(|(pause, _)| pause),
                round_bytes: round.map(|(_, bytes)| bytes),
                has_status: !one.status.is_empty(),
            }
        })
        .collect()
}

fn latency(histogram: &Histogram) -> Latency {
    Latency { buckets: histogram.buckets().collect(), sum: histogram.sum() }
}

fn of_encryption(status: datapath::EncryptionStatus) -> EncryptionFacts {
    let now = SystemTime::now();
    let peer = |peer: datapath::PeerStatus| PeerFacts {
        node: peer.node,
        hostname: peer.name,
        in_use: peer.used,
        last_handshake: peer.seen.handshake_age.and_then(|age| now.checked_sub(age)),
        sent_bytes: peer.seen.sent_bytes,
        received_bytes: peer.seen.received_bytes,
        drops: peer.seen.drops,
    };
    let tunnel = |tunnel: datapath::TunnelStatus| TunnelFacts {
        generation: tunnel.generation,
        works: tunnel.works,
        peers: tunnel.peers.into_iter().map(peer).collect(),
        drops: tunnel.drops,
    };
    EncryptionFacts {
        backend: status.backend,
        generation: (status.sends_with != 0).then_some(status.sends_with),
        tunnels: status.tunnels.into_iter().map(tunnel).collect(),
        clear_received: status.clear_in,
        clear_sent: status.clear_out,
        strange: status.strange,
    }
}

/// Shorter than the timeout of a scrape.
const ENCRYPTION_LIMIT: Duration = Duration::from_secs(3);
