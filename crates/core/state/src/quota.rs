//! Enforces a token's caps on tasks, memory and CPU.
//!
//! The check is part of applying a change, so concurrent requests can't pass it together. Each
//! service counts with the most that the cluster may scale it to, so no decider needs to know.

use types::stack::StackQuota;
use types::{
    ApiToken, Caller, ErrorCode, Fault, Service, ServiceMode, ServiceSpec, TaskSpec, TaskState,
};

use crate::{ApplyError, Change, RollbackTarget, Snapshot};

/// Tasks, bytes of memory and billionths of a CPU.
type Usage = [u64; 3];

const UNITS: [(&str, f64); 3] = [("tasks", 1.0), ("MiB of memory", 1_048_576.0), ("CPUs", 1e9)];

impl Snapshot {
    /// Checks the changes that have led from `old` to this state.
    pub(crate) fn check_quota(
        &self,
        old: &Self,
        caller: &str,
        changes: &[Change],
    ) -> Result<(), ApplyError> {
        let token = caller.strip_prefix(Caller::TOKEN_PREFIX).and_then(|name| self.token(name));
        let Some(token) = token.filter(|token| token.quota.has_caps()) else { return Ok(()) };
        let denied = |reason: String, hint: &str| {
            let message = format!("Permission denied: {caller} {reason}");
            Err(ApplyError::Invalid(Fault::new(ErrorCode::PermissionDenied, message).hint(hint)))
        };

        for change in changes {
            let (Change::CreateService { id, .. }
            | Change::UpdateService { id, .. }
            | Change::RollBack { id, .. }
            | Change::RestoreVersion { id, .. }
            | Change::RestoreService { id, .. }
            | Change::RunJob(id)) = change
            else {
                continue;
            };
            let Some(service) = self.service(*id) else { continue };
            if let Some((what, hint)) = missing_bound(&service.spec, token.quota) {
                let name = &service.spec.name;
                return denied(format!("has a quota, so service {name} needs {what}"), hint);
            }
        }

        let caps = [token.quota.tasks, token.quota.memory_bytes, token.quota.cpu_nanos];
        let usage = old.usage_of_token(token).into_iter().zip(self.usage_of_token(token));
        for (((before, after), cap), (unit, size)) in usage.zip(caps).zip(UNITS) {
            // Stacks that are already over the cap can still be updated and scaled down.
            if cap > 0 && after > cap.max(before) {
                let [cap, after] = [cap, after].map(|amount| amount as f64 / size);
                let reason = format!("may use {cap} {unit}, but its stacks would use {after}");
                return denied(reason, "scale down or remove one of its stacks first");
            }
        }
        Ok(())
    }

    fn usage_of_token(&self, token: &ApiToken) -> Usage {
        let mut total: Usage = [0; 3];
        let stacks = token.grants.scope(types::Permission::Deploy);
        for service in self.services() {
            if service.spec.stack().is_some_and(|stack| stacks.covers(Some(stack))) {
                for (sum, amount) in total.iter_mut().zip(self.peak_usage(service)) {
                    *sum = sum.saturating_add(amount);
                }
            }
        }
        total
    }

    /// Until an update is over, its old tasks and the spec that it may roll back to count too.
    fn peak_usage(&self, service: &Service) -> Usage {
        let spec = &service.spec;
        let mut peak = usage_of(self.most_tasks(spec), &spec.task);
        let mut is_updating = service.hold().is_some()
            || service.update.as_ref().is_some_and(|update| update.state.is_in_progress());

        let tasks = self.tasks_of_service(service.id).filter(|task| {
            task.revision != service.revision
                && task.is_active()
                && task.desired <= TaskState::Running
        });
        let mut outdated: Usage = [0; 3];
        for revision in tasks.filter_map(|task| self.revision(service.id, task.revision)) {
            is_updating = is_updating || !revision.spec.satisfies(&spec.task);
            for (sum, amount) in outdated.iter_mut().zip(usage_of(1, &revision.spec)) {
                *sum = sum.saturating_add(amount);
            }
        }
        if !is_updating {
            return peak;
        }

        // An update briefly has more tasks than replicas, which must not block the next one.
        let fallback = self.resolve_rollback(service, RollbackTarget::BeforeFailure).ok();
        let fallback = fallback.map(|(old, _)| usage_of(self.most_tasks(&old), &old.task));
        let count = fallback.map_or(0, |usage| usage[0]).max(peak[0]).min(outdated[0]);
        let outdated = outdated.map(|sum| (sum / outdated[0].max(1)).saturating_mul(count));
        for other in fallback.into_iter().chain([outdated]) {
            for (most, amount) in peak.iter_mut().zip(other) {
                *most = amount.max(*most);
            }
        }
        peak
    }

    fn most_tasks(&self, spec: &ServiceSpec) -> u64 {
        match spec.mode {
            ServiceMode::Replicated(count) => {
                spec.scale_policy().map_or(count, |it| it.max.max(count))
            }
            ServiceMode::ReplicatedJob(job) if job.max_concurrent == 0 => {
                job.total_completions.max(1)
            }
            ServiceMode::ReplicatedJob(job) => job.max_concurrent,
            ServiceMode::Global | ServiceMode::GlobalJob => self.node_count() as u64,
        }
    }
}

fn usage_of(tasks: u64, spec: &TaskSpec) -> Usage {
    let limits = &spec.resources.limits;
    let reserved = &spec.resources.reservations;
    let memory = limits.memory_bytes.max(reserved.memory_bytes);
    [1, memory, limits.cpu_nanos.max(reserved.cpu_nanos)].map(|each| each.saturating_mul(tasks))
}

/// What a spec lacks for its usage to be bounded, and how to add it.
fn missing_bound(spec: &ServiceSpec, quota: StackQuota) -> Option<(&'static str, &'static str)> {
    let limits = &spec.task.resources.limits;
    if matches!(spec.mode, ServiceMode::Global | ServiceMode::GlobalJob) {
        Some(("a number of replicas", "a global service grows with the cluster: change its mode"))
    } else if quota.memory_bytes > 0 && limits.memory_bytes == 0 {
        Some(("a memory limit", "set deploy.resources.limits.memory, or --limit-memory"))
    } else if quota.cpu_nanos > 0 && limits.cpu_nanos == 0 {
        Some(("a CPU limit", "set deploy.resources.limits.cpus, or --limit-cpu"))
    } else {
        None
    }
}
