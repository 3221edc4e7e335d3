//! Makes the changes of a deploy in a dry run. A preview ends there, and a deploy commits the same
//! changes afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;

use docker_api::decode_value;
use docker_api::object::{DeploySteps, NetworkRequest, SecretOrConfigRequest};
use manager::ClusterRequest;
use manager::api::{ServiceEdit, find, running_work};
use serde_json::Value;
use state::Snapshot;
use types::SecretOrConfigKind::{Config, Secret};
use types::labels::STACK_RULES;
use types::{ErrorCode, Fault, Permission, RedactedString, Service, ServiceSpec};

use crate::routes::cluster::{networks, secrets_and_configs, services};

#[derive(Default)]
pub(crate) struct Warnings {
    /// About the services' data.
    pub(crate) data: Vec<String>,
    /// About single objects, each after the object's name.
    pub(crate) objects: Vec<String>,
}

/// Tries the steps as the caller of `cluster`, and returns the warnings about the services' data.
pub(crate) async fn check(
    cluster: &ClusterRequest,
    steps: &DeploySteps,
) -> Result<Vec<String>, Fault> {
    let mut trial = cluster.continued_on(cluster.view.clone());
    trial.deploy = cluster.api.new_id().to_string();
    Ok(run(&mut trial, steps, &BTreeMap::new()).await?.data)
}

/// Turns `trial` into a dry run, and makes all changes that come before the services converge.
pub(super) async fn run(
    trial: &mut ClusterRequest,
    steps: &DeploySteps,
    logins: &BTreeMap<String, RedactedString>,
) -> Result<Warnings, Fault> {
    let before = trial.next_dry_step().view.clone();
    let now = trial.api.now();
    let mut warnings = Warnings::default();
    let mut warn = |kind: &str, name: &str, texts: Vec<String>| {
        warnings.objects.extend(texts.iter().map(|text| format!("{kind} {name}: {text}")));
    };

    // Deploying again retries what has failed, and an update runs a job again.
    let is_retried = |spec: &ServiceSpec| {
        let job = before.service_by_name(&spec.name).filter(|it| it.spec.mode.is_job());
        job.is_some_and(|job| {
            rollout::has_failed(&before, job, now) && running_work(&before, job).is_none()
        })
    };

    remove_services(trial, &steps.pruned).await?;
    for (kind, body) in &steps.resources {
        let name = body["Name"].as_str().unwrap_or_default();
        let stored = store_resource(trial.next_dry_step(), kind, body.clone()).await;
        warn(kind.trim_end_matches('s'), name, stored.map_err(|it| it.in_object(kind, name))?);
        // A dry step never waits, so a long plan would block the thread.
        tokio::task::yield_now().await;
    }
    for (spec, _) in steps.services.iter().filter(|(spec, is_sent)| *is_sent || is_retried(spec)) {
        let name = &spec.name;
        // An unchanged service must not fail a deploy only because it is beyond the caller's role.
        if let Some(old) = before.service_by_name(name).filter(|_| steps.refreshed.contains(name))
            && let Err(fault) = access::authorize_service(&before, &trial.caller, old.id)
        {
            warn(
                "service",
                name,
                vec![format!("its registry login was not updated: {}", fault.message)],
            );
            continue;
        }
        let turned_off = steps.turned_off.get(name).map_or(&[][..], Vec::as_slice);
        let stored = store_service(trial.next_dry_step(), spec.clone(), logins.get(name)).await;
        let restricted = predecessors(&before, steps, spec)
            .try_for_each(|old| rollout::check_restrictions_stay(&before, old, spec, turned_off));
        let texts = stored.and_then(|texts| restricted.map(|()| texts)).map_err(|fault| {
            let message = format!("service {name}: {fault}");
            Fault { field: String::new(), message, ..fault.in_object("services", name) }
        })?;
        warn("service", name, texts);
        tokio::task::yield_now().await;
    }
    for (name, rules) in &steps.relabelled {
        let step = trial.next_dry_step();
        let service = find::service(&step.view, name)?;
        let mut spec = ServiceSpec::clone(&service.spec);
        spec.labels.insert(STACK_RULES.to_owned(), rules.clone());
        step.update_service(service.id, service.meta.spec_version, spec).await?;
    }

    let view = trial.next_dry_step().view.clone();
    let mut later = trial.continued_on(view);
    remove_services(&mut later, &steps.pruned_last).await?;
    let services = Vec::from_iter(steps.services.iter().map(|(spec, _)| spec.name.clone()));
    let edit = ServiceEdit { before: &before, services: &services, orphans: &steps.orphans };
    warnings.data = trial.api.check_data(&later.next_dry_step().view, edit)?;
    Ok(warnings)
}

