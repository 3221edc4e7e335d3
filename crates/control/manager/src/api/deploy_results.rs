//! Concludes the deploys that the leader has committed, whether or not a client still waits.
//!
//! A deploy that succeeds gets its expiry and its last removals. If a service rolls back by itself,
//! the rest of the stack follows, and with `--atomic` it does so after any failure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::Timestamp;
use interfaces::Clock;
use parking_lot::Mutex;
use rollout::{DeployPatience, DeployVerdict, deploy_wait, judge_deploy};
use state::{Change, Snapshot, StateEvent, StoredObject};
use types::git_follow::GitFollow;
use types::stack::{DeployOutcome, DeployRun, DeployState, StackExpiry, StackRecord};
use types::{Caller, CallerTransport, ErrorCode, Fault, Grants, Service, ServiceId};

use super::deploys::finish_record;
use super::release_rollback::is_rolling_back;
use super::stacks::token_named;
use super::{ClusterApi, ClusterRequest, Topic, running_work};

/// Verdicts also change with time. A client that is waiting asks at once, and needs no poll.
const POLL_PERIOD: Duration = Duration::from_secs(1);

/// The patience of each open deploy, by stack and by the index of its commit.
pub(super) type DeployWaits = Mutex<BTreeMap<(String, u64), DeployPatience>>;

impl ClusterApi {
    /// Runs until the store stops, and works only while this manager leads.
    pub async fn conclude_deploys(&self) {
        let restarts = || self.restarts("deploys", StoredObject::Cluster);
        self.while_leading(|| restarts().run(|| self.watch_deploys())).await;
    }

