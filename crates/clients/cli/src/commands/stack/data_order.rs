//! Orders a deploy's requests so that the managers know a volume's users before a task starts.

use std::collections::BTreeSet;

use super::plan::ServiceChange;

/// A new job would create a service's volume on any node, unless the managers know that service
/// already. The service still waits for the job if it depends on it.
pub(super) fn create_services_before_their_jobs(services: &mut [ServiceChange]) {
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
