//! Decides which routes and objects a caller without the admin role can reach.
//!
//! A route that isn't listed here needs the admin role. What a deploy token may store is checked
//! again for every change, in `access::authorize_changes`.

use access::{AccessTarget, allows, is_shared_with_caller};
use docker_api::ApiRequest;
use manager::ClusterRequest;
use manager::api::containers::by_any_name;
use manager::api::{Problem, ProblemKind, find};
use types::{Caller, ErrorCode, Fault, Labels, Permission, SecretOrConfigKind, Task, labels};

use crate::router::Route;
use crate::routes::cluster::explain::{self, Subject};
use crate::routes::cluster::secrets_and_configs;

/// How a route is limited to the caller's stacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// It reveals nothing about any stack.
    Public,
    /// It covers the whole cluster, so the token must too.
    AllStacks,
    /// The handler filters its list, or checks the new object or the container.
    InHandler,
    /// The path names an object of this kind.
    Service,
    Task,
    Network,
    File(SecretOrConfigKind),
    Stack,
    /// The path names a volume, whose backups the request is about.
    Backups,
    /// The path or the query names services or tasks.
    ServiceOrTask,
    /// The path names any object that can be explained.
    Explained,
}

fn rule(route: &Route) -> Option<Rule> {
    // A preview is for those who may run its command.
    Some(match route.pattern.trim_start_matches(docker_api::object::PREVIEW_ROOT) {
        "/_ping"
        | "/version"
        | "/info"
        | "/auth"
        | "/nodes"
        | "/nodes/{}"
        | "/shoal/web/ca"
        | "/shoal/sign-out"
        | "/distribution/{}/json" => Rule::Public,
        _ if route.permission == Permission::Open => Rule::Public,
        "/events"
        | "/shoal/usage"
        | "/shoal/web/stats"
        | "/shoal/nodes/{}/paths"
        | "/shoal/explain/volume/{}"
        | "/shoal/explain/node/{}" => Rule::AllStacks,
        "/services" | "/services/create" | "/tasks" | "/networks" | "/networks/"
        | "/networks/create" | "/secrets" | "/secrets/create" | "/configs" | "/configs/create"
        | "/shoal/web" => Rule::InHandler,
        "/shoal/web/logs" | "/shoal/overview" | "/shoal/overview/tasks" => Rule::InHandler,
        "/shoal/audit" | "/shoal/problems" | "/shoal/progress" => Rule::InHandler,
        "/shoal/stacks" | "/shoal/volumes" => Rule::InHandler,
        "/shoal/volumes/{}/backup"
        | "/shoal/volumes/{}/backups"
        | "/shoal/volumes/{}/cancel"
        | "/shoal/volumes/{}/restore"
        | "/shoal/volumes/{}/verify" => Rule::Backups,
        "/shoal/web/{}/renew" | "/shoal/explain/host/{}" | "/containers/json" => Rule::InHandler,
        "/containers/{}/json"
        | "/containers/{}/logs"
        | "/containers/{}/stats"
        | "/containers/{}/archive"
        | "/containers/{}/exec"
        | "/containers/{}/resize"
        | "/shoal/containers/{}/run"
        | "/shoal/containers/{}/port-forward"
        | "/exec/{}/start"
        | "/exec/{}/resize"
        | "/exec/{}/json" => Rule::InHandler,
        "/services/{}"
        | "/services/{}/logs"
        | "/services/{}/update"
        | "/shoal/services/{}/changes"
        | "/shoal/services/{}/history"
        | "/shoal/services/{}/progress"
        | "/shoal/services/{}/rollback"
        | "/shoal/services/{}/promote"
        | "/shoal/services/{}/run"
        | "/shoal/services/{}/one-off"
        | "/shoal/services/{}/rebalance"
        | "/shoal/explain/service/{}" => Rule::Service,
        "/tasks/{}" | "/tasks/{}/logs" => Rule::Task,
        "/shoal/explain/task/{}" | "/shoal/logs" => Rule::ServiceOrTask,
        "/shoal/explain/any/{}" => Rule::Explained,
        "/networks/{}" => Rule::Network,
        "/secrets/{}" | "/secrets/{}/update" | "/shoal/secrets/{}/compare" => {
            Rule::File(SecretOrConfigKind::Secret)
        }
        "/configs/{}" | "/configs/{}/update" | "/shoal/configs/{}/compare" => {
            Rule::File(SecretOrConfigKind::Config)
        }
        "/shoal/explain/stack/{}" => Rule::Stack,
        pattern if pattern.starts_with("/shoal/stacks/{}") => Rule::Stack,
        _ => return None,
    })
}