    async fn watch_deploys(&self) {
        let mut changes = self.watch();
        self.deploy_waits.lock().clear();
        loop {
            let view = self.snapshot();
            let open = view.deploy_runs().filter(|run| view.is_deploy_watched(run));
            let open = BTreeSet::from_iter(open.map(|run| (run.stack.clone(), run.committed)));
            drop(view);
            self.deploy_waits.lock().retain(|key, _| open.contains(key));
            if open.is_empty() {
                changes.wait_for(|event| matches!(event, StateEvent::Records)).await;
                continue;
            }

            tokio::time::sleep(POLL_PERIOD).await;
            for (stack, _) in open {
                self.conclude_deploy(&stack).await;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Judges the stack's latest deploy, and takes the next step if there is one.
    pub async fn conclude_deploy(&self, stack: &str) {
        // Another caller may have been faster, and otherwise the leader's loop tries again.
        if let Err(fault) = self.try_conclude_deploy(stack).await {
            tracing::debug!(stack, %fault, "cannot store the result of a deploy yet");
        }
    }

    async fn try_conclude_deploy(&self, stack: &str) -> Result<(), Fault> {
        while let Some(request) = self.request_of_deploy(stack) {
            let view = &request.view;
            let Some((record, run)) = view.stack(stack).zip(view.deploy_run(stack)) else { break };
            let mut notes = Vec::new();
            let state = match request.judge(run) {
                DeployVerdict::Underway => break,
                DeployVerdict::Held => DeployState::Held,
                DeployVerdict::Succeeded if run.pruned_last.is_empty() => DeployState::Succeeded,
                DeployVerdict::Succeeded => match request.prune(run).await {
                    Ok(()) => continue,
                    Err(fault) if fault.code == ErrorCode::OutOfDate => return Err(fault),
                    Err(fault) => {
                        notes.push(format!("the stack can't be pruned yet: {fault}"));
                        DeployState::Held
                    }
                },
                DeployVerdict::Failed(id) if !run.is_atomic => {
                    return request.store_outcome(run, request.failure(run, id)).await;
                }
                DeployVerdict::Failed(id) | DeployVerdict::Reverted(id) => {
                    return request.roll_back_deploy(record, run, id).await;
                }
                DeployVerdict::Superseded(service) => {
                    let cause =
                        format!("service {service} was changed or rolled back during the deploy");
                    let state = DeployState::Superseded;
                    let outcome = DeployOutcome { state, service, cause, ..<_>::default() };
                    return request.store_outcome(run, outcome).await;
                }
            };
            return request
                .succeed(record, run, DeployOutcome { state, notes, ..<_>::default() })
                .await;
        }
        Ok(())
    }

    /// The leader acts with the permissions of whoever has deployed the stack.
    fn request_of_deploy(&self, stack: &str) -> Option<ClusterRequest> {
        let view = self.snapshot();
        view.deploy_run(stack).filter(|run| view.is_deploy_watched(run))?;
        let deploy = view.stack(stack)?.deploys().next()?.clone();
        let caller = deployer(&view, stack, deploy.caller);
        Some(ClusterRequest { deploy: deploy.id, ..self.request(view, caller) })
    }
}

impl ClusterRequest {
    fn judge(&self, run: &DeployRun) -> DeployVerdict {
        let problems = self.reachability_problems();
        let progress = |service: &Service| {
            let live = problems.reasons(service);
            rollout::progress(&self.view, service, &live, deploy_wait(run), self.api.now())
        };
        let mut waits = self.api.deploy_waits.lock();
        let patience = waits.entry((run.stack.clone(), run.committed)).or_default();
        judge_deploy(&self.view, run, progress, (patience, self.api.clock.monotonic()))
    }

    /// The cause quotes no log, because it is stored.
    pub(super) fn failure(&self, run: &DeployRun, id: ServiceId) -> DeployOutcome {
        let mut outcome = DeployOutcome { state: DeployState::Failed, ..DeployOutcome::default() };
        if let Some(service) = self.view.service(id) {
            let name = &service.spec.name;
            let progress = self.progress(service, deploy_wait(run));
            // While a service is still rolling back, its verdict is about the old version's tasks.
            let finding = match is_rolling_back(service) {
                true => self.diagnose(service, &[], &[Topic::RolledBackUpdate]),
                false => self.diagnose_progress(service, &progress),
            };
            let cause = finding.map(|finding| finding.with_log(&[]).cause);
            outcome.cause =
                cause.unwrap_or_else(|| format!("service {name}: {}", progress.message));
            outcome.service.clone_from(name);
        }
        outcome
    }

    /// A deploy that has failed once gets no expiry, because its client has reported the failure.
    pub(super) async fn store_outcome(
        &self,
        run: &DeployRun,
        outcome: DeployOutcome,
    ) -> Result<(), Fault> {
        // The wording of a failure changes with each restart.
        if outcome.state == run.outcome.state {
            return Ok(());
        }
        let run = DeployRun { outcome, expiry: None, ..run.clone() };
        self.write(vec![Change::set_deploy_run(run)]).await
    }

    async fn succeed(
        &self,
        stored: &StackRecord,
        run: &DeployRun,
        outcome: DeployOutcome,
    ) -> Result<(), Fault> {
        if outcome == run.outcome {
            return Ok(());
        }
        let is_following = self.view.git_follow(&run.stack).is_some();
        let expiry = run.expiry.clone().filter(|_| !is_following);
        let mut record = stored.clone();
        finish_record(&mut record, expiry.map(|it| started_at(it, self.api.now())));

        let run = DeployRun { outcome, expiry: None, ..run.clone() };
        let mut changes = vec![Change::set_deploy_run(run)];
        // A new version of the record would make the next `--if-version` fail.
        changes.extend((record != *stored).then(|| Change::set_stack(record)));
        self.write(changes).await
    }

    async fn prune(&self, run: &DeployRun) -> Result<(), Fault> {
        let mut changes = Vec::new();
        for service in run.pruned_last.iter().filter_map(|id| self.view.service(*id)) {
            if let Some(reason) = running_work(&self.view, service) {
                let message = format!("service {}: {reason}", service.spec.name);
                return Err(Fault::new(ErrorCode::Conflict, message));
            }
            changes.push(Change::RemoveService(service.id));
        }
        changes.push(Change::set_deploy_run(DeployRun { pruned_last: Vec::new(), ..run.clone() }));
        self.write(changes).await
    }
}

/// A stack that no longer follows Git counts as having followed it with the default role.
fn deployer(view: &Snapshot, stack: &str, name: String) -> Caller {
    if let Some(commit) = name.strip_prefix(GitFollow::CALLER_PREFIX) {
        let ended = GitFollow { name: stack.to_owned(), ..GitFollow::default() };
        return view.git_follow(stack).unwrap_or(&ended).caller(commit);
    }
    let via = CallerTransport::Manager;
    token_named(view, stack, &name).unwrap_or(Caller {
        name,
        groups: Vec::new(),
        via,
        grants: Grants::admin(),
    })
}

/// The lifetime begins with the deploy's success, and so does a token's claim to new volumes.
fn started_at(expiry: StackExpiry, now: Timestamp) -> StackExpiry {
    let volumes_since = if expiry.volumes_since == Timestamp::ZERO { Timestamp::ZERO } else { now };
    StackExpiry { at: now + expiry.lifetime, volumes_since, ..expiry }
}
