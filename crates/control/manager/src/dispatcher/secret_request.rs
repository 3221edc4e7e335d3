//! Builds the request for a secret driver, with the same fields and numbers as Swarm's.

use serde_json::{Value as Json, json};
use state::Snapshot;
use types::{EndpointMode, PortProtocol, PortSpec, PublishMode, ServiceSpec};

use super::secret_calls::FetchTarget;
use crate::api::find::task_name;

/// Returns the driver's name and the request, or `None` if the task or the secret is gone.
pub(super) fn build(view: &Snapshot, target: FetchTarget) -> Option<(String, Json)> {
    let task = view.task(target.task)?;
    let service = &view.service(task.service)?.spec;
    let container = &view.revision(task.service, task.revision)?.spec.container;
    // After a rollback, the task refers to an old version. The current labels still apply.
    let secret = &view.data(view.content(target.secret)?.id)?.spec;

    let mut request = without_defaults(json!({
        "SecretName": secret.name,
        "SecretLabels": secret.labels,
        "ServiceHostname": container.hostname,
        "ServiceID": task.service.to_string(),
        "ServiceName": service.name,
        "ServiceLabels": service.labels,
        "TaskID": task.id.to_string(),
        "TaskName": format!("{}.{}", task_name(view, task), task.id),
        "TaskImage": container.image,
        "NodeID": target.node.to_string(),
    }));
    if service.endpoint.is_some() {
        request["ServiceEndpointSpec"] = endpoint(service);
    }
    Some((secret.driver_name()?.to_owned(), request))
}

fn endpoint(service: &ServiceSpec) -> Json {
    without_defaults(json!({
        "Mode": u8::from(service.endpoint_mode() == EndpointMode::Dnsrr),
        "Ports": service.ports().iter().map(port).collect::<Json>(),
    }))
}

fn port(port: &PortSpec) -> Json {
    let protocol = match port.protocol {
        PortProtocol::Tcp => 0,
        PortProtocol::Udp => 1,
        PortProtocol::Sctp => 2,
    };
    without_defaults(json!({
        "Name": port.name,
        "Protocol": protocol,
        "TargetPort": port.target,
        "PublishedPort": port.published,
        "PublishMode": u8::from(port.mode == PublishMode::Host),
    }))
}

/// Swarm leaves out the fields that are zero or empty.
fn without_defaults(mut object: Json) -> Json {
    let defaults = [json!(0), json!(""), json!([]), json!({})];
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !defaults.contains(value));
    }
    object
}
