//! `/shoal/plugins`: the plugins that the cluster installs. Their settings are never returned.

use std::collections::BTreeMap;

use docker_api::object::plugin::{
    ClusterPluginRequest, ClusterPluginState as State, ClusterPluginStatus,
};
use docker_api::{ApiRequest, ApiResult};
use futures::StreamExt;
use manager::ClusterRequest;
use types::{ClusterPlugin, Node, NodeId, NodeState, RedactedString, limits};

use crate::routes::node_queries::ask_nodes;
use crate::server::set_object_name;

/// Lists each plugin on each node that should have it, or that has yet to remove it.
pub(crate) async fn list(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let removed = request.query.get("removed");
    let answers =
        ask_nodes::<Vec<ClusterPluginStatus>>(&cluster, "", "/shoal/node/plugins".into())?;
    let mut reports: BTreeMap<NodeId, Vec<ClusterPluginStatus>> =
        answers.filter_map(async |it| it.ok()).collect().await;
    let plugins = cluster.view.cluster_plugins();
    let mut rows = Vec::new();
    for node in cluster.view.nodes() {
        let mut report = reports.remove(&node.id);
        let mut own: Vec<ClusterPluginStatus> = plugins
            .iter()
            .filter(|it| it.matches(node))
            .map(|it| status_on(node, it, report.as_mut()))
            .collect();
        // A node that doesn't respond may still have a plugin that the cluster has removed.
        if !removed.is_empty() && report.is_none() {
            let plugin = ClusterPlugin { name: removed.into(), ..ClusterPlugin::default() };
            own.push(status_on(node, &plugin, None));
        }
        let surplus = report.into_iter().flatten().take(limits::PLUGINS_MAX);
        own.extend(surplus.map(|status| match status.state {
            State::Waiting | State::Failed if status.revision.is_empty() => status,
            _ => ClusterPluginStatus {
                state: State::Pending,
                message: "it is being removed".into(),
                reference: String::new(),
                ..status
            },
        }));
        rows.extend(
            own.into_iter()
                .map(|status| ClusterPluginStatus { node: node.hostname().into(), ..status }),
        );
    }
    for plugin in plugins.iter().filter(|it| !cluster.view.nodes().any(|node| it.matches(node))) {
        rows.push(row(plugin, State::Unknown, "no node matches its constraints"));
    }
    rows.sort_by(|first, second| (&first.name, &first.node).cmp(&(&second.name, &second.node)));
    Ok(docker_api::json(&rows))
}

pub(crate) async fn create(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let wanted: ClusterPluginRequest = request.json().await?;
    let name = managed_plugins::parse_name(if wanted.name.is_empty() {
        &wanted.reference
    } else {
        &wanted.name
    })?;
    set_object_name(&request, &name);
    let plugin = ClusterPlugin { name, ..ClusterPlugin::default() };
    cluster.set_cluster_plugin(changed(plugin, wanted, &request)).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn update(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let wanted = request.json().await?;
    let plugin = cluster.cluster_plugin(&request.parameter)?.clone();
    cluster.set_cluster_plugin(changed(plugin, wanted, &request)).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_cluster_plugin(&request.parameter).await?;
    Ok(docker_api::no_content())
}

fn changed(
    mut plugin: ClusterPlugin,
    wanted: ClusterPluginRequest,
    request: &ApiRequest,
) -> ClusterPlugin {
    if !wanted.reference.is_empty() {
        let registry = |text: &str| types::ImageName::parse(text).map(|name| name.registry).ok();
        // Credentials must not be sent to another registry than the one that they are for.
        if registry(&plugin.reference) != registry(&wanted.reference) {
            plugin.login = RedactedString::default();
        }
        plugin.reference = wanted.reference;
    }
    if let Some(login) = request.headers().get("x-registry-auth").and_then(|it| it.to_str().ok()) {
        plugin.login = RedactedString(login.to_owned());
    }
    let known = plugin.settings.into_iter().map(|setting| setting.0).collect();
    let settings = managed_plugins::merge_settings(known, wanted.settings);
    ClusterPlugin {
        settings: settings.into_iter().map(RedactedString).collect(),
        privileges: wanted.privileges.unwrap_or(plugin.privileges),
        constraints: wanted.constraints.unwrap_or(plugin.constraints),
        ..plugin
    }
}

/// Takes the plugin's entry out of the node's report. `report` is `None` if the node gave none.
fn status_on(
    node: &Node,
    plugin: &ClusterPlugin,
    report: Option<&mut Vec<ClusterPluginStatus>>,
) -> ClusterPluginStatus {
    let Some(report) = report else {
        return match node.status.state {
            NodeState::Ready => row(plugin, State::Pending, "the node did not respond"),
            _ => row(plugin, State::Unknown, "the node is down"),
        };
    };
    let reported = report.extract_if(.., |status| status.name == plugin.name).last();
    match reported.filter(|status| status.revision == plugin.revision) {
        Some(status) => row(plugin, status.state, &status.message),
        None => row(plugin, State::Pending, ""),
    }
}

fn row(plugin: &ClusterPlugin, state: State, message: &str) -> ClusterPluginStatus {
    ClusterPluginStatus {
        name: plugin.name.clone(),
        node: String::new(),
        reference: plugin.reference.clone(),
        revision: plugin.revision.clone(),
        state,
        message: message.chars().take(limits::STATUS_TEXT_BYTES_MAX).collect(),
    }
}
