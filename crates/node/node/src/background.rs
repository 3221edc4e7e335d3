//! The tasks that run as long as the daemon does, in or outside a cluster, and their shutdown.

use std::sync::Arc;
use std::time::Duration;

use interfaces::runtime::ContainerBackend as _;
use node_network::NodeNetwork;
use supervision::TaskGroup;
use tokio::sync::watch;
use types::{ConditionCode, NodeCondition};

use crate::Node;

/// How often the node's description is refreshed.
const DESCRIBE_PERIOD: Duration = Duration::from_secs(5);
const DOCTOR_PERIOD: Duration = Duration::from_secs(60);
/// How soon retained anonymous volumes give way when the disk fills up.
const EXPIRY_PERIOD: Duration = Duration::from_secs(10);

/// The background tasks of a [`Node`].
pub struct NodeTasks {
    network: TaskGroup,
    stop_network: watch::Sender<bool>,
    reporting: TaskGroup,
}

impl NodeTasks {
    pub(crate) fn start_network(
        network: NodeNetwork,
        conditions: watch::Sender<Vec<NodeCondition>>,
    ) -> Self {
        let (stop_network, stopped) = watch::channel(false);
        let until = || {
            let mut stopped = stopped.clone();
            async move { drop(stopped.wait_for(|stop| *stop).await) }
        };
        let handles = || (network.clone(), until());

        let mut tasks = TaskGroup::default();
        tasks.spawn("network-ports", network.clone().run(conditions, stopped.clone()));
        let (own, stop) = handles();
        tasks.spawn("network-suspicion", async move { own.run_suspicion(stop).await });
        let (own, stop) = handles();
        tasks.spawn("network-floating-ips", async move { own.run_floating_ips(stop).await });
        let (own, stop) = handles();
        tasks.spawn("network-encryption", async move { own.run_encryption(stop).await });
        let (own, stop) = handles();
        tasks.spawn("network-repair", async move { own.path().run(stop).await });
        let (own, stop) = handles();
        tasks.spawn("network-probes", async move { own.path().watch_peers(stop).await });

        Self { network: tasks, stop_network, reporting: TaskGroup::default() }
    }

    pub(crate) fn start_reporting(&mut self, node: &Arc<Node>) {
        let tasks = &mut self.reporting;
        tasks.spawn("description", refresh_description(Arc::clone(node)));
        tasks.spawn("usage", Arc::clone(&node.usage).run());
        tasks.spawn("load-reports", crate::load::report_load(Arc::clone(node)));
        tasks.spawn("leader-work", run_leader_work(Arc::clone(node)));
        let web = node.network.web().clone();
        tasks.spawn("webd-supervisor", async move { web.run().await });
        tasks.spawn("host-checks", Arc::clone(&node.membership).watch_host());
        tasks.spawn("host-findings", report_host_findings(Arc::clone(node)));
        tasks.spawn("plugin-discovery", node.runtime.options().plugins.clone().watch());
        tasks.spawn("cluster-plugins", crate::plugins::follow_cluster(Arc::clone(node)));
        tasks.spawn(
            "plugin-volumes",
            crate::plugins::restart_users_of_lost_volumes(Arc::clone(node)),
        );

        tasks.spawn("task-volumes", expire_task_volumes(Arc::clone(node)));
        tasks.spawn("csi-orders", crate::csi_volumes::follow_orders(Arc::clone(node)));
        tasks.spawn("csi-drivers", node.csi.clone().watch_drivers());
        tasks.spawn("csi-mounts", node.csi.clone().run_workers());
        // A threshold of 100% turns eviction off.
        let threshold = node.options.disk.image_gc;
        if threshold < 100 {
            let node = Arc::clone(node);
            tasks.spawn("image-eviction", async move {
                node.image_sharing.run_eviction(&node.options.data_dir, threshold).await;
            });
        }
    }

    /// Stops everything that the daemon runs for the node. Containers keep running.
    pub async fn stop(mut self, node: &Node) {
        self.reporting.abort();
        node.usage.save().await;
        node.containers.close().await;
        node.plugins.close();
        // The last sync needs the membership's peer streams, and the agent needs the network.
        node.volumes.sync_volumes_before_stop().await;
        node.membership.stop().await;
        self.network.stop(|| _ = self.stop_network.send_replace(true)).await;
    }
}

async fn report_host_findings(node: Arc<Node>) {
    loop {
        let runtime = node.runtime.clone();
        let accepted = node.options.accepted_findings.clone();
        let check = move || doctor::node_condition(&runtime, &accepted);
        match tokio::task::spawn_blocking(check).await {
            Ok(found) => {
                node.membership.set_condition(ConditionCode::HostFindings, found);
            }
            Err(error) => tracing::warn!(%error, "cannot check the host"),
        }
        clock::next_tick(DOCTOR_PERIOD).await;
    }
}

async fn expire_task_volumes(node: Arc<Node>) {
    loop {
        clock::next_tick(EXPIRY_PERIOD).await;
        let runtime = node.runtime.clone();
        let expire = move || {
            runtime.trim_former_logs(100);
            runtime.expire_task_volumes();
        };
        if let Err(error) = tokio::task::spawn_blocking(expire).await {
            tracing::warn!(%error, "cannot check the retained logs and volumes");
        }
    }
}

/// Orders certificates, assigns floating IPs and follows tags whenever this node is the leader.
async fn run_leader_work(node: Arc<Node>) {
    let mut cluster = node.status.next_manager().await;
    loop {
        let work = async {
            tokio::join!(
                web_certificates::run(cluster.clone(), node.options.acme_dns_hook.clone()),
                cluster.assign_floating_ips(node.options.floating_ip_hook.as_deref()),
                csi_controller::run(cluster.clone(), node.runtime.options().plugins.clone()),
                cluster.remove_abandoned_commands(),
                cluster.remove_expired_stacks(),
                cluster.conclude_deploys(),
                cluster.follow_providers(),
                cluster.follow_load(),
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
    let mut csi = node.csi.reports();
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
        let mut description =
            node.machine.description(&node.options, &node.runtime, references, devices);
        description.volumes = volume_names(&node);
        description.plugins = plugins.available();
        description.csi = csi.borrow_and_update().clone();
        node.membership.update_description(description).await;
        // A new encryption key must not wait for the period, because peers are waiting for it.
        tokio::select! {
            biased;
            _ = plugin_changes.changed() => {}
            _ = csi.changed() => {}
            () = node.network.description_changed() => {}
            () = clock::next_tick(DESCRIBE_PERIOD) => {}
        }
    }
}

/// The named volumes whose data is on this node's disk. Returns `None` if they can't all be listed.
fn volume_names(node: &Node) -> Option<Vec<String>> {
    let volumes = node.runtime.volumes().list().ok()?.into_iter();
    let local = volumes.filter(|volume| {
        !volume.anonymous
            && !volume.is_expiring()
            && !volume.is_from_plugin()
            && !types::is_external_volume(&volume.options)
    });
    let mut names: Vec<String> = local.map(|volume| volume.name).collect();
    names.sort();
    (names.len() <= types::limits::DESCRIBED_VOLUMES_MAX).then_some(names)
}
