//! Syncs one stack: polls its repository, checks a new commit, and deploys it if the resolved
//! project has changed. A deploy's ID is stored before it starts. The next leader posts its plan
//! again with that ID, which only waits for the deploy if it has been committed.

use std::sync::Arc;
use std::time::Duration;

use builder::{CheckedOut, GitRemote};
use buildkit::BuildError;
use docker_api::object::{CommitJob, DeploySteps};
use manager::ClusterApi;
use manager::api::{running_work, runs_pre_deploy};
use state::Snapshot;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use types::git_follow::{FollowSettings, GitDeploy, GitFollow};
use types::{ErrorCode, Fault, RedactedString, ServiceSpec};

use super::secrets::FollowSecrets;
use super::{drift, images, is_relevant};
use crate::confined::ConfinedCli;
use crate::deploy::trial;
use crate::server::ApiServer;

const POLL_LIMIT: Duration = Duration::from_secs(30);
const FETCH_LIMIT: Duration = Duration::from_secs(600);
const CHECK_LIMIT: Duration = Duration::from_secs(60);
/// Allows for builds, migrations and canaries. The CLI gives up much earlier on a stuck service.
const DEPLOY_LIMIT: Duration = Duration::from_secs(6 * 3_600);
const WARNINGS_MAX: usize = 20;
const STORE_RETRY: Duration = Duration::from_secs(1);
const WAITING_CHECK_PERIOD: Duration = Duration::from_secs(1);
const ERROR_BYTES_MAX: usize = 2_048;

pub(super) struct SyncWorker {
    pub(super) server: ApiServer,
    pub(super) cluster: ClusterApi,
    pub(super) stack: String,
    pub(super) id: String,
    pub(super) checks: Arc<Semaphore>,
}

struct Checkout {
    cli: ConfinedCli,
    files: CheckedOut,
    secrets: FollowSecrets,
}

/// The result of the last poll.
#[derive(Default)]
struct LastPoll {
    references: Option<String>,
    /// Kept for another check, since the cause may be in the cluster, such as a missing secret.
    rejected: Option<Checkout>,
}

/// A commit that has passed its checks, with the record from before it was fetched.
struct Candidate {
    follow: GitFollow,
    checkout: Checkout,
    plan: DeploySteps,
}

impl SyncWorker {
    pub(super) async fn run(&self) {
        let mut changes = self.cluster.watch();
        let mut last_poll = LastPoll::default();
        while let Some(follow) = self.record() {
            self.clear_outdated_error(&follow).await;
            let Some(follow) = self.record() else { return };

            let next = Instant::now() + Duration::from_millis(follow.settings.period_ms);
            self.sync(&follow, &mut last_poll).await;

            let requested = async {
                while self.record().is_some_and(|it| it.requested <= it.completed) {
                    changes.wait_for(is_relevant).await;
                }
            };
            let _ = timeout_at(next, requested).await;
        }
    }

    fn record(&self) -> Option<GitFollow> {
        self.cluster.snapshot().git_follow(&self.stack).filter(|it| it.id == self.id).cloned()
    }

    /// The services of a deploy that has failed may have converged since.
    async fn clear_outdated_error(&self, follow: &GitFollow) {
        let view = self.cluster.snapshot();
        let run = view.deploy_run(&self.stack).filter(|run| run.id == follow.deploy.id);
        if !follow.deploy.error.is_empty() && run.is_some_and(|it| it.outcome.state.has_succeeded())
        {
            self.store(follow, |stored| stored.deploy.error.clear()).await;
        }
    }

    async fn sync(&self, follow: &GitFollow, last_poll: &mut LastPoll) {
        let is_requested = follow.requested > follow.completed;
        let is_forced =
            is_requested && follow.requested > follow.deploy.request || follow.deploy.is_running;
        let retries_fetch = !follow.error.is_empty() && last_poll.rejected.is_none();
        if is_requested || is_forced || retries_fetch {
            *last_poll = LastPoll::default();
        }
        let mut checkout = match self.fetch(follow, last_poll).await {
            Ok(Some(checkout)) => checkout,
            Ok(None) => return,
            Err(fault) => return self.reject(follow, "", &fault).await,
        };

        match self.check(follow, &mut checkout, is_forced).await {
            Ok(Some(plan)) => {
                let mut candidate = Candidate { follow: follow.clone(), checkout, plan };
                while let Some(newer) =
                    Box::pin(self.deploy(candidate, last_poll.references.clone())).await
                {
                    candidate = newer;
                    last_poll.references = None;
                }
            }
            Ok(None) => {
                let accept = |stored: &mut GitFollow| {
                    stored.accept(&checkout.files.commit);
                    stored.completed = stored.completed.max(follow.requested);
                };
                self.store(follow, accept).await;
            }
            Err(fault) => {
                self.reject(follow, &checkout.files.commit, &fault).await;
                last_poll.rejected = checkout.files.missing.is_empty().then_some(checkout);
            }
        }
    }