/// The lowest role that may use a route.
fn required_permission(route: &Route) -> Permission {
    // These reveal environment variables, or make a manager connect to any registry.
    let needs_deploy = [
        "/auth",
        "/containers/json",
        "/shoal/services/{}/history",
        "/distribution/{}/json",
        "/containers/{}/json",
        "/exec/{}/json",
    ];
    match rule(route) {
        None => Permission::Admin,
        Some(Rule::Backups) => Permission::Deploy,
        Some(_) if needs_deploy.contains(&route.pattern) => Permission::Deploy,
        Some(_) => route.permission,
    }
}

/// Checks what can be decided without the cluster's state.
pub(crate) fn check_route(caller: &Caller, route: &Route) -> Result<(), Fault> {
    let required = required_permission(route);
    if caller.grants.highest().0 < required {
        return access::authorize(caller, required, AccessTarget::None);
    }
    if rule(route) == Some(Rule::AllStacks) && !allows(caller, required, None) {
        let message = format!(
            "Permission denied: {} is limited to its stacks, but this covers the cluster",
            caller.name
        );
        return Err(Fault::new(ErrorCode::PermissionDenied, message));
    }
    Ok(())
}

/// Checks that the objects which a request names are in the caller's stacks.
pub(crate) fn check_objects(
    cluster: &ClusterRequest,
    route: &Route,
    request: &ApiRequest,
) -> Result<(), Fault> {
    cluster.confirm_token()?;
    let caller = &cluster.caller;
    let required = required_permission(route);
    if allows(caller, required, None) {
        return Ok(());
    }

    let view = &cluster.view;
    let name = request.parameter.as_str();
    let check = |name: &str, stack: Option<&str>| {
        access::authorize(caller, required, AccessTarget::One { name, stack })
    };
    let check_unless_shared = |labels: &Labels| match request.method().is_safe()
        && is_shared_with_caller(caller, required, labels)
    {
        true => Ok(()),
        false => check(name, stack_of(labels)),
    };
    match rule(route) {
        Some(Rule::Public | Rule::InHandler) => Ok(()),
        Some(Rule::Service) => check(name, find::service(view, name)?.spec.stack()),
        Some(Rule::Network) => check_unless_shared(&find::network(view, name)?.spec.labels),
        Some(Rule::File(kind)) => {
            check_unless_shared(&secrets_and_configs::resolve(view, kind, name)?.spec.labels)
        }
        Some(Rule::Stack) => check(name, Some(name)),
        Some(Rule::Backups) => {
            access::authorize_backups(view, caller, name.split('@').next().unwrap_or(name))
        }
        // The other rules are only for routes that read.
        _ if required > Permission::View => check(route.pattern, None),
        Some(Rule::Task) => check_task(cluster, find::task(view, name)?),
        Some(Rule::ServiceOrTask) if name.is_empty() => {
            request.query.all("target").try_for_each(|it| check_service_or_task(cluster, it))
        }
        Some(Rule::ServiceOrTask) => check_service_or_task(cluster, name),
        Some(Rule::Explained) => match explain::subject_named(cluster, name) {
            Some(Subject::Stack) => check_stack(&cluster.caller, name, Some(name)),
            // Only the caller's own routes are searched.
            Some(Subject::Host) => Ok(()),
            Some(Subject::Volume) => check_stack(&cluster.caller, name, None),
            _ => check_service_or_task(cluster, name),
        },
        Some(Rule::AllStacks) | None => check_stack(&cluster.caller, route.pattern, None),
    }
}

