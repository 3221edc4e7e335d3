//! Connects the node's plugins to the parts that they know nothing about: the membership, which
//! says what the cluster wants, and the containers that a plugin's restart affects.

use std::sync::Arc;

use futures::future::join_all;
use nix::libc::SIGKILL;
use standalone::StopOptions;
use types::Fault;

use crate::Node;

/// Keeps the plugins in line with the cluster's list.
pub(crate) async fn follow_cluster(node: Arc<Node>) {
    let mut known = None;
    let mut tasks = tokio::task::JoinSet::new();
    loop {
        known = node.status.plugins_changed(known.as_deref()).await;
        // End the old tasks first, or they could still report on the old list.
        tasks.shutdown().await;
        tasks = node.plugins.follow_cluster(known.clone());
    }
}

/// Restarts the containers whose FUSE volume died with its plugin. They could not use it again
/// otherwise, even once the plugin is back.
pub(crate) async fn restart_users_of_lost_volumes(node: Arc<Node>) {
    let registry = &node.runtime.options().plugins;
    let mut changes = registry.subscribe();
    let mut replaced = node.runtime.plugin_volumes().subscribe();
    loop {
        let available = registry.available();
        let mut users = node.runtime.users_of_disconnected_volumes().await;
        // A restart would fail while the plugin is still down.
        users.retain(|(_, name)| {
            let volume = node.runtime.volumes().find(name).ok().flatten().unwrap_or_default();
            available.iter().any(|plugin| types::is_same_plugin(&plugin.name, &volume.driver))
        });
        join_all(users.iter().map(|(id, volume)| restart(&node, id, volume))).await;
        let changed = tokio::select! {
            biased;
            changed = changes.changed() => changed,
            changed = replaced.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

async fn restart(node: &Node, id: &str, volume: &str) {
    let Some(container) = node.runtime.inspect(id) else { return };
    let name = &container.name;
    tracing::warn!(
        container.name = name,
        volume,
        "restarting a container because its volume's plugin exited"
    );
    node.events.container(&container, "volume_lost", &[("volume", volume)]);
    let restarted = match node.containers.get(id) {
        Some(standalone) => node.containers.restart(&standalone, StopOptions::default()).await,
        // The orchestrator replaces the task.
        None => node
            .runtime
            .signal(id, SIGKILL)
            .await
            .map_err(|error| Fault::new(types::ErrorCode::Internal, error.to_string())),
    };
    if let Err(error) = restarted {
        tracing::warn!(container.name = name, %error, "cannot restart a container");
    }
}
