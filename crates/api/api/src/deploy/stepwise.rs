//! Sends a plan object by object while the cluster is being upgraded, because its leader may be of
//! the previous release. Nobody resumes such a deploy.

use std::collections::BTreeSet;
use std::sync::Arc;

use docker_api::object::{AcceptedDeploy, DeployRequest, DeploySteps, Service, Stack, StackCheck};
use docker_api::{ApiRequest, WARNING_HEADER, parse_error_response, percent_encode};
use http::{HeaderMap, HeaderValue, Method, Request, header};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use types::labels::STACK_RULES;
use types::{Caller, ErrorCode, Fault, RedactedString, ServiceSpec};

use crate::caller::caller_of;
use crate::server::ApiServer;

/// The previous release refuses a larger request.
const CHECKED_BYTES_MAX: usize = 7 << 20;

struct Sender {
    server: ApiServer,
    caller: Arc<Caller>,
    /// Those of the client's request, which has the ID of the deploy.
    headers: HeaderMap,
    warnings: Vec<String>,
}

pub(super) async fn send(
    server: ApiServer,
    request: ApiRequest,
    plan: DeployRequest,
) -> Result<AcceptedDeploy, Fault> {
    let DeployRequest { steps, record, logins, is_atomic, .. } = plan;
    if is_atomic {
        let fault = Fault::invalid("--atomic", "needs every manager to be upgraded");
        return Err(fault.hint("finish the upgrade, or deploy without it"));
    }
    let cluster = server.cluster().await?;
    let caller = caller_of(request.extensions());
    let mut known = cluster.request(cluster.snapshot(), caller.clone());
    known.deploy = crate::forward::deploy_of(request.headers())?;
    known.posted_deploy(&request.parameter)?;

    let mut headers = request.headers().clone();
    headers.remove(header::CONTENT_LENGTH);
    let mut sender = Sender { server, caller: Arc::new(caller), headers, warnings: Vec::new() };
    let path = format!("/shoal/stacks/{}", percent_encode(&request.parameter));
    if serde_json::json!(steps).to_string().len() <= CHECKED_BYTES_MAX {
        let check: StackCheck = sender.post("", &format!("{path}/check"), &steps, None).await?;
        sender.warnings = check.warnings;
    }
    let stack: Stack = sender.post("", &format!("{path}/begin"), &record, None).await?;

    sender.warnings.extend(steps.pruned_last.iter().map(|name| {
        format!("service {name} is only pruned by a deploy after the upgrade of all managers")
    }));
    sender.send_steps(steps, |name| logins.get(name).cloned()).await.map_err(|fault| {
        let message = format!("the deploy is incomplete: {fault}");
        Fault::new(ErrorCode::Internal, message).hint("run it again to finish it")
    })?;
    Ok(AcceptedDeploy { stack, warnings: sender.warnings, is_supervised: false })
}

impl Sender {
    async fn send_steps(
        &mut self,
        steps: DeploySteps,
        login_of: impl Fn(&str) -> Option<RedactedString>,
    ) -> Result<(), Fault> {
        // First, because a renamed service wants its ports again.
        for name in &steps.pruned {
            self.request("", Method::DELETE, &service_path(name), Vec::new(), None).await?;
        }
        for (kind, body) in &steps.resources {
            let name = body["Name"].as_str().unwrap_or_default();
            let known = match kind.as_str() {
                "secrets" | "configs" => self.find_file(kind, name).await,
                _ => None,
            };
            let path = match known {
                Some((id, version)) => format!("/{kind}/{id}/update?version={version}"),
                None => format!("/{kind}/create"),
            };
            let line = format!("{} {name}", kind.trim_end_matches('s'));
            let _: Value = self.post(&line, &path, body, None).await?;
        }

        let mut services = Vec::new();
        for (spec, _) in steps.services.into_iter().filter(|(_, is_sent)| *is_sent) {
            let is_new = self.get::<Value>(&service_path(&spec.name)).await.is_err();
            services.push((spec, is_new));
        }
        create_services_before_their_jobs(&mut services);
        for (spec, is_new) in services {
            let login = login_of(&spec.name);
            self.send_service(spec, is_new, login).await?;
        }
        for (name, rules) in steps.relabelled {
            let live: Service = self.get(&service_path(&name)).await?;
            let mut spec = Arc::unwrap_or_clone(live.spec);
            spec.labels.insert(STACK_RULES.to_owned(), rules);
            self.send_service(spec, false, None).await?;
        }
        Ok(())
    }

