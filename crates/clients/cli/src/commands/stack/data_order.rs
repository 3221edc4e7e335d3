//! Orders a deploy's requests so that the managers know a volume's users before a task starts.

use std::collections::BTreeSet;

use types::{ServiceMode, ServiceSpec};

use super::plan::{DeployPlan, ServiceChange};

pub(super) fn reordered(mut plan: DeployPlan) -> DeployPlan {
    create_services_before_their_jobs(&mut plan.services);
    give_volumes_up_first(&mut plan.services);
    plan
}

/// A new job would create a service's volume on any node, unless the managers know that service
/// already. The service still waits for the job if it depends on it.
fn create_services_before_their_jobs(services: &mut [ServiceChange]) {
    let mut volumes =
        Vec::from_iter(services.iter().map(|it| BTreeSet::from_iter(it.spec.unslotted_volumes())));
    for at in 0..services.len() {
        let spec = &services[at].spec;
        // It would take the old version of an updated dependency for the new one.
        let is_awaited_update = |other: &ServiceChange| {
            let is_meant = |it| spec.dependency_candidates(it).any(|name| name == other.spec.name);
            other.old.is_some()
                && !other.differences.is_empty()
                && spec.dependencies().iter().any(is_meant)
        };
        let is_its_job = |job: &usize| {
            let ServiceChange { spec, old, .. } = &services[*job];
            spec.mode.is_job() && old.is_none() && !volumes[*job].is_disjoint(&volumes[at])
        };

        if services[at].old.is_none()
            && !spec.mode.is_job()
            && let Some(first) = (0..at).find(is_its_job)
            && !services[first..at].iter().any(is_awaited_update)
        {
            services[first..=at].rotate_right(1);
            volumes[first..=at].rotate_right(1);
        }
    }
}

/// Until a service's update has dropped a volume, a new service seems to share that on purpose, and
/// wouldn't wait for the old task.
fn give_volumes_up_first(services: &mut [ServiceChange]) {
    for at in 0..services.len() {
        let ServiceChange { spec, old: Some(old), .. } = &services[at] else { continue };
        let dropped = &written(&old.spec) - &written(spec);
        if dropped.is_empty() {
            continue;
        }

        let mut next = at;
        for earlier in (0..at).rev() {
            let ServiceChange { spec, old, .. } = &services[earlier];
            if old.is_none() && !written(spec).is_disjoint(&dropped) {
                services[earlier..=next].rotate_left(1);
                next -= 1;
            }
        }
    }
}

fn written(spec: &ServiceSpec) -> BTreeSet<String> {
    let has_tasks = spec.mode != ServiceMode::Replicated(0);
    let mounts = spec.task.container.mounts.iter().filter(|_| has_tasks);
    mounts.filter(|it| it.is_named_volume() && !it.read_only).map(|it| it.source.clone()).collect()
}