    /// Returns `None` if the reference hasn't moved since the last poll, and wasn't rejected.
    async fn fetch(
        &self,
        follow: &GitFollow,
        last_poll: &mut LastPoll,
    ) -> Result<Option<Checkout>, Fault> {
        let settings = &follow.settings;
        let (url, reference, _) = settings.source();
        let secrets = FollowSecrets::read(&self.cluster.snapshot(), settings)?;
        let remote = GitRemote::new(url, &secrets.git, &settings.known_hosts).map_err(failed)?;
        let polled = Some(within(POLL_LIMIT, remote.poll(reference)).await?);
        if polled == last_poll.references {
            return Ok(last_poll.rejected.take().map(|kept| Checkout { secrets, ..kept }));
        }
        *last_poll = LastPoll::default();

        // An interrupted deploy comes first, unless its commit is gone or has been rejected since.
        if follow.deploy.is_running
            && follow.rejected_commit.is_empty()
            && let Ok((cli, files)) = self.check_out(&remote, &follow.commit, settings).await
        {
            return Ok(Some(Checkout { cli, files, secrets }));
        }
        let (cli, files) = self.check_out(&remote, reference, settings).await?;
        last_poll.references = polled;
        Ok(Some(Checkout { cli, files, secrets }))
    }

    async fn check_out(
        &self,
        remote: &GitRemote,
        reference: &str,
        settings: &FollowSettings,
    ) -> Result<(ConfinedCli, CheckedOut), Fault> {
        let cli = ConfinedCli::new(&self.server)?;
        let dir = cli.files();
        let runtime = &self.server.node().runtime;
        let files = within(FETCH_LIMIT, remote.check_out(reference, &dir, runtime)).await?;

        // A build would copy whatever is there, without noticing what isn't.
        if let Some(submodule) = files.missing.first().filter(|_| settings.builds) {
            return Err(failed(submodule));
        }
        Ok((cli, files))
    }

    /// Changes nothing. Returns `None` if the commit needs no deploy.
    async fn check(
        &self,
        follow: &GitFollow,
        checkout: &mut Checkout,
        is_forced: bool,
    ) -> Result<Option<DeploySteps>, Fault> {
        let _turn = self.checks.acquire().await;
        let printed = checkout.run(follow, None).await?;
        let mut plan: DeploySteps = docker_api::decode_json(printed.as_bytes())?;
        // Only the build can tell whether a commit changes an image.
        if follow.settings.builds {
            plan.digest.push_str(&checkout.files.commit);
            checkout.cli.allow_builds()?;
        }
        if !is_forced && plan.digest == follow.deploy.digest {
            return Ok(None);
        }

        let caller = follow.caller(&checkout.files.commit);
        let request = self.cluster.request(self.cluster.snapshot(), caller);
        plan.warnings = trial::check(&request, &plan).await?;
        images::check(&request, &plan).await?;
        Ok(Some(plan))
    }