    async fn send_service(
        &mut self,
        mut spec: ServiceSpec,
        is_new: bool,
        login: Option<RedactedString>,
    ) -> Result<(), Fault> {
        let container = &mut spec.task.container;
        for (kind, files) in
            [("secrets", &mut container.secrets), ("configs", &mut container.configs)]
        {
            for file in files {
                let found = self.find_file(kind, &file.name).await;
                file.id = found.and_then(|(id, _)| id.parse().ok()).unwrap_or(file.id);
            }
        }

        let mut path = "/services/create".to_owned();
        if !is_new {
            // An earlier request may have rolled the service back.
            let live: Service = self.get(&service_path(&spec.name)).await?;
            path = format!("/services/{}/update?version={}", live.id, live.version.index);
        }
        let line = format!("service {}", spec.name);
        let response: Value = self.post(&line, &path, &spec, login).await?;
        let warnings = response["Warnings"].as_array().into_iter().flatten();
        self.warnings.extend(warnings.filter_map(Value::as_str).map(|it| format!("{line}: {it}")));
        Ok(())
    }

    /// Returns the ID and the version of a secret or config.
    async fn find_file(&mut self, kind: &str, name: &str) -> Option<(String, u64)> {
        let file: Value = self.get(&format!("/{kind}/{}", percent_encode(name))).await.ok()?;
        let id = file["ID"].as_str().filter(|_| file["Spec"]["Name"] == name)?;
        Some((id.to_owned(), file["Version"]["Index"].as_u64()?))
    }

    async fn get<T: DeserializeOwned + Default>(&mut self, path: &str) -> Result<T, Fault> {
        Ok(docker_api::decode_json(&self.request("", Method::GET, path, Vec::new(), None).await?)?)
    }

    async fn post<T: DeserializeOwned + Default>(
        &mut self,
        line: &str,
        path: &str,
        body: &impl Serialize,
        login: Option<RedactedString>,
    ) -> Result<T, Fault> {
        let body = serde_json::to_vec(body).map_err(internal)?;
        Ok(docker_api::decode_json(&self.request(line, Method::POST, path, body, login).await?)?)
    }

    /// `line` names the object in a warning or an error, if the request is about one.
    async fn request(
        &mut self,
        line: &str,
        method: Method,
        path: &str,
        body: Vec<u8>,
        login: Option<RedactedString>,
    ) -> Result<bytes::Bytes, Fault> {
        let request = Request::builder().method(method).uri(path).body(docker_api::full(body));
        let mut request = request.map_err(internal)?;
        request.headers_mut().clone_from(&self.headers);
        if let Some(login) = login {
            let value = HeaderValue::try_from(login.0).map_err(internal)?;
            request.headers_mut().insert("x-registry-auth", value);
        }

        let response = Box::pin(self.server.handle(Arc::clone(&self.caller), request)).await;
        let (head, body) = response.into_parts();
        let bytes = docker_api::read_body(body).await?;
        if !head.status.is_success() {
            let fault = parse_error_response(head.status, &bytes);
            return Err(match line {
                "" => fault,
                _ => Fault { message: format!("{line}: {}", fault.message), ..fault },
            });
        }
        if let Some(warning) = head.headers.get(WARNING_HEADER) {
            let text = String::from_utf8_lossy(warning.as_bytes());
            self.warnings.push(format!("{line}: {}", text.trim_start_matches("WARNING: ")));
        }
        Ok(bytes)
    }
}

/// A new job would create a service's volume on any node, unless the managers know that service
/// already. The service still waits for the job if it depends on it.
fn create_services_before_their_jobs(services: &mut [(ServiceSpec, bool)]) {
    let volumes = |spec: &ServiceSpec| BTreeSet::from_iter(spec.unslotted_volumes());
    for at in 0..services.len() {
        let (spec, is_new) = &services[at];
        // It would take the old version of an updated dependency for the new one.
        let is_awaited_update = |(other, is_new): &(ServiceSpec, bool)| {
            let is_meant = |it| spec.dependency_candidates(it).any(|name| name == other.name);
            !is_new && spec.dependencies().iter().any(is_meant)
        };
        let is_its_job = |(job, is_new): &(ServiceSpec, bool)| {
            job.mode.is_job() && *is_new && !volumes(job).is_disjoint(&volumes(spec))
        };

        if *is_new
            && !spec.mode.is_job()
            && let Some(first) = services[..at].iter().position(is_its_job)
            && !services[first..at].iter().any(is_awaited_update)
        {
            services[first..=at].rotate_right(1);
        }
    }
}

fn service_path(name: &str) -> String {
    format!("/services/{}", percent_encode(name))
}

fn internal(error: impl ToString) -> Fault {
    Fault::new(ErrorCode::Internal, error.to_string())
}
