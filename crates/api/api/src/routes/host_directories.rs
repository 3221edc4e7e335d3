//! Finds the nodes on which a new service's host directories already have files.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Timestamp;
use docker_api::{ApiRequest, ApiResult, percent_encode};
use futures::StreamExt;
use manager::ClusterRequest;
use manager::api::{FoundDirectories, unclaimed_directories};
use types::slot_data::WRITTEN_BINDINGS_MAX;
use types::{Fault, ServiceSpec};

use super::node_queries::ask_nodes;

/// A node that doesn't respond is left out, as is one of release 0.5.
pub(crate) async fn find(
    cluster: &ClusterRequest,
    spec: &ServiceSpec,
) -> Result<FoundDirectories, Fault> {
    let paths = unclaimed_directories(&cluster.view, spec);
    if paths.is_empty() {
        return Ok(FoundDirectories::new());
    }

    let list = percent_encode(&serde_json::json!(paths).to_string());
    let query = format!("/shoal/node/directories?paths={list}");
    let responses = ask_nodes::<BTreeMap<String, u64>>(cluster, "", query)?;
    let responses = responses.filter_map(|response| std::future::ready(response.ok()));
    let asked_for = |changed: BTreeMap<String, u64>| {
        let found = |path: &String| Some((path.clone(), Timestamp(*changed.get(path)?)));
        paths.iter().filter_map(found).collect()
    };
    Ok(responses.map(|(node, changed)| (node, asked_for(changed))).collect().await)
}

pub(crate) async fn with_files(node: Arc<node::Node>, request: ApiRequest) -> ApiResult {
    let paths: Vec<String> = serde_json::from_str(request.query.get("paths"))
        .map_err(|error| Fault::invalid("paths", format!("is no JSON list of paths: {error}")))?;
    if paths.len() > WRITTEN_BINDINGS_MAX {
        return Err(Fault::invalid("paths", format!("at most {WRITTEN_BINDINGS_MAX} are allowed")));
    }

    let mut found = BTreeMap::new();
    for path in paths {
        let changed = node.runtime.last_change_of_files(&path).await;
        found.extend(changed.ok().flatten().map(|changed| (path, changed.0)));
    }
    Ok(docker_api::json(&found))
}
