//! Chooses the services that a deploy from Git removes last. Nobody watches such a deploy, so they
//! stay until their replacements work, unless the two can't run side by side.

use std::collections::BTreeSet;

use docker_api::object::Service;
use types::{MountKind, ServiceSpec};

use crate::client::Daemon;
use crate::commands::stack::plan::DeployPlan;
use crate::error::CliError;

/// Takes the services out of `pruned` that can keep running during the deploy.
pub(super) async fn take_deferred(
    daemon: &mut Daemon,
    plan: &DeployPlan,
    pruned: &mut Vec<String>,
) -> Result<Vec<String>, CliError> {
    let mut wanted = BTreeSet::new();
    for change in &plan.services {
        let held = change.old.as_ref().map(|old| claims(&old.spec)).unwrap_or_default();
        wanted.extend(claims(&change.spec).difference(&held).cloned());
    }

    let mut deferred = Vec::new();
    for name in std::mem::take(pruned) {
        let service: Service = daemon.get(&format!("/services/{name}")).await?;
        if claims(&service.spec).is_disjoint(&wanted) {
            deferred.push(name);
        } else {
            pruned.push(name);
        }
    }
    Ok(deferred)
}

/// The ports, data and routes that a service can't share with its replacement.
fn claims(spec: &ServiceSpec) -> BTreeSet<String> {
    let ports = spec.ports().iter().filter(|port| port.published != 0);
    let mut claims: BTreeSet<_> = ports.map(|port| format!("port {}", port.published)).collect();
    claims.extend(spec.all_writable_data().iter().map(|data| data.name.to_string()));
    let mounts = spec.task.container.mounts.iter();
    let attached = mounts.filter(|mount| mount.kind == MountKind::Cluster && !mount.read_only);
    claims.extend(attached.map(|mount| format!("CSI volume {}", mount.source)));

    for (key, value) in &spec.labels {
        if key == types::web::HTTP {
            let routes = types::web::items(value).filter_map(|it| it.split(':').next());
            claims.extend(routes.map(|it| format!("route {it}")));
        } else if key.starts_with("traefik.http.") {
            claims.insert(key.split('.').take(4).collect::<Vec<_>>().join("."));
        }
    }
    claims
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_cannot_share_ports_routes_or_writable_data() {
        let text = r#"{
            "Labels": {"shoal.http": "a.test", "tier": "web"},
            "EndpointSpec": {"Ports": [{"TargetPort": 1, "PublishedPort": 81}, {"TargetPort": 2}]},
            "TaskTemplate": {"ContainerSpec": {"Mounts": [
                {"Type": "volume", "Source": "db", "Target": "/a"},
                {"Type": "volume", "Source": "assets", "Target": "/b", "ReadOnly": true}
            ]}}
        }"#;
        let spec: ServiceSpec = serde_json::from_str(text).unwrap();
        assert_eq!(Vec::from_iter(claims(&spec)), ["port 81", "route a.test", "volume db"]);
    }
}