/// Handlers resolve such a name in different orders, so everything that it can mean is checked.
fn check_service_or_task(cluster: &ClusterRequest, name: &str) -> Result<(), Fault> {
    let view = &cluster.view;
    if view.nodes().any(|node| node.hostname() == name) && view.service_by_name(name).is_none() {
        return check_stack(&cluster.caller, name, None);
    }
    let tasks =
        [find::task(view, name).ok(), find::task_by_name(view, name), by_any_name(view, name).ok()];
    tasks.iter().flatten().try_for_each(|task| check_task(cluster, task))?;
    match find::service(view, name) {
        Ok(service) => check_stack(&cluster.caller, name, service.spec.stack()),
        Err(_) if tasks.iter().any(Option::is_some) => Ok(()),
        Err(fault) => Err(fault),
    }
}

pub(crate) fn check_task(cluster: &ClusterRequest, task: &Task) -> Result<(), Fault> {
    let stack = cluster.view.service(task.service).and_then(|service| service.spec.stack());
    check_stack(&cluster.caller, "that task", stack)
}

pub(crate) fn check_stack(caller: &Caller, name: &str, stack: Option<&str>) -> Result<(), Fault> {
    access::authorize(caller, Permission::View, AccessTarget::One { name, stack })
}

pub(crate) fn stack_of(labels: &Labels) -> Option<&str> {
    labels.get(labels::STACK).map(String::as_str)
}

/// Returns `true` if the caller may view the service with these labels.
pub(crate) fn is_visible(caller: &Caller, labels: &Labels) -> bool {
    allows(caller, Permission::View, stack_of(labels))
}

/// Returns `true` if the caller may view all stacks, and the objects outside them.
pub(crate) fn sees_cluster(caller: &Caller) -> bool {
    allows(caller, Permission::View, None)
}

/// Returns `true` if the problem concerns the caller's stacks or its own token.
pub(crate) fn sees_problem(cluster: &ClusterRequest, problem: &Problem) -> bool {
    let ClusterRequest { view, caller, .. } = cluster;
    // Without a leader, an empty list would be no proof that the stacks are healthy.
    if sees_cluster(caller) || problem.kind == ProblemKind::NoLeader {
        return true;
    }

    let name = problem.subject.name.as_str();
    let mut own = view.services().filter(|service| is_visible(caller, &service.spec.labels));
    match problem.subject.kind {
        "service" => {
            view.service_by_name(name).is_some_and(|it| is_visible(caller, &it.spec.labels))
        }
        "stack" => allows(caller, Permission::View, Some(name)),
        "token" => caller.token_name() == Some(name),
        "volume" => {
            view.volume(&problem.subject.id).is_some_and(|it| access::sees_volume(view, caller, it))
        }
        "certificate" => own.any(|service| {
            let routes = service.spec.web(view.label_dialect()).unwrap_or_default().routes;
            routes.iter().any(|route| route.host == name)
        }),
        _ => false,
    }
}

/// Like [`is_visible`], for a network, secret or config.
pub(crate) fn is_visible_or_shared(caller: &Caller, labels: &Labels) -> bool {
    is_visible(caller, labels) || is_shared_with_caller(caller, Permission::View, labels)
}

#[cfg(test)]
mod tests {
    use types::{CallerTransport, Grants, StackScope};

    use super::*;