    /// Returns the newer commit that has superseded this one, if any.
    async fn deploy(&self, candidate: Candidate, polled: Option<String>) -> Option<Candidate> {
        let Candidate { follow, mut checkout, plan } = candidate;
        let follow = &follow;
        let mut deploy = follow.deploy.clone();
        let is_resumed = deploy.is_running && checkout.files.commit == follow.commit;
        if !is_resumed {
            self.wait_until_safe(follow, &plan).await;
            deploy = GitDeploy {
                id: self.cluster.new_id().to_string(),
                digest: plan.digest.clone(),
                request: follow.requested,
                started: self.cluster.now(),
                is_running: true,
                error: String::new(),
                warnings: self.storable_warnings(&plan),
            };
        }
        let begin = |stored: &mut GitFollow| {
            stored.accept(&checkout.files.commit);
            stored.deploy.clone_from(&deploy);
        };
        if !self.store(follow, begin).await {
            return None;
        }

        tracing::info!(stack = self.stack, commit = checkout.files.commit, "deploying a commit");
        let begun = self.record()?;
        let outcome = tokio::select! {
            biased;
            outcome = checkout.run(follow, Some(deploy.id.clone())) => outcome,
            Some(newer) = self.find_successor(&begun, &plan, polled) => return Some(newer),
        };
        if let Err(fault) = outcome {
            deploy.error = summary(&fault);
        }
        deploy.is_running = false;

        let services = drift::baseline(&self.cluster.snapshot(), &plan.services, deploy.started);
        let finish = |stored: &mut GitFollow| {
            stored.completed = stored.completed.max(deploy.request);
            stored.deploy.clone_from(&deploy);
            stored.services.clone_from(&services);
            // A sync that was requested meanwhile only looks for a newer commit. Repeating this one
            // would run a failed migration twice, or undo a user's rollback.
            if !deploy.error.is_empty() {
                stored.deploy.request = stored.requested;
            }
        };
        self.store(follow, finish).await;
        None
    }

    /// Nobody watches a deploy from Git, so its warnings are logged and kept until the next one.
    fn storable_warnings(&self, plan: &DeploySteps) -> Vec<String> {
        plan.warnings.iter().for_each(|warning| tracing::warn!(stack = self.stack, "{warning}"));
        plan.warnings.iter().take(WARNINGS_MAX).cloned().collect()
    }

    /// Waits for migrations and blue-green switches that a deploy would interrupt.
    async fn wait_until_safe(&self, follow: &GitFollow, plan: &DeploySteps) {
        let deadline = Instant::now() + DEPLOY_LIMIT;
        let is_busy =
            || has_migration(&self.cluster.snapshot(), follow, plan) || self.is_switching();
        while is_busy() && Instant::now() < deadline {
            sleep(WAITING_CHECK_PERIOD).await;
        }
    }

    fn is_switching(&self) -> bool {
        let view = self.cluster.snapshot();
        rollout::git::has_unconfirmed_switch(&view, &self.stack, self.cluster.now())
    }

    /// Polls while a deploy only waits for its tasks, until a valid commit changes the project.
    async fn find_successor(
        &self,
        begun: &GitFollow,
        running: &DeploySteps,
        references: Option<String>,
    ) -> Option<Candidate> {
        let is_waiting = || is_only_waiting(&self.cluster.snapshot(), begun, running);
        let period = Duration::from_millis(begun.settings.period_ms);
        let mut last_poll = LastPoll { references, rejected: None };
        let mut polled_at = Instant::now();
        let mut request = begun.deploy.request;
        loop {
            sleep(WAITING_CHECK_PERIOD).await;
            let mut follow = self.record()?;
            let is_due = follow.requested > request || polled_at.elapsed() >= period;
            if !is_due || !is_waiting() {
                continue;
            }
            request = follow.requested;
            polled_at = Instant::now();

            // Fetch the newest commit instead of the running one. The next sync reports any errors.
            follow.deploy.is_running = false;
            let Ok(Some(mut checkout)) = self.fetch(&follow, &mut last_poll).await else {
                continue;
            };
            match self.check(&follow, &mut checkout, false).await {
                Ok(None) => {}
                Ok(Some(plan)) if is_waiting() => {
                    return Some(Candidate { follow, checkout, plan });
                }
                _ => last_poll.rejected = Some(checkout),
            }
        }
    }

    async fn reject(&self, follow: &GitFollow, commit: &str, fault: &Fault) {
        let error = summary(fault);
        self.store(follow, |it| it.reject(commit, &error, follow.requested)).await;
    }

    /// Keeps trying for the rest of the term, because a lost result would repeat a failed deploy.
    /// Returns `false` if the stack no longer follows with these settings.
    async fn store(&self, follow: &GitFollow, edit: impl Fn(&mut GitFollow) + Copy) -> bool {
        while let Err(fault) = self.cluster.update_git_follow(follow, edit).await {
            if fault.code == ErrorCode::NotFound {
                return false;
            }
            tracing::debug!(stack = self.stack, %fault, "cannot store the progress of a sync yet");
            sleep(STORE_RETRY).await;
        }
        true
    }
}