/// The service that the spec updates, and those that leave the files and give it a host name or a
/// port.
fn predecessors<'a>(
    view: &'a Snapshot,
    steps: &'a DeploySteps,
    spec: &'a ServiceSpec,
) -> impl Iterator<Item = &'a Arc<Service>> {
    let orphans = steps.orphans.iter().filter_map(|name| view.service_by_name(name));
    let renamed = orphans.filter(|it| rollout::has_same_entrance(view, &it.spec, spec));
    view.service_by_name(&spec.name).into_iter().chain(renamed)
}

/// Removing a service would kill its migration halfway.
pub(crate) fn check_pruned(view: &Snapshot, names: &[String]) -> Result<(), Fault> {
    for service in names.iter().filter_map(|name| view.service_by_name(name)) {
        let Some(reason) = running_work(view, service) else { continue };

        let name = &service.spec.name;
        let hint = format!("try again when it has finished, or run `shoal service rm {name}`");
        let message = format!("cannot prune service {name}: {reason}");
        return Err(Fault::new(ErrorCode::Conflict, message).hint(hint));
    }
    Ok(())
}

/// To a client, some codes would look like a cluster that doesn't have the route.
pub(crate) fn as_refusal(fault: Fault) -> Fault {
    let absent = [ErrorCode::NotFound, ErrorCode::Unimplemented, ErrorCode::FailedPrecondition];
    let code = if absent.contains(&fault.code) { ErrorCode::Invalid } else { fault.code };
    Fault { code, ..fault }
}

async fn remove_services(request: &mut ClusterRequest, names: &[String]) -> Result<(), Fault> {
    for name in names {
        let step = request.next_dry_step();
        step.remove_service(find::service(&step.view, name)?.id).await?;
    }
    Ok(())
}

pub(super) async fn store_resource(
    step: &ClusterRequest,
    kind: &str,
    body: Value,
) -> Result<Vec<String>, Fault> {
    // Whether a cluster volume can be created is up to its driver, and services may name one that
    // doesn't exist yet. Only the permission can be checked.
    if kind == "volumes" {
        access::authorize(&step.caller, Permission::Admin, access::AccessTarget::None)?;
        return Ok(Vec::new());
    }
    if kind == "networks" {
        let network: NetworkRequest = decode_value(body)?;
        return Ok(networks::store(step, network).await?.1);
    }

    let kind = if kind == "secrets" { Secret } else { Config };
    let spec = decode_value::<SecretOrConfigRequest>(body)?.into_spec(None)?;
    let warnings =
        docker_api::label_warnings(secrets_and_configs::label_object(kind), &spec.labels);
    match step.view.secret_or_config_by_name(kind, &spec.name) {
        Some(old) => secrets_and_configs::replace(step, old, old.meta.spec_version, spec).await?,
        None => drop(step.create_secret_or_config(kind, spec).await?),
    }
    Ok(warnings)
}

async fn store_service(
    step: &ClusterRequest,
    mut spec: ServiceSpec,
    login: Option<&RedactedString>,
) -> Result<Vec<String>, Fault> {
    services::reject_unsupported(&serde_json::json!(spec))?;
    let container = &mut spec.task.container;
    container.registry_auth = login.cloned().unwrap_or_default();
    for (kind, files) in [(Secret, &mut container.secrets), (Config, &mut container.configs)] {
        for file in files {
            if let Some(stored) = step.view.secret_or_config_by_name(kind, &file.name) {
                file.id = stored.id;
            }
        }
    }

    match step.view.service_by_name(&spec.name).filter(|old| old.spec.stack() == spec.stack()) {
        Some(old) => {
            spec.respell_labels(Some(&old.spec));
            services::replace(step, old, old.meta.spec_version, spec).await
        }
        None => Ok(services::store(step, spec).await?.1),
    }
}
