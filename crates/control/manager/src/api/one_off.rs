//! Creates the jobs of one-off commands, reports their status, and removes those whose client has
//! gone. Leases are kept in the leader's memory, and a new leader starts them again.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use state::{Change, ChangeAuthor, StateEvent, StoredObject};
use tokio::time::{Instant, sleep};
use types::one_off::{self, OneOffPhase, OneOffRequest, OneOffStatus};
use types::{Fault, Service, ServiceId, TaskState, container_id};

use super::one_off_spec::job_spec;
use super::{ClusterApi, ClusterRequest};

/// The caller that is recorded for the removal of an abandoned job.
const CALLER: &str = "one-off";
const SCAN_PAUSE: Duration = Duration::from_secs(2);

/// When the client of each job was last seen.
#[derive(Default)]
pub(super) struct Leases(Mutex<BTreeMap<ServiceId, Instant>>);

impl Leases {
    fn renew(&self, job: ServiceId, now: Instant) {
        self.0.lock().insert(job, now);
    }

    /// Returns those of `jobs` whose lease has expired. A new job gets a full lease.
    fn expired(&self, jobs: &[ServiceId], now: Instant) -> Vec<ServiceId> {
        let mut seen = self.0.lock();
        seen.retain(|id, _| jobs.contains(id));
        let has_expired = |id: &ServiceId| *seen.entry(*id).or_insert(now) + one_off::LEASE <= now;
        jobs.iter().copied().filter(has_expired).collect()
    }
}

impl ClusterRequest {
    /// Returns the ID of the job that will run the command.
    pub async fn create_one_off(
        &self,
        service: &Service,
        request: OneOffRequest,
    ) -> Result<ServiceId, Fault> {
        // The job lacks some of the service's settings, so the caller must be allowed both.
        access::authorize_changes(&self.view, &self.caller, &[Change::RunJob(service.id)])?;

        let number = self.api.new_id().as_u128() as u32;
        self.create_service(job_spec(&self.view, service, request, number)?).await
    }

    /// Returns the status of a one-off command, and renews its lease.
    pub fn poll_one_off(&self, job: &Service) -> Result<OneOffStatus, Fault> {
        if !job.spec.is_one_off() {
            let message = format!("{} is not a one-off command", job.spec.name);
            return Err(Fault::invalid("service", message));
        }
        self.api.one_off_leases.renew(job.id, Instant::now());

        let reason = job.reasons.first().map_or("", |reason| reason.message.as_str());
        let newest = self.view.tasks_of_service(job.id).max_by_key(|task| task.meta.created);
        let Some(task) = newest else {
            return Ok(OneOffStatus { message: reason.to_owned(), ..OneOffStatus::default() });
        };

        let phase = match task.status.state {
            state if state.is_terminal() => OneOffPhase::Ended,
            _ if self.view.node_of(task).is_some_and(|node| node.is_lost()) => OneOffPhase::Ended,
            TaskState::Starting | TaskState::Running => OneOffPhase::Ready,
            _ => OneOffPhase::Preparing,
        };
        // A command that Shoal has stopped didn't finish its work, even if it exited with 0.
        let exit_code = match task.status.state {
            TaskState::Complete => Some(0),
            _ => task.status.exit_code.filter(|code| *code != 0),
        };
        let message = task.status.error.as_deref().unwrap_or(reason).to_owned();
        Ok(OneOffStatus { phase, container: container_id(task.id), exit_code, message })
    }
}

impl ClusterApi {
    /// Runs until the store stops, and works only while this manager leads.
    pub async fn remove_abandoned_commands(&self) {
        let restarts = || self.restarts("one-off-commands", StoredObject::Cluster);
        self.while_leading(|| restarts().run(|| self.expire_leases())).await;
    }

    async fn expire_leases(&self) {
        self.one_off_leases.0.lock().clear();
        let mut changes = self.watch();
        loop {
            let jobs = self.one_off_jobs();
            for id in self.one_off_leases.expired(&jobs, Instant::now()) {
                let removal = vec![Change::RemoveService(id)];
                match self.store_changes(ChangeAuthor::Api, CALLER, removal).await {
                    Ok(_) => tracing::info!(%id, "removed a one-off command that lost its client"),
                    Err(fault) => tracing::warn!(%id, %fault, "cannot remove a one-off command"),
                }
            }

            if jobs.is_empty() {
                changes.wait_for(is_about_service).await;
            }
            sleep(SCAN_PAUSE).await;
        }
    }

    fn one_off_jobs(&self) -> Vec<ServiceId> {
        self.snapshot().services_in(state::ServiceClass::OneOff).map(|it| it.id).collect()
    }
}

fn is_about_service(event: &StateEvent) -> bool {
    matches!(event, StateEvent::Service(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_whose_client_is_silent_expires() {
        let jobs = [ServiceId::MIN, ServiceId::MAX];
        let leases = Leases::default();
        let start = Instant::now();
        assert!(leases.expired(&jobs, start).is_empty());

        leases.renew(jobs[0], start + SCAN_PAUSE);
        assert_eq!(leases.expired(&jobs, start + one_off::LEASE), [jobs[1]]);

        assert!(leases.expired(&[], start).is_empty());
        assert!(leases.0.lock().is_empty());
    }
}
