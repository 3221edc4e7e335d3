//! `/tasks`: lists and inspects tasks. Lists are streamed, so even a million tasks are never in
//! memory at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use docker_api::{ApiRequest, ApiResult, Filters};
use manager::ClusterRequest;
use manager::api::find;
use manager::api::tasks::is_up_to_date;
use state::Snapshot;
use types::{ErrorCode, Fault, NodeId, ServiceId, Task, TaskState};

use super::objects;
use crate::token_access;
use crate::viewer;

const FILTERS: &[&str] =
    &["_up-to-date", "desired-state", "id", "label", "name", "node", "runtime", "service"];

pub(crate) async fn get(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let task = find::task(&cluster.view, &request.parameter)?;
    Ok(docker_api::json(&for_caller(&cluster.view, &cluster.caller, task)))
}

fn for_caller(view: &Snapshot, caller: &types::Caller, task: &Task) -> docker_api::object::Task {
    let mut shown = objects::task(view, task);
    let stack = view.service(task.service).and_then(|service| service.spec.stack());
    if !access::allows(caller, types::Permission::Deploy, stack) {
        shown.spec = Arc::new(types::public_spec::task_spec(&shown.spec));
        for network in shown.networks_attachments.iter_mut().map(|it| &mut it.network.spec) {
            network.labels = viewer::resource_labels_for(caller, &network.labels).into_owned();
        }
    }
    shown
}

pub(crate) async fn list(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let view = cluster.view;
    let caller = cluster.caller;
    let wanted = TaskFilters::resolve(&view, request.query.filters(FILTERS)?)?;
    let is_visible = |task: &Task| {
        let is_own =
            |service: &Arc<types::Service>| token_access::is_visible(&caller, &service.spec.labels);
        token_access::sees_cluster(&caller) || view.service(task.service).is_some_and(is_own)
    };
    let listed = |task: &&Arc<Task>| is_visible(task) && wanted.matches(&view, &caller, task);
    let tasks: Vec<Arc<Task>> = match (wanted.services.is_empty(), wanted.nodes.is_empty()) {
        (false, _) => {
            let of_services = wanted.services.iter().flat_map(|id| view.tasks_of_service(*id));
            of_services.filter(listed).cloned().collect()
        }
        (true, false) => {
            let on_nodes = wanted.nodes.iter().flat_map(|id| view.tasks_on_node(*id));
            on_nodes.filter(listed).cloned().collect()
        }
        (true, true) => view.tasks().filter(listed).cloned().collect(),
    };

    // A command that waits has to tell a finished task from one that has been replaced.
    let shows_stored = request.query.flag("storedState");
    Ok(docker_api::list(tasks.into_iter().map(move |task| {
        let mut shown = for_caller(&view, &caller, &task);
        if shows_stored && shown.job_iteration.is_none() {
            task.desired.name().clone_into(&mut shown.desired_state);
        }
        shown
    })))
}

/// The filters of a task list, with their references resolved.
struct TaskFilters {
    filters: Filters,
    services: BTreeSet<ServiceId>,
    nodes: BTreeSet<NodeId>,
    desired: Vec<TaskState>,
    up_to_date: Option<bool>,
}

impl TaskFilters {
    /// # Errors
    /// A service, node or state that is named does not exist.
    fn resolve(view: &Snapshot, filters: Filters) -> Result<Self, Fault> {
        let service = |text: &String| find::service(view, text).map(|service| service.id);
        let node = |text: &String| find::node(view, text).map(|node| node.id);
        let state = |text: &String| {
            let found = TaskState::from_name(&text.to_ascii_lowercase());
            let message = || format!("invalid filter 'desired-state={text}'");
            found.ok_or_else(|| Fault::new(ErrorCode::Invalid, message()))
        };
        Ok(Self {
            services: filters.values("service").iter().map(service).collect::<Result<_, _>>()?,
            nodes: filters.values("node").iter().map(node).collect::<Result<_, _>>()?,
            desired: filters.values("desired-state").iter().map(state).collect::<Result<_, _>>()?,
            up_to_date: filters.flag("_up-to-date")?,
            filters,
        })
    }

    fn matches(&self, view: &Snapshot, caller: &types::Caller, task: &Task) -> bool {
        let is_of_job =
            view.service(task.service).is_some_and(|service| service.spec.mode.is_job());
        // Docker lists tasks that are to be removed as shut down.
        let desired = match objects::desired_of(task, is_of_job) {
            TaskState::Remove => TaskState::Shutdown,
            desired => desired,
        };
        let labels = || {
            let service = view.service(task.service);
            let labels = service.map(|service| viewer::labels_for(caller, &service.spec.labels));
            labels.is_some_and(|labels| self.filters.labels("label", &labels))
        };
        (self.nodes.is_empty() || task.node.is_some_and(|node| self.nodes.contains(&node)))
            && (self.services.is_empty() || self.services.contains(&task.service))
            && (self.desired.is_empty() || self.desired.contains(&desired))
            && self.filters.prefix("id", &task.id.to_string())
            && (self.filters.values("name").is_empty()
                || self.filters.prefix("name", &find::task_name(view, task)))
            && self.filters.exact("runtime", "container")
            && (self.filters.values("label").is_empty() || labels())
            && self.up_to_date.is_none_or(|wanted| wanted == is_up_to_date(view, task))
    }
}
