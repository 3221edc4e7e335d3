//! `/shoal/swarm/unknown`: the running tasks that the managers don't know.

use std::collections::BTreeSet;
use std::sync::Arc;

use docker_api::object::{Created, ReportedTemplate, UnknownTask, UnknownTasks, UnknownTemplates};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use types::TaskSpec;

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let view = &cluster.view;
    let shown = |(item, reason): (dispatch::UnknownTask, String)| UnknownTask {
        node: item.task.node.map(|node| view.node_name(node)),
        state: item.task.status.state.name().to_owned(),
        service: item.service_name.to_string(),
        reason,
    };
    let tasks = cluster.unknown_tasks().into_iter().map(shown).collect();
    let awaited: Vec<String> =
        view.awaited_workers().iter().map(|node| view.node_name(*node)).collect();
    Ok(docker_api::json(&UnknownTasks { tasks, awaited }))
}

/// The templates that `adopt` would take from nodes, beside the one that the service has now.
pub(crate) async fn templates(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let tasks = cluster.adoptable_tasks_of(&request.parameter)?;
    let service = cluster.view.service(tasks[0].task.service);
    let mut current = service.map(|service| service.spec.task.clone()).unwrap_or_default();
    // Nodes do not store logins, and an adoption keeps the service's.
    current.container.registry_auth = types::RedactedString::default();
    let mut reported: Vec<(&Arc<TaskSpec>, BTreeSet<String>)> = Vec::new();
    for (item, own) in tasks.iter().filter_map(|item| Some((item, item.spec.as_ref()?))) {
        let node = item.task.node.map(|node| cluster.view.node_name(node));
        match reported.iter_mut().find(|(spec, _)| *spec == own) {
            Some((_, nodes)) => nodes.extend(node),
            None => reported.push((own, node.into_iter().collect())),
        }
    }

    let reported = reported.into_iter().map(|(spec, nodes)| ReportedTemplate {
        nodes: nodes.into_iter().collect(),
        task_template: Arc::clone(spec),
    });
    Ok(docker_api::json(&UnknownTemplates {
        task_template: current,
        reported: reported.collect(),
        fingerprint: manager::api::fingerprint(&tasks),
    }))
}

pub(crate) async fn adopt(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let reviewed = Some(request.query.get("fingerprint")).filter(|text| !text.is_empty());
    let id = cluster.adopt_service(&request.parameter, reviewed).await?;
    Ok(docker_api::json(&Created { id: id.to_string(), warnings: None }))
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_unknown(&request.parameter).await?;
    Ok(docker_api::empty())
}
