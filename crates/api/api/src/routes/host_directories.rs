//! Finds the nodes on which a service's new host directories already have files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use access::AccessTarget;
use docker_api::{ApiRequest, ApiResult, percent_encode};
use futures::StreamExt;
use manager::ClusterRequest;
use manager::api::{FoundDirectories, add_prepared_volumes, add_silent_nodes};
use types::slot_data::{FoundDirectory, WRITTEN_BINDINGS_MAX, volume_in};
use types::{Fault, Permission, ServiceSpec};

use super::node_queries::{QueryFailure, ask_nodes_within};

/// A busy node must not count as silent, because that can refuse the service.
const PATIENCE: Duration = Duration::from_secs(10);

/// A node of release 0.5 is left out, with a warning.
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
    let mut silent = BTreeSet::new();
    let mut failure = None;
    while let Some(response) = responses.next().await {
        match response {
            Ok((node, mut files)) => {
                files.retain(|path, _| unclaimed.contains_key(path));
                found.entry(node).or_default().extend(files);
            }
            Err(error) => {
                let is_older = matches!(error.failure, QueryFailure::OlderRelease);
                silent.extend((!is_older).then_some(error.node));
                failure = Some(error);
            }
        }
    }
    add_silent_nodes(spec, &unclaimed, &silent, &mut found);
    add_prepared_volumes(&unclaimed, &mut found);

    warnings.extend(failure.zip(paths.first()).map(|(error, path)| {
        let name = &spec.name;
        format!("service {name} may miss files in {path}, as a node can't be checked ({error})")
    }));
    Ok(found)
}

pub(crate) async fn with_files(node: Arc<node::Node>, request: ApiRequest) -> ApiResult {
    let paths: Vec<String> = serde_json::from_str(request.query.get("paths"))
        .map_err(|error| Fault::invalid("paths", format!("is no JSON list of paths: {error}")))?;
    if paths.len() > WRITTEN_BINDINGS_MAX {
        return Err(Fault::invalid("paths", format!("at most {WRITTEN_BINDINGS_MAX} are allowed")));
    }

    let mut found = BTreeMap::new();
    for path in paths {
        // Most paths are missing on some nodes.
        let files = node.runtime.find_files(&path).await.ok().flatten();
        found.extend(files.map(|files| (path, files)));
    }
    Ok(docker_api::json(&found))
}