    /// Every route that a caller other than an administrator may use, after the first of the
    /// callers below that may. `all` is a view token for all stacks.
    const ALLOWED: &str = "
        nobody GET /_ping /shoal/sign-in /shoal/sign-in/callback/{}
        nobody POST /shoal/sign-in/begin /shoal/sign-in/finish
        view POST /shoal/sign-out
        deploy GET /shoal/audit
        view GET /version /info /nodes /nodes/{} /shoal/web /shoal/web/ca
        view GET /services /services/{} /services/{}/logs /tasks /tasks/{} /tasks/{}/logs
        view GET /shoal/logs /shoal/explain/service/{} /shoal/explain/task/{} /shoal/explain/any/{}
        view GET /networks /networks/ /networks/{} /secrets /secrets/{} /configs /configs/{}
        view GET /containers/{}/logs /containers/{}/stats /shoal/web/logs
        view GET /shoal/problems /shoal/stacks /shoal/progress /shoal/services/{}/progress
        view POST /shoal/stacks/{}/check
        view GET /shoal/explain/stack/{} /shoal/explain/host/{}
        view GET /shoal/overview /shoal/overview/tasks
        view GET /shoal/volumes
        all GET /events /shoal/usage /shoal/explain/volume/{}
        all GET /shoal/web/stats /shoal/explain/node/{} /shoal/nodes/{}/paths
        deploy GET /shoal/services/{}/history /distribution/{}/json
        deploy GET /containers/{}/json /containers/{}/archive /exec/{}/json
        deploy GET /shoal/services/{}/one-off /shoal/volumes/{}/backups
        deploy POST /shoal/volumes/{}/backup /shoal/volumes/{}/cancel /shoal/volumes/{}/restore
        deploy POST /shoal/volumes/{}/verify
        deploy POST /shoal/services/{}/one-off /shoal/containers/{}/run /containers/{}/resize
        deploy POST /shoal/containers/{}/port-forward /shoal/services/{}/promote
        deploy GET /containers/json /shoal/stacks/{}/source /shoal/stacks/{}/specs
        deploy POST /auth /shoal/web/{}/renew /shoal/stacks/{}/begin /shoal/stacks/{}/finish
        deploy DELETE /shoal/stacks/{} /shoal/stacks/{}/services
        view GET /shoal/stacks/{}/follow /shoal/stacks/{}/history
        deploy GET /shoal/stacks/{}/inputs /shoal/stacks/{}/rollback
        deploy POST /shoal/stacks/{}/restore /shoal/stacks/{}/deploy /shoal/stacks/{}/outcome
        view GET /shoal/stacks/{}/status
        deploy POST /shoal/stacks/{}/sync /shoal/stacks/{}/unfollow
        deploy PUT /containers/{}/archive
        deploy POST /containers/{}/exec /exec/{}/start /exec/{}/resize
        deploy POST /services/create /services/{}/update /networks/create /shoal/stacks/{}/rollback
        deploy POST /shoal/services/{}/rollback /shoal/services/{}/run /shoal/services/{}/rebalance
        deploy POST /secrets/create /secrets/{}/update /shoal/secrets/{}/compare
        deploy POST /configs/create /configs/{}/update /shoal/configs/{}/compare
        deploy DELETE /services/{} /networks/{} /secrets/{} /configs/{}
        view GET /shoal/services/{}/changes
        deploy DELETE /shoal/preview/services/{} /shoal/preview/shoal/stacks/{}
        deploy DELETE /shoal/preview/secrets/{} /shoal/preview/configs/{} /shoal/preview/networks/{}
        deploy POST /shoal/preview/services/{}/update /shoal/preview/shoal/services/{}/rollback
        deploy POST /shoal/preview/secrets/{}/update /shoal/preview/configs/{}/update
    ";

    #[test]
    fn every_route_admits_exactly_its_callers() {
        let mut listed = std::collections::BTreeMap::new();
        for line in ALLOWED.trim().lines() {
            let words: Vec<_> = line.split_whitespace().collect();
            listed.extend(words[2..].iter().map(|path| (format!("{} {path}", words[1]), words[0])));
        }
        let shop = |role| (role, StackScope::from_list(["shop".to_owned()]));
        let view_all = (Permission::View, StackScope::All);
        let callers = [
            (vec![], &["nobody"][..]),
            (vec![shop(Permission::View)], &["nobody", "view"]),
            (vec![view_all.clone()], &["nobody", "view", "all"]),
            (vec![shop(Permission::Deploy)], &["nobody", "view", "deploy"]),
            (vec![shop(Permission::Deploy), view_all], &["nobody", "view", "all", "deploy"]),
            (
                vec![(Permission::Admin, StackScope::All)],
                &["nobody", "view", "all", "deploy", "admin"],
            ),
        ];
        for route in crate::routes::table().rows() {
            let key = format!("{} {}", route.method, route.pattern);
            let group = listed.remove(&key).unwrap_or("admin");
            for (grants, groups) in callers.clone() {
                let grants = Grants::from_iter(grants);
                let caller = Caller {
                    name: "ci".into(),
                    groups: Vec::new(),
                    via: CallerTransport::Token,
                    grants,
                };
                assert_eq!(
                    check_route(&caller, route).is_ok(),
                    groups.contains(&group),
                    "{key}: {caller:?}"
                );
            }
        }
        assert!(listed.is_empty(), "no such routes: {listed:?}");
    }
}
