//! The tasks that run as long as the daemon does, in or outside a cluster, and their shutdown.

use std::sync::Arc;
use std::time::Duration;

use interfaces::runtime::ContainerBackend as _;
use node_network::NodeNetwork;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use types::NodeCondition;

use crate::Node;

/// How often the node's description is refreshed.
const DESCRIBE_PERIOD: Duration = Duration::from_secs(5);

/// The background tasks of a [`Node`].
pub struct NodeTasks {
    stop_network: watch::Sender<bool>,
    network: JoinHandle<()>,
    reporting: JoinSet<()>,
}

impl NodeTasks {
    pub(crate) fn start_network(
        network: NodeNetwork,
        conditions: watch::Sender<Vec<NodeCondition>>,
    ) -> Self {
        let (stop_network, stopped) = watch::channel(false);
        let network = tokio::spawn(async move {
            let path = network.path().clone();
            let until = || {
                let mut stopped = stopped.clone();
                async move { drop(stopped.wait_for(|stop| *stop).await) }
            };
            tokio::join!(
                network.clone().run(conditions, stopped.clone()),
                network.run_suspicion(until()),
                network.run_encryption(until()),
                path.run(until()),
                path.watch_peers(until()),
            );
        });
        Self { stop_network, network, reporting: JoinSet::new() }
    }

    pub(crate) fn start_reporting(&mut self, node: &Arc<Node>) {
        self.reporting.spawn(refresh_description(Arc::clone(node)));
        self.reporting.spawn(Arc::clone(&node.usage).run());
        self.reporting.spawn(run_leader_work(Arc::clone(node)));
        let web = node.network.web().clone();
        self.reporting.spawn(async move { web.run().await });
        self.reporting.spawn(Arc::clone(&node.membership).watch_host());
        self.reporting.spawn(node.runtime.options().plugins.clone().watch());
        self.reporting.spawn(crate::plugins::follow_cluster(Arc::clone(node)));
        self.reporting.spawn(crate::plugins::restart_users_of_lost_volumes(Arc::clone(node)));
        let node = Arc::clone(node);
        self.reporting.spawn(async move {
            node.image_sharing
                .run_eviction(&node.options.data_dir, node.options.disk.image_gc)
                .await;
        });
    }

    /// Stops everything that the daemon runs for the node. Containers keep running.
    pub async fn stop(mut self, node: &Node) {
        self.reporting.abort_all();
        node.usage.save().await;
        node.containers.close().await;
        node.plugins.close();
        // The last sync needs the membership's peer streams, and the agent needs the network.
        node.volumes.sync_volumes_before_stop().await;
        node.membership.stop().await;
        self.stop_network.send_replace(true);
        let _ = self.network.await;
    }
}

/// Orders certificates and follows image tags whenever this node is the leader.
async fn run_leader_work(node: Arc<Node>) {
    let mut cluster = node.status.next_manager().await;
    loop {
        let work = async {
            tokio::join!(
                web_certificates::run(cluster.clone(), node.options.acme_dns_hook.clone()),
                cluster.follow_tags(node.runtime.images().registry()),
            );
        };
        // A manager that has stopped must be dropped, so that its files can be opened again.
        tokio::select! {
            biased;
            () = node.status.manager_stopped(&cluster) => {}
            () = work => node.status.manager_stopped(&cluster).await,
        }
        drop(cluster);
        cluster = node.status.next_manager().await;
    }
}

/// Keeps the images, devices, volumes, plugins and data path in the node's description up to date.
async fn refresh_description(node: Arc<Node>) {
    let plugins = &node.runtime.options().plugins;
    let mut plugin_changes = plugins.subscribe();
    loop {
        let images = node.runtime.list_images().await.unwrap_or_default();
        let mut references: Vec<String> = images
            .into_iter()
            .flat_map(|image| {
                let id = node.image_sharing.is_shared(&image).then_some(image.id);
                image.references.into_iter().chain(image.digests).chain(id)
            })
            .collect();
        references.sort();
        references.dedup();
        let devices = node.runtime.devices().await;
        let mut description = node.machine.description(&node.options, references, devices);
        description.volumes = volume_names(&node);
        description.plugins = plugins.available();
        node.membership.update_description(description).await;
        // A new encryption key must not wait for the period, because peers are waiting for it.
        tokio::select! {
            biased;
            _ = plugin_changes.changed() => {}
            () = node.network.description_changed() => {}
            () = clock::next_tick(DESCRIBE_PERIOD) => {}
        }
    }
}

/// The named volumes whose data is on this node's disk. Returns `None` if they can't all be listed.
fn volume_names(node: &Node) -> Option<Vec<String>> {
    let volumes = node.runtime.volumes().list().ok()?.into_iter();
    let local = volumes.filter(|volume| {
        !volume.anonymous && !volume.is_from_plugin() && !types::is_external_volume(&volume.options)
    });
    let mut names: Vec<String> = local.map(|volume| volume.name).collect();
    names.sort();
    (names.len() <= types::limits::DESCRIBED_VOLUMES_MAX).then_some(names)
}