impl Checkout {
    /// Deploys the commit with this ID, or only plans it. Returns the command's output.
    async fn run(&mut self, follow: &GitFollow, deploy: Option<String>) -> Result<String, Fault> {
        let settings = &follow.settings;
        let (limit, resolve) = match deploy {
            Some(_) => (DEPLOY_LIMIT, "--resolve-image=changed"),
            None => (CHECK_LIMIT, "--resolve-image=never"),
        };
        let mut args = vec!["stack", "from-git", "--quiet", "--with-registry-auth", resolve];
        args.extend(settings.prunes.then_some("--prune"));
        args.extend(settings.builds.then_some("--build"));
        args.extend(settings.files.iter().flat_map(|file| ["--compose-file", file.as_str()]));
        args.extend(settings.profiles.iter().flat_map(|name| ["--profile", name.as_str()]));
        args.push(&follow.name);

        let job = CommitJob {
            directory: settings.source().2.to_owned(),
            age_keys: RedactedString(self.secrets.age.clone()),
            registry_logins: RedactedString(self.secrets.registry.clone()),
            deploy,
        };
        let input = serde_json::to_vec(&job).map_err(failed)?;
        let output = self.cli.run(follow.caller(&self.files.commit), &args, &input, limit).await?;
        match output.stderr.trim() {
            _ if output.status.success() => Ok(output.stdout),
            "" => Err(failed(format!("the deploy command ended with {}", output.status))),
            text => {
                let error = without_warnings(text);
                let used = self.files.missing.iter().find(|it| error.contains(&it.path));
                Err(failed(used.map_or_else(|| error.to_owned(), |it| format!("{error}\n{it}"))))
            }
        }
    }
}

/// Returns `true` if a deploy has sent its changes, and no job or pre-deploy command is under way.
fn is_only_waiting(view: &Snapshot, begun: &GitFollow, plan: &DeploySteps) -> bool {
    let is_committed = view.deploy_run(&begun.name).is_some_and(|run| run.id == begun.deploy.id);
    plan.services.iter().all(|(spec, is_changed)| {
        let Some(service) = view.service_by_name(&spec.name) else { return false };
        let is_sent = is_committed || !is_changed || service.meta.spec_version > begun.version;
        let mut tasks = view.tasks_of_service(service.id);
        let is_migrating = runs_pre_deploy(view, service)
            || spec.mode.is_job() && tasks.any(|task| !task.status.state.is_terminal());
        is_sent && !is_migrating
    })
}

/// After the first deploy, a job only counts if the plan removes it, so that scheduled jobs don't
/// delay every commit.
fn has_migration(view: &Snapshot, follow: &GitFollow, plan: &DeploySteps) -> bool {
    let counts = |spec: &ServiceSpec| {
        let mut pruned = plan.pruned.iter().chain(&plan.pruned_last);
        !spec.mode.is_job()
            || follow.deploy.digest.is_empty() && !spec.is_one_off()
            || pruned.any(|name| *name == spec.name)
    };
    let mut services = view.services_of_stack(&follow.name);
    services.any(|service| counts(&service.spec) && running_work(view, service).is_some())
}

fn without_warnings(stderr: &str) -> &str {
    let later = stderr.split_once("\nshoal: ").map(|(_, error)| error);
    stderr.strip_prefix("shoal: ").or(later).unwrap_or(stderr)
}

async fn within<T>(
    limit: Duration,
    git: impl Future<Output = Result<T, BuildError>>,
) -> Result<T, Fault> {
    match timeout(limit, git).await {
        Ok(result) => result.map_err(|error| failed(error.message)),
        Err(_) => Err(failed(format!("git didn't finish within {limit:?}"))),
    }
}

fn failed(reason: impl ToString) -> Fault {
    Fault::new(ErrorCode::FailedPrecondition, reason.to_string())
}

/// Keeps the end of a message, since warnings come before the error.
fn summary(fault: &Fault) -> String {
    let mut text = fault.to_string().replace(&format!("{}/", types::limits::CONFINED_DIR), "");
    text.retain(|it| it == '\n' || !it.is_control());
    if text.is_empty() {
        return "the command failed without a message".to_owned();
    }
    text[text.ceil_char_boundary(text.len().saturating_sub(ERROR_BYTES_MAX))..].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_starts_with_its_cause() {
        for stderr in ["image a could not\nbe accessed\n\nshoal: cause", "shoal: cause", "cause"] {
            assert_eq!(without_warnings(stderr), "cause");
        }
    }
}
