//! Stack records, and how they follow the changes that any client makes to a stack's objects.

use std::collections::BTreeSet;
use std::sync::Arc;

use types::replay::Gate;
use types::stack::{DeployRun, RECORDS_MAX, ServiceMark, StackExpiry, StackRecord};
use types::{
    ErrorCode, Fault, Record, RecordKind, Service, ServiceId, ServiceMode, VersionCause, labels,
};

use crate::apply::{ChangeOrigin, check_version};
use crate::{ApplyError, Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot, StateEvent};

impl Change {
    /// Stores a stack's record, provided that the stored one still has the same version.
    #[must_use]
    pub fn set_stack(record: StackRecord) -> Self {
        Self::SetRecord(Arc::new(Record::Stack(Box::new(record))))
    }

    /// Stores a new deploy, or an edit of the stored one if that still has the same version.
    #[must_use]
    pub fn set_deploy_run(run: DeployRun) -> Self {
        Self::SetRecord(Arc::new(Record::DeployRun(Box::new(run))))
    }
}

impl Snapshot {
    pub fn stacks(&self) -> impl Iterator<Item = &StackRecord> {
        self.records_of(RecordKind::Stack).filter_map(|record| match record {
            Record::Stack(stack) => Some(&**stack),
            _ => None,
        })
    }

    #[must_use]
    pub fn stack(&self, name: &str) -> Option<&StackRecord> {
        let Record::Stack(stack) = self.record(RecordKind::Stack, name)? else { return None };
        Some(stack.as_ref())
    }

    /// The latest deploy of each stack, if the leader has carried that out.
    pub fn deploy_runs(&self) -> impl Iterator<Item = &DeployRun> {
        self.records_of(RecordKind::DeployRun).filter_map(|record| self.as_latest_run(record))
    }

    #[must_use]
    pub fn deploy_run(&self, stack: &str) -> Option<&DeployRun> {
        self.as_latest_run(self.record(RecordKind::DeployRun, stack)?)
    }

