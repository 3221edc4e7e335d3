//! Derives what the nodes need for held updates, autoscaling and sleep: orders for load reports,
//! and the tasks behind preview names.

use std::net::IpAddr;
use std::sync::Arc;

use state::Snapshot;
use types::delivery::{LoadOrder, ScaleTarget};
use types::web::{HTTP_PREVIEW, RouteAction, RouteTarget, WebPart, WebRoute};
use types::{FailureAction, Service, ServiceId, ServiceSpec, UpdateState};

/// Returns what the nodes should measure for this service, if anything.
#[must_use]
pub fn load_order(view: &Snapshot, service: &Service) -> Option<LoadOrder> {
    let spec = &service.spec;
    let is_on = service.is_asleep() || service.wanted_replicas().is_some_and(|count| count > 0);
    if !is_on {
        return None;
    }

    let is_judged = service.hold().is_some_and(|hold| hold.phase.serves_new_tasks());
    let is_judged = is_judged || is_rolling_update_judged(view, service);
    // Blue-green and rolling updates are compared with the traffic before them.
    let counts_errors = (is_judged || spec.blue_green().is_some() || judges_rolling_updates(spec))
        && spec.uses_proxy(view.label_dialect());
    // A label that an earlier release has stored has no effect until the next deploy.
    let scale = service.delivery.scale;
    let target = scale.and_then(|_| spec.scale_policy()).map(|policy| policy.target);

    let order = LoadOrder {
        counts_errors,
        is_judged: is_judged && counts_errors,
        measures_requests: matches!(target, Some(ScaleTarget::Requests(_))),
        measures_cpu: matches!(target, Some(ScaleTarget::Cpu(_))),
        may_sleep: scale.is_some() && spec.sleep_after().is_some(),
    };
    (order != LoadOrder::default()).then_some(order)
}

/// `true` during a rolling update that is rolled back if its new tasks fail the proxy's requests.
#[must_use]
pub fn is_rolling_update_judged(view: &Snapshot, service: &Service) -> bool {
    judges_rolling_updates(&service.spec)
        && service.update.as_ref().is_some_and(|update| update.state == UpdateState::Updating)
        && service.hold().is_none()
        && service.baseline().is_some()
        && service.spec.uses_proxy(view.label_dialect())
}

/// A canary or a blue-green update has been judged before it goes live.
fn judges_rolling_updates(spec: &ServiceSpec) -> bool {
    spec.update.as_ref().is_some_and(|config| config.failure_action == FailureAction::Rollback)
        && spec.canary().is_none()
        && spec.blue_green().is_none()
}

/// Returns `true` if the service's preview name has tasks of its own. Between updates, it reaches
/// the same tasks as the other names.
#[must_use]
pub fn has_preview_tasks(service: &Service) -> bool {
    service.hold().is_some() && service.spec.labels.contains_key(HTTP_PREVIEW)
}

/// The proxy treats the new tasks as a service with this ID, so previews aren't judged.
fn preview_id(service: ServiceId) -> String {
    format!("{service}/preview")
}

/// Every node is sent these, because a node without a proxy still measures CPU.
#[must_use]
pub fn delivery_parts(view: &Snapshot, service: &Service) -> Vec<WebPart> {
    let load = |order| WebPart::Load { service: service.id.to_string(), order };
    let preview = has_preview_tasks(service).then(|| WebPart::Backends {
        service: preview_id(service.id),
        tasks: preview_tasks(view, service),
    });
    load_order(view, service).map(load).into_iter().chain(preview).collect()
}

fn preview_tasks(view: &Snapshot, service: &Service) -> Vec<(String, IpAddr)> {
    view.tasks_of_service(service.id)
        .filter(|it| view.phase(it).is_running() && view.is_new_task(it))
        .filter_map(|it| Some((it.id.to_string(), it.network.as_ref()?.mesh.as_ref()?.v4?.into())))
        .collect()
}

/// During a rolling update that changes the routes' ports, says whether they still lead to the old
/// ones. They do until a new task listens.
#[must_use]
pub fn uses_old_ports(view: &Snapshot, service: &Service) -> Option<bool> {
    let dialect = view.label_dialect();
    let baseline = service.baseline().filter(|it| it.was_listening && service.hold().is_none())?;
    let old = view.baseline_spec(service).filter(|old| old.labels != service.spec.labels)?;
    let ports = |spec: &ServiceSpec| spec.web(dialect).unwrap_or_default().target_ports();

    let mut new = view.tasks_of_service(service.id).filter(|it| it.revision > baseline.revision);
    (ports(&old) != ports(&service.spec)).then(|| !new.any(|task| view.is_listening(task)))
}

/// Which spec's ports a service's routes lead to.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Serving {
    #[default]
    Newest,
    /// The spec that serves during a held update.
    Held(Arc<ServiceSpec>),
    /// A rolling update changes the ports. This is the old spec, until a new task listens.
    ChangingPorts(Option<Arc<ServiceSpec>>),
}

impl Serving {
    pub(crate) fn of(view: &Snapshot, id: ServiceId) -> Self {
        let Some(service) = view.service(id) else { return Self::Newest };
        if service.hold().is_some() {
            return Self::Held(view.serving_spec(service));
        }
        match uses_old_ports(view, service) {
            Some(true) => Self::ChangingPorts(view.baseline_spec(service)),
            Some(false) => Self::ChangingPorts(None),
            None => Self::Newest,
        }
    }

    pub(crate) fn depends_on_tasks(&self) -> bool {
        matches!(self, Self::ChangingPorts(_))
    }
}

/// Returns the target of a route that forwards to `port` according to the service's newest spec.
pub(crate) fn target(view: &Snapshot, id: ServiceId, route: &WebRoute, port: u16) -> RouteTarget {
    let serving = match Serving::of(view, id) {
        Serving::Newest => None,
        Serving::Held(spec) => Some(spec),
        Serving::ChangingPorts(old) => old.filter(|_| !route.is_preview),
    };
    let Some(serving) = serving else { return RouteTarget::Service { id: id.to_string(), port } };
    if route.is_preview {
        return RouteTarget::Service { id: preview_id(id), port };
    }

    // The old tasks keep listening on their own port.
    let serving = serving.web(view.label_dialect()).unwrap_or_default();
    let all = serving.routes.iter().chain(&serving.hostless);
    let same = all.filter(|it| it.host == route.host && it.path == route.path);
    let same = same.min_by_key(|it| (it.rule != route.rule, it.router != route.router));
    let port = match same.map(|it| &it.action) {
        Some(RouteAction::Forward(stable)) => *stable,
        _ => port,
    };
    RouteTarget::Service { id: id.to_string(), port }
}
