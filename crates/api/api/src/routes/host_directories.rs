//! Finds the nodes on which a service's new host directories already have files.

use std::collections::BTreeMap;
use std::sync::Arc;

use access::AccessTarget;
use docker_api::{ApiRequest, ApiResult, percent_encode};
use futures::StreamExt;
use manager::ClusterRequest;
use manager::api::{FoundDirectories, add_prepared_volumes};
use types::slot_data::{FoundDirectory, WRITTEN_BINDINGS_MAX, volume_in};
use types::{Fault, Permission, ServiceSpec};

use super::node_queries::ask_nodes;

/// A node that doesn't respond is left out, with a warning. So is one of release 0.5.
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
        ask_nodes::<BTreeMap<String, FoundDirectory>>(cluster, "", query)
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
            Err(error) => failure = Some(error),
        }
    }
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
        // Most paths are missing on some nodes, or are single files.
        let files = node.runtime.find_files(&path).await.ok().flatten();
        found.extend(files.map(|files| (path, files)));
    }
    Ok(docker_api::json(&found))
}