    fn as_latest_run<'a>(&self, record: &'a Record) -> Option<&'a DeployRun> {
        let Record::DeployRun(run) = record else { return None };
        run.is_latest_of(self.stack(&run.stack)?).then_some(run)
    }

    pub(crate) fn set_deploy_run(
        &mut self,
        index: u64,
        run: &DeployRun,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let mut new = DeployRun { version: index, ..run.clone() };
        match self.record(RecordKind::DeployRun, &run.stack) {
            _ if run.version == 0 => new.committed = index,
            Some(Record::DeployRun(old)) if old.version == run.version => {}
            _ => {
                let what = format!("the deploy of stack {}", run.stack);
                return Err(ApplyError::OutOfDate { what });
            }
        }

        let record = Record::DeployRun(Box::new(new));
        self.records.insert(record.key(), Arc::new(record));
        events.push(StateEvent::Records);
        if run.version == 0 {
            self.announce_claims(&run.stack, events);
        }
        Ok(())
    }

    /// `true` if a rollback of its stack could bring the service back after its removal.
    pub(crate) fn is_in_stack_history(&self, service: &Service) -> bool {
        let record = service.spec.stack().and_then(|name| self.stack(name));
        self.follows(Gate::RemovedVersions) && record.is_some_and(|it| it.knows_service(service.id))
    }

    /// Deletes the versions of those services that no longer exist.
    pub(crate) fn forget_removed_services(&mut self, ids: impl IntoIterator<Item = ServiceId>) {
        for id in ids {
            if self.service(id).is_none() {
                self.remove_history(id);
            }
        }
    }

    /// `true` if the leader has yet to conclude the deploy.
    #[must_use]
    pub fn is_deploy_watched(&self, run: &types::stack::DeployRun) -> bool {
        run.outcome.state.is_open()
            && !self.is_rehearsal()
            && self.cluster().is_some_and(|cluster| cluster.epoch == run.epoch)
            && self.stack(&run.stack).is_some_and(|record| self.check_not_expired(record).is_ok())
    }

    /// A restore pauses every expiry, since it may have been cancelled after the backup was made.
    #[must_use]
    pub fn is_expiry_paused(&self, expiry: &StackExpiry) -> bool {
        self.is_rehearsal() || self.cluster().is_none_or(|cluster| cluster.epoch != expiry.epoch)
    }

    /// # Errors
    /// Fails while the leader is removing the stack, which would also remove anything new.
    pub fn check_not_expired(&self, stack: &StackRecord) -> Result<(), Fault> {
        if stack.expiry.as_ref().is_none_or(|it| it.removal.is_none() || self.is_expiry_paused(it))
        {
            return Ok(());
        }

        let name = &stack.name;
        let message = format!("stack {name} has expired and is being removed");
        let hint = format!("try again in a moment, or run `shoal stack rm {name}` first");
        Err(Fault::new(ErrorCode::Conflict, message).hint(hint))
    }

    pub(crate) fn set_stack(
        &mut self,
        index: u64,
        stack: &StackRecord,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let found = self.stack(&stack.name).map_or(0, |old| old.version);
        check_version(&format!("stack {}", stack.name), Some(found), stack.version)?;
        if found == 0 && self.records.len() >= RECORDS_MAX && self.stacks().count() >= RECORDS_MAX {
            return Err(ApplyError::Full { what: "stacks", max: RECORDS_MAX });
        }

        let known = self.stack(&stack.name).map(StackRecord::known_services).unwrap_or_default();
        self.forget_removed_services(&known - &stack.known_services());
        self.store_stack(StackRecord { version: index, ..stack.clone() }, events);
        Ok(())
    }

    fn store_stack(&mut self, stack: StackRecord, events: &mut Vec<StateEvent>) {
        // Only the expiry watches these records.
        events.extend(stack.expiry.is_some().then_some(StateEvent::Records));
        let record = Record::Stack(Box::new(stack));
        self.records.insert(record.key(), Arc::new(record));
    }

    /// Updates the records of the stacks that a change set has changed since `old`.
    pub(crate) fn track_stacks(
        &mut self,
        old: &Self,
        (stamp, origin): (EntryStamp, ChangeOrigin<'_>),
        change_set: &ChangeSet,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        if change_set.author != ChangeAuthor::Api || self.stacks().next().is_none() {
            return Ok(());
        }

        for change in &change_set.changes {
            let name = changed_stack(old, self, change);
            let Some(mut stack) = name.and_then(|name| self.stack(name)).cloned() else { continue };
            let is_removal = matches!(change, Change::RemoveService(_));
            match self.check_not_expired(&stack) {
                Ok(()) => {}
                Err(_) if is_removal => continue,
                Err(fault) => return Err(ApplyError::Invalid(fault)),
            }

            if stack.is_latest(origin.deploy) {
                if stack.pending.is_none() {
                    continue;
                }
                stack.apply_pending();
            } else if is_removal
                && self.services_of_stack(&stack.name).all(|it| it.spec.is_one_off())
            {
                // This is all that the managers see of `docker stack rm`.
                self.remove_record(&(RecordKind::Stack, stack.name), events);
                continue;
            } else {
                stack.is_modified = true;
                // The deploy that asked for this expiry has created no service.
                if old.services_of_stack(&stack.name).next().is_none() {
                    stack.expiry = None;
                }
            }

            // The rest of this deploy must not run into the stack's removal.
            if let Some(expiry) = &mut stack.expiry {
                expiry.at = expiry.at.max(stamp.time + expiry.grace());
            }
            self.store_stack(StackRecord { version: stamp.index, ..stack }, events);
        }

        let changes = change_set.changes.iter();
        for name in BTreeSet::from_iter(changes.filter_map(|it| touched_stack(old, self, it))) {
            self.track_deploy(old, stamp, origin.deploy, &name, events);
        }
        Ok(())
    }

    /// The service's present version and scale.
    #[must_use]
    pub fn mark_of(&self, service: &Service) -> ServiceMark {
        let version = self.history(service).current().map_or(0, |version| version.number);
        let replicas = match service.spec.mode {
            ServiceMode::Replicated(replicas) => replicas,
            _ => 0,
        };
        ServiceMark { version, replicas }
    }

    /// A stack's services, without its one-off commands.
    pub fn members_of_stack(&self, name: &str) -> impl Iterator<Item = &Arc<Service>> + use<'_> {
        self.services_of_stack(name).filter(|service| !service.spec.is_one_off())
    }

    /// Notes in the history what the stack's current deploy has done to its services since `old`.
    fn track_deploy(
        &mut self,
        old: &Self,
        stamp: EntryStamp,
        deploy: &str,
        name: &str,
        events: &mut Vec<StateEvent>,
    ) {
        let Some(mut stack) = self.stack(name).cloned() else { return };
        let current = stack.current.as_mut().filter(|current| current.id == deploy);
        let Some(entry) = current.and_then(|current| current.entry.as_mut()) else { return };

        let mut is_changed = false;
        for service in old.members_of_stack(name).chain(self.members_of_stack(name)) {
            let [before, after] =
                [old, &*self].map(|view| view.service(service.id).map(|it| view.mark_of(it)));
            // A change to one service can make another one return from its update.
            let is_automatic = self.history.services.get(&service.id).is_some_and(|history| {
                history.current().is_some_and(|it| it.cause == VersionCause::AutomaticRollback)
                    && before.map(|it| it.version) != after.map(|it| it.version)
            });
            if before == after || is_automatic {
                continue;
            }

            let known = Arc::make_mut(entry).services.entry(service.id).or_default();
            if known.before == known.after {
                known.before = before;
            }
            known.name.clone_from(&service.spec.name);
            known.after = after;
            is_changed = true;
        }

        if is_changed {
            self.store_stack(StackRecord { version: stamp.index, ..stack }, events);
        }
    }
}

/// The stack whose services a change may have given other versions, even with the same specs.
fn touched_stack(old: &Snapshot, new: &Snapshot, change: &Change) -> Option<String> {
    let name = match change {
        Change::RestoreVersion { id, .. } | Change::RestoreService { id, .. } => {
            new.service(*id)?.spec.stack()
        }
        _ => changed_stack(old, new, change),
    };
    name.map(str::to_owned)
}

/// The stack whose definition a change has altered, if any.
fn changed_stack<'a>(old: &'a Snapshot, new: &'a Snapshot, change: &'a Change) -> Option<&'a str> {
    let marks = match change {
        Change::CreateService { id, .. }
        | Change::UpdateService { id, .. }
        | Change::RollBack { id, .. }
        | Change::RestoreVersion { id, .. }
        | Change::RestoreService { id, .. }
        | Change::RemoveService(id) => {
            let before = old.service(*id).map(|service| &service.spec);
            let after = new.service(*id).map(|service| &service.spec);
            &after.or(before).filter(|spec| before != after && !spec.is_one_off())?.labels
        }
        Change::CreateNetwork { spec, .. } => &spec.labels,
        Change::CreateSecretOrConfig { spec, .. } | Change::UpdateSecretOrConfig { spec, .. } => {
            &spec.labels
        }
        _ => return None,
    };
    marks.get(labels::STACK).map(String::as_str)
}
