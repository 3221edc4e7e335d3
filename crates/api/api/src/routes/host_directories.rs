//! Finds the nodes on which a service's new host directories already have files.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use access::AccessTarget;
use docker_api::{ApiRequest, ApiResult, percent_encode};
use futures::StreamExt;
use manager::ClusterRequest;
use manager::api::{FoundDirectories, add_prepared_volumes, drop_irrelevant_paths};
use types::slot_data::{FoundDirectory, WRITTEN_BINDINGS_MAX, volume_in};
use types::{Fault, NodeId, Permission, ServiceSpec};

use super::node_queries::{ask, ask_nodes_within};

/// A busy node must not count as silent, because that can refuse the service.
const PATIENCE: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// A node of release 0.5 can't be asked, and so counts as silent.
pub(crate) async fn find(
    cluster: &ClusterRequest,
    spec: &ServiceSpec,
    warnings: &mut Vec<String>,
) -> Result<FoundDirectories, Fault> {
    let mut unclaimed = cluster.unclaimed_directories(spec);
    // Only an administrator may mount host directories, so anyone else's request is refused.
    if access::authorize(&cluster.caller, Permission::Admin, AccessTarget::None).is_err() {
        unclaimed.retain(|path, _| volume_in(path).is_some());
    }

    let ask = |paths: &[&String]| {
        let list = percent_encode(&serde_json::json!(paths).to_string());
        let query = format!("/shoal/node/directories?paths={list}");
        ask_nodes_within::<BTreeMap<String, FoundDirectory>>(cluster, "", query, PATIENCE)
    };
    let paths = Vec::from_iter(unclaimed.keys());
    let queries = paths.chunks(WRITTEN_BINDINGS_MAX).map(ask).collect::<Result<Vec<_>, _>>()?;
    let mut responses = futures::stream::select_all(queries);

    let mut found = FoundDirectories::new();
    let mut failure = None;
    while let Some(response) = responses.next().await {
        match response {
            Ok((node, mut files)) => {
                files.retain(|path, _| unclaimed.contains_key(path));
                found.entry(node).or_default().extend(files);
            }
            Err(error) => {
                let all = unclaimed.iter().filter(|(path, prepared_on)| {
                    volume_in(path).is_none() || prepared_on.contains(&error.node)
                });
                let all = all.map(|(path, _)| (path.clone(), FoundDirectory::Unknown));
                found.entry(error.node).or_default().extend(all);
                failure = Some(error);
            }
        }
    }
    drop_irrelevant_paths(&cluster.view, spec, &mut found);
    add_prepared_volumes(&unclaimed, &mut found);
    cluster.check_prepared_volumes(&spec.name, &found)?;

    let mut all = found.values().flatten();
    let doubtful = all.find(|(_, files)| **files == FoundDirectory::Unknown).map(|(path, _)| path);
    warnings.extend(failure.zip(doubtful).map(|(error, path)| {
        let name = &spec.name;
        format!("service {name} may miss files in {path}, as a node can't be checked ({error})")
    }));
    Ok(found)
}

/// Returns the warnings about what a new spec does to its service's data.
pub(crate) async fn check_data(
    cluster: &ClusterRequest,
    spec: &ServiceSpec,
) -> Result<Vec<String>, Fault> {
    await_filled_volumes(cluster, spec).await;
    cluster.check_service_data(spec).await
}

/// A node only looks into its volumes every few seconds, and a script may copy a database into one
/// just before it deploys. So the node looks now, and this waits until the leader knows the result.
async fn await_filled_volumes(cluster: &ClusterRequest, spec: &ServiceSpec) {
    let refresh = async |(node, names): (NodeId, Vec<String>)| {
        for names in names.chunks(WRITTEN_BINDINGS_MAX) {
            let list = percent_encode(&serde_json::json!(names).to_string());
            let query = format!("/shoal/node/directories?plain=1&paths={list}");
            let filled = ask::<Vec<String>>(&cluster.api, node, &query).await.unwrap_or_default();
            let is_behind = || {
                let empty = cluster.unowned_empty_volumes(spec).remove(&node).unwrap_or_default();
                filled.iter().any(|name| empty.contains(name))
            };
            while is_behind() {
                tokio::time::sleep(POLL_PERIOD).await;
            }
        }
    };
    let all =
        futures::future::join_all(cluster.unowned_empty_volumes(spec).into_iter().map(refresh));
    let _ = tokio::time::timeout(PATIENCE, all).await;
}

/// With `plain`, the paths are names of volumes, and the response lists those that have files.
pub(crate) async fn with_files(node: Arc<node::Node>, request: ApiRequest) -> ApiResult {
    let paths: Vec<String> = serde_json::from_str(request.query.get("paths"))
        .map_err(|error| Fault::invalid("paths", format!("is no JSON list of paths: {error}")))?;
    if paths.len() > WRITTEN_BINDINGS_MAX {
        return Err(Fault::invalid("paths", format!("at most {WRITTEN_BINDINGS_MAX} are allowed")));
    }

    if request.query.flag("plain") {
        let look = move || {
            let store = node.runtime.volumes();
            let has_files = |name: &String| {
                store.find(name).is_ok_and(|it| it.is_some()) && !store.is_empty(name)
            };
            let filled = Vec::from_iter(paths.into_iter().filter(has_files));
            store.notify_subscribers();
            filled
        };
        return Ok(docker_api::json(&tokio::task::spawn_blocking(look).await.unwrap_or_default()));
    }

    let mut found = BTreeMap::new();
    for path in paths {
        let files = node.runtime.find_files(&path).await.unwrap_or(Some(FoundDirectory::Unknown));
        found.extend(files.map(|files| (path, files)));
    }
    Ok(docker_api::json(&found))
}
