//! Tries a whole deploy on a copy of the state. Otherwise, a deploy whose last service the managers
//! reject would already have changed the others.

use docker_api::decode_value;
use docker_api::object::{DeploySteps, NetworkRequest, SecretOrConfigRequest};
use manager::api::{ServiceEdit, find, runs_pre_deploy};
use manager::{ClusterApi, ClusterRequest};
use serde_json::Value;
use state::Snapshot;
use types::SecretOrConfigKind::{Config, Secret};
use types::{Caller, Fault, Permission, Service, ServiceSpec};

use crate::routes::cluster::imports;

/// Returns the warnings about the services' data.
pub(crate) async fn check(
    cluster: &ClusterApi,
    caller: Caller,
    plan: &DeploySteps,
) -> Result<Vec<String>, Fault> {
    let before = cluster.snapshot();
    let mut request = cluster.request(before.clone(), caller);
    request.deploy = cluster.new_id().to_string();

    remove_services(&mut request, &plan.pruned).await?;
    for (kind, body) in &plan.resources {
        let stored = store_resource(request.next_dry_step(), kind, body.clone()).await;
        stored.map_err(|it| it.in_object(kind, body["Name"].as_str().unwrap_or_default()))?;
        // A dry step never waits, so a long plan would block the thread.
        tokio::task::yield_now().await;
    }
    for (spec, is_changed) in &plan.services {
        if *is_changed {
            let turned_off = plan.turned_off.get(&spec.name).map_or(&[][..], Vec::as_slice);
            let stored = store_service(request.next_dry_step(), spec.clone()).await;
            let restricted = before.service_by_name(&spec.name).map_or(Ok(()), |old| {
                rollout::check_restrictions_stay(&before, old, spec, turned_off)
            });
            stored.and(restricted).map_err(|it| {
                let message = format!("service {}: {it}", spec.name);
                Fault { field: String::new(), message, ..it.in_object("services", &spec.name) }
            })?;
            tokio::task::yield_now().await;
        }
    }
    remove_services(&mut request, &plan.pruned_last).await?;

    let services = Vec::from_iter(plan.services.iter().map(|(spec, _)| spec.name.clone()));
    let edit = ServiceEdit { before: &before, services: &services, orphans: &plan.orphans };
    cluster.check_data(&request.next_dry_step().view, edit)
}

/// Says what a deploy would cut off if it replaced or removed the service now.
pub(crate) fn running_work(view: &Snapshot, service: &Service) -> Option<&'static str> {
    if !service.spec.mode.is_job() {
        return runs_pre_deploy(view, service).then_some("its pre-deploy command is running");
    }
    let mut tasks = view.tasks_of_service(service.id);
    let is_running = tasks.any(|it| view.phase(it).is_running());
    is_running.then_some("the job is running")
}

async fn remove_services(request: &mut ClusterRequest, names: &[String]) -> Result<(), Fault> {
    for name in names {
        let step = request.next_dry_step();
        step.remove_service(find::service(&step.view, name)?.id).await?;
    }
    Ok(())
}

async fn store_resource(step: &ClusterRequest, kind: &str, body: Value) -> Result<(), Fault> {
    // Whether a cluster volume can be created is up to its driver, and services may name one that
    // doesn't exist yet. Only the permission can be checked.
    if kind == "volumes" {
        return access::authorize(&step.caller, Permission::Admin, access::AccessTarget::None);
    }
    if kind == "networks" {
        let mut network: NetworkRequest = decode_value(body)?;
        let _warnings = network.normalize();
        return step.create_network(network.spec()?).await.map(drop);
    }

    let kind = if kind == "secrets" { Secret } else { Config };
    let spec = decode_value::<SecretOrConfigRequest>(body)?.into_spec(None)?;
    match step.view.secret_or_config_by_name(kind, &spec.name) {
        Some(old) => step.update_secret_or_config(old.id, old.meta.spec_version, spec).await,
        None => step.create_secret_or_config(kind, spec).await.map(drop),
    }
}

async fn store_service(step: &ClusterRequest, mut spec: ServiceSpec) -> Result<(), Fault> {
    let _warnings = spec.adapt_swarm_settings();
    let container = &mut spec.task.container;
    for (kind, files) in [(Secret, &mut container.secrets), (Config, &mut container.configs)] {
        for file in files {
            if let Some(stored) = step.view.secret_or_config_by_name(kind, &file.name) {
                file.id = stored.id;
            }
        }
    }

    let old = step.view.service_by_name(&spec.name).filter(|old| old.spec.stack() == spec.stack());
    spec.respell_labels(old.map(|old| &*old.spec));
    docker_api::check_new_labels(&spec, old.map(|old| &*old.spec))?;
    let found = crate::routes::host_directories::find(step, &spec).await?;
    match old {
        Some(old) => {
            let phase = imports::phase_of(&step.view, &old.spec);
            swarm_import::keep_import_settings(&old.spec, &mut spec, phase)?;
            step.update_service_near(old.id, old.meta.spec_version, spec, &found).await
        }
        None => {
            imports::check_create(&step.view, &spec)?;
            step.create_service_near(spec, &found).await.map(drop)
        }
    }
}
