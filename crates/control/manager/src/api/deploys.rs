//! Commits a deploy that has passed its dry run.
//!
//! The writes of the dry run become one Raft entry, so a stack gets all of a deploy or none of it.
//! The same entry has the [`DeployRun`], from which any leader concludes the deploy.

use std::sync::Arc;

use docker_api::object::DeployRequest;
use state::{Change, ChangeAuthor, ChangeSet, Proposal, Snapshot};
use types::stack::{DeployOutcome, DeployRun, DeployState, Release, StackExpiry, StackRecord};
use types::{ErrorCode, Fault, Record, SecretOrConfigKind};

use super::{ClusterRequest, cluster_record};

/// A proposal may have 3 MiB. The rest is for the rollouts' transitions.
const ENTRY_BYTES_MAX: usize = 5 << 19;

/// Whether the managers already have a deploy's ID, because its client has had to post it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PostedDeploy {
    New,
    Committed,
}

#[derive(Clone, Copy)]
pub struct NewDeploy<'a> {
    pub stack: &'a str,
    pub request: &'a DeployRequest,
    /// The dry run, which has begun the deploy and made all of its changes.
    pub trial: &'a ClusterRequest,
}

impl ClusterRequest {
    /// # Errors
    /// The deploy was begun before, and must not be made a second time.
    pub fn posted_deploy(&self, stack: &str) -> Result<PostedDeploy, Fault> {
        if self.view.deploy_run(stack).is_some_and(|run| run.id == self.deploy) {
            return Ok(PostedDeploy::Committed);
        }
        let record = self.view.stack(stack);
        if record.is_none_or(|record| record.all_deploys().all(|it| it.id != self.deploy)) {
            return Ok(PostedDeploy::New);
        }

        let message =
            format!("the deploy of stack {stack} was interrupted, replaced or rolled back");
        let hint = format!("see `shoal stack history {stack}`, and deploy again if you need to");
        // With another code, the client would add that nothing was changed.
        Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint))
    }

    /// Fails as out of date if any of the changed objects differs from this request's view.
    pub async fn commit_deploy(&self, deploy: NewDeploy<'_>) -> Result<(), Fault> {
        let NewDeploy { stack, request, trial } = deploy;
        let after = trial.latest();
        let run = self.new_run(stack, request)?;
        let complete = |record: &mut StackRecord| {
            complete_record(record, release_of(&after, request));
            if request.is_detached {
                finish_record(record, run.expiry.clone());
            }
        };
        let expiry = run.expiry.clone().filter(|_| !request.is_detached);
        let run = Change::set_deploy_run(DeployRun { expiry, ..run.clone() });

        let writes = trial.object_writes(&self.view);
        let mut record = after.stack(stack).cloned().unwrap_or_default();
        debug_assert!(record.is_latest(&self.deploy), "the dry run has begun the deploy");
        record.version = self.view.stack(stack).map_or(0, |stored| stored.version);
        complete(&mut record);
        // The record comes first, so that it keeps the versions of the services that are removed.
        let all = [vec![Change::set_stack(record)], writes.concat(), vec![run.clone()]].concat();
        if entry_bytes(&all) <= ENTRY_BYTES_MAX {
            return self.write_checked(all).await;
        }

        if request.is_atomic {
            let message = "the changes to secrets, configs and services are too large for --atomic";
            let hint = "give large secrets and configs new names instead of new contents";
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }

        self.begin_deploy(stack, &request.record).await?;
        self.write_checked(vec![self.interrupted_run(stack)]).await.map_err(incomplete)?;
        for changes in writes {
            self.write_checked(changes).await.map_err(incomplete)?;
        }
        let completed = self.edit_stack(stack, |record| {
            if record.is_latest(&self.deploy) {
                complete(record);
            }
            Ok(())
        });
        completed.await.map_err(incomplete)?;
        self.write_checked(vec![run]).await.map_err(incomplete)
    }

    fn new_run(&self, stack: &str, request: &DeployRequest) -> Result<DeployRun, Fault> {
        let steps = &request.steps;
        let current = self.view.stack(stack).and_then(|record| record.current.as_ref());
        let pruned_last = steps.pruned_last.iter().filter_map(|it| self.view.service_by_name(it));
        Ok(DeployRun {
            stack: stack.to_owned(),
            id: self.deploy.clone(),
            alias: current.map_or(&self.deploy, |current| &current.id).clone(),
            epoch: cluster_record(&self.view)?.epoch,
            started: self.api.now(),
            services: steps.services.iter().map(|(spec, _)| spec.name.clone()).collect(),
            pruned_last: pruned_last.map(|service| service.id).collect(),
            expiry: self.expiry_after_success(stack, &request.record)?,
            is_atomic: request.is_atomic,
            ..DeployRun::default()
        })
    }

    /// The record that stays if this leader doesn't store all of a large deploy. It has no ID, so
    /// that a client which posts the plan again isn't told that it is committed.
    fn interrupted_run(&self, stack: &str) -> Change {
        Change::set_deploy_run(DeployRun {
            stack: stack.to_owned(),
            alias: self.deploy.clone(),
            started: self.api.now(),
            outcome: DeployOutcome { state: DeployState::Stopped, ..DeployOutcome::default() },
            ..DeployRun::default()
        })
    }

    /// The writes of this dry run without those of the stack's record, as they apply to `before`.
    fn object_writes(&self, before: &Snapshot) -> Vec<Vec<Change>> {
        let mut writes =
            self.dry_state.as_ref().map(|it| it.lock().writes.clone()).unwrap_or_default();
        let is_record = |change: &Change| match change {
            Change::SetRecord(record) => matches!(**record, Record::Stack(_)),
            _ => false,
        };
        writes.retain(|changes| !changes.iter().any(is_record));

        // In the dry run, one service's change may have ended the update of a later one.
        for change in writes.iter_mut().flatten() {
            if let Change::UpdateService { id, expect, .. } = change
                && let Some(service) = before.service(*id)
            {
                *expect = service.meta.spec_version;
            }
        }
        writes
    }
}

/// Only a deploy that has succeeded gives an existing stack an expiry, or a stricter one.
pub(super) fn finish_record(record: &mut StackRecord, expiry: Option<StackExpiry>) {
    if let Some(expiry) = expiry {
        record.replace_expiry(expiry);
    }
    record.finish();
}

fn complete_record(record: &mut StackRecord, release: Release) {
    let latest = record.pending.as_mut().or(record.current.as_mut());
    if let Some(entry) = latest.and_then(|deploy| deploy.entry.as_mut()) {
        Arc::make_mut(entry).release = Some(release);
    }
}

fn release_of(after: &Snapshot, request: &DeployRequest) -> Release {
    let secrets = request.secrets.iter().map(|name| (SecretOrConfigKind::Secret, name));
    let configs = request.configs.iter().map(|name| (SecretOrConfigKind::Config, name));
    let files = secrets
        .chain(configs)
        .filter_map(|(kind, name)| after.secret_or_config_by_name(kind, name));
    Release { scaled: request.scaled.clone(), files: files.map(|file| file.id).collect() }
}

fn entry_bytes(changes: &[Change]) -> usize {
    let change_set = ChangeSet { author: ChangeAuthor::Api, changes: changes.to_vec() };
    wire::encode_proposal(&Proposal::new(base::Timestamp::ZERO, vec![change_set])).len()
}

/// The code keeps the client from repeating the request, or saying that nothing has changed.
fn incomplete(fault: Fault) -> Fault {
    let message = format!("the deploy is incomplete: {fault}");
    Fault::new(ErrorCode::Internal, message).hint("run it again to finish it")
}
