//! Applies the steps within a phase of a hold. They create its extra revisions: one for the
//! pre-deploy command, and one for stable tasks that need old secrets. A revision's number is a
//! Raft index, so each needs an entry of its own.

use types::delivery::{HoldPhase, HoldStep, PRE_DEPLOY_TASK};
use types::replay::Gate;
use types::{
    Healthcheck, RestartCondition, Service, ServiceId, ServiceSpec, Slot, TaskId, TaskState,
};

use super::{EntryStamp, TaskBatch, missing, out_of_date};
use crate::{ApplyError, Snapshot, StateEvent};

impl Snapshot {
    pub(crate) fn step_hold(
        &mut self,
        stamp: EntryStamp,
        (id, expect): (ServiceId, u64),
        step: &HoldStep,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let service = self.service(id).ok_or_else(|| missing("service", &id))?.clone();
        let hold = service.hold().filter(|hold| hold.index == expect);
        let phase = hold.ok_or_else(|| out_of_date(&service))?.phase;

        match step {
            HoldStep::Check => Ok(()),
            HoldStep::PinStable => self.pin_stable(stamp, &service, events),
            HoldStep::RunCommand(task) => self.run_command(stamp, &service, *task, events),
            // The leader turns these into transitions.
            HoldStep::Advance | HoldStep::Promote(_) | HoldStep::Fail(_) | HoldStep::Pause(_) => {
                self.replay_phase_change(stamp, (&service, phase), step, events)
            }
        }
    }

    fn pin_stable(
        &mut self,
        stamp: EntryStamp,
        service: &Service,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let is_free = self.revision(service.id, stamp.index).is_none();
        let spec = self.pinned_spec(service).filter(|_| is_free);
        self.insert_revision(service.id, stamp.index, &spec.ok_or_else(|| out_of_date(service))?);

        self.with_service(stamp, service.id, events, |service| {
            if let Some(stable) = service.delivery.hold.as_mut().and_then(|it| it.stable.as_mut()) {
                stable.revision = stamp.index;
                stable.pinned.push(stamp.index);
            }
        })?;
        self.release_stable_revision(service);
        Ok(())
    }

    /// The hold records the task in the entry that creates it, so no leader can start another.
    fn run_command(
        &mut self,
        stamp: EntryStamp,
        service: &Service,
        task: TaskId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let id = service.id;
        let is_due = self.revision(id, stamp.index).is_none()
            && service
                .hold()
                .is_some_and(|it| it.phase == HoldPhase::PreDeploy && it.command.is_none());
        let spec = command_spec(&service.spec).filter(|_| is_due);
        self.add_revision(id, stamp.index, &spec.ok_or_else(|| out_of_date(service))?);

        // Replicas that have to make way for the command keep running until it is prepared.
        let is_prepared_first = self.follows(Gate::PreparedUpdates);
        let desired = if is_prepared_first { TaskState::Ready } else { TaskState::Running };
        let batch = TaskBatch { service: id, revision: stamp.index, desired };
        // The first slot gives the command the first replica's volumes.
        self.create_task(stamp, batch, task.0, (Slot::Replica(1), None), events)?;
        self.with_service(stamp, id, events, |service| {
            if let Some(hold) = &mut service.delivery.hold {
                hold.command = Some(task);
            }
        })
    }
}

/// The new template without its ports and health check, and without anything for which the command
/// would have to compete with a replica.
fn command_spec(spec: &ServiceSpec) -> Option<ServiceSpec> {
    let command = spec.pre_deploy()?;
    let (program, args) = command.split_first()?;

    let mut task = spec.task.clone();
    task.container.command = vec![program.clone()];
    task.container.args = args.to_vec();
    task.container.healthcheck =
        Some(Healthcheck { test: vec!["NONE".to_owned()], ..Healthcheck::default() });
    // The name identifies the command even after its service has been removed.
    task.container.labels.insert(PRE_DEPLOY_TASK.to_owned(), spec.name.clone());
    // Other containers can resolve a host name, and would connect to the command.
    task.container.hostname.clear();

    task.restart.condition = RestartCondition::None;
    task.placement.max_replicas = 0;
    task.networks.iter_mut().for_each(|network| network.addresses.clear());
    Some(ServiceSpec { task, ..ServiceSpec::default() })
}
