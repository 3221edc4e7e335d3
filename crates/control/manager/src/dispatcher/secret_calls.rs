//! Calls secret drivers outside the dispatcher's loop, and retries until a call succeeds.
//!
//! The node asks for a task's values by reporting that it waits for them. Only the node knows
//! whether it already has them, so a new leader never fetches again for a task that has started.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use base::Millis;
use interfaces::store::Store;
use interfaces::{AnyClock, AnyStore, Clock};
use state::Snapshot;
use supervision::{Backoff, Restarts};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use types::{NodeId, SecretOrConfigId, SensitiveBytes, ServiceId, TaskId, short_plugin_name};

use super::event_loop::Dispatcher;
use super::{DispatcherCommand, DispatcherHandle, secret_request};

/// A value, or the error that the task's status should show.
pub(crate) type FetchResult = Result<SensitiveBytes, String>;

/// The value that a call is for, and the session that it goes to.
#[derive(Clone, Copy)]
pub(crate) struct FetchTarget {
    pub node: NodeId,
    /// `None` in a trial, whose value goes nowhere.
    pub session: Option<u64>,
    pub task: TaskId,
    pub secret: SecretOrConfigId,
}

/// Starts calls, and limits those in progress. A limit lives as long as a fetch uses it.
pub(super) struct SecretCalls {
    store: AnyStore,
    clock: AnyClock,
    dispatcher: DispatcherHandle,
    drivers: BTreeMap<String, Weak<Semaphore>>,
    services: BTreeMap<(String, ServiceId), Weak<Semaphore>>,
    /// How often the node of each task that isn't running yet has asked for its values.
    requests: BTreeMap<TaskId, u32>,
}

/// The attempts to get one value.
struct SecretFetch {
    store: AnyStore,
    clock: AnyClock,
    dispatcher: DispatcherHandle,
    target: FetchTarget,
    service_limit: Arc<Semaphore>,
    driver_limit: Arc<Semaphore>,
}

impl SecretCalls {
    pub(super) fn new(store: AnyStore, clock: AnyClock, dispatcher: DispatcherHandle) -> Self {
        let (drivers, services, requests) = Default::default();
        Self { store, clock, dispatcher, drivers, services, requests }
    }

    /// Dropping the result cancels the fetches.
    pub(super) fn start(
        &mut self,
        view: &Snapshot,
        targets: impl Iterator<Item = FetchTarget>,
        delay: Millis,
    ) -> JoinSet<()> {
        let mut fetches = JoinSet::new();
        for target in targets {
            let Some(task) = view.task(target.task) else { continue };
            let driver = view.content(target.secret).and_then(|it| it.spec.driver_name());
            let driver = short_plugin_name(driver.unwrap_or_default()).to_owned();
            let of_service = (driver.clone(), task.service);

            let fetch = SecretFetch {
                store: self.store.clone(),
                clock: self.clock.clone(),
                dispatcher: self.dispatcher.clone(),
                target,
                service_limit: shared_limit(&mut self.services, of_service, SERVICE_CALLS_MAX),
                driver_limit: shared_limit(&mut self.drivers, driver, DRIVER_CALLS_MAX),
            };
            fetches.spawn(fetch.run(delay));
        }
        fetches
    }

    /// Counts a node's request, and returns how long its calls must wait. Otherwise a node could
    /// flood the provider by asking again and again.
    fn record_request(&mut self, task: TaskId) -> Millis {
        let requests = self.requests.entry(task).or_default();
        let delay = requests.checked_sub(1).map_or(Millis::ZERO, |it| RETRY.millis_after(it));
        *requests = requests.saturating_add(1);
        delay
    }

    pub(super) fn forget_requests_for(&mut self, task: TaskId) {
        self.requests.remove(&task);
    }

    pub(super) fn forget_requests(&mut self) {
        self.requests.clear();
    }
}

impl Dispatcher {
    /// Starts or ends the fetches for a task that its node has reported on.
    pub(super) fn follow_secret_wait(&mut self, node: NodeId, task: TaskId, is_waiting: bool) {
        let Some(session) = self.sessions.get_mut(&node) else { return };
        if !is_waiting {
            self.tasks.extend(session.waiting_tasks.remove(task).then_some(node));
            return;
        }
        if session.waiting_tasks.contains(task) {
            return;
        }

        let session = Some(session.number);
        let secrets = dispatch::secrets_to_fetch(&self.view, node, task);
        if secrets.is_empty() {
            return;
        }

        let delay = self.secret_calls.record_request(task);
        let targets = secrets.into_iter().map(|secret| FetchTarget { node, session, task, secret });
        let fetches = self.secret_calls.start(&self.view, targets, delay);
        if let Some(session) = self.sessions.get_mut(&node) {
            session.waiting_tasks.insert(task, fetches);
        }
    }

    pub(super) fn deliver_secret(&mut self, target: FetchTarget, result: FetchResult) {
        let Some(number) = target.session else { return self.record_trial(target, result.err()) };
        let session = self.sessions.get_mut(&target.node);
        let Some(session) = session.filter(|it| it.number == number) else { return };

        session.waiting_tasks.set_result(target.task, target.secret, result);
        self.tasks.push(target.node);
        self.flush_soon();
    }
}

impl SecretFetch {
    async fn run(self, delay: Millis) {
        if delay > Millis::ZERO {
            self.sleep(delay).await;
        }

        let mut restarts = Restarts::new("secret-fetch", self.target.task);
        while restarts.attempt(self.fetch_until_done()).await.is_err() {}
    }

    async fn fetch_until_done(&self) {
        let mut shown: Option<String> = None;
        let mut changes = 0;
        for failures in 0..u32::MAX {
            let Some(result) = self.call().await else { return };
            let Err(error) = result else { return self.send(result).await };

            // Each new text is stored with the task, and some drivers put a request ID into it.
            let may_change = changes < ERROR_CHANGES_MAX || failures % ERROR_REFRESH_CALLS == 0;
            let is_new = may_change && shown.as_ref() != Some(&error);
            if is_new {
                tracing::warn!(task.id = %self.target.task, error, "task is waiting for a secret");
                shown = Some(error);
                changes += 1;
            }
            // The report of a trial can be lost, so the dispatcher compares it with the stored one.
            if let Some(error) = shown.clone().filter(|_| is_new || self.target.session.is_none()) {
                self.send(Err(error)).await;
            }
            self.sleep(RETRY.millis_after(failures)).await;
        }
    }

    async fn sleep(&self, time: Millis) {
        self.clock.sleep_until(Millis(self.clock.monotonic().0 + time.0)).await;
    }

    /// Returns `None` if the task or the secret is gone.
    async fn call(&self) -> Option<FetchResult> {
        let _of_service = self.service_limit.acquire().await.ok()?;
        let _of_driver = self.driver_limit.acquire().await.ok()?;

        // Each attempt reads the labels again, because an administrator may have corrected them.
        let view = self.store.snapshot();
        let (driver, request) = secret_request::build(&view, self.target)?;
        let name = request["SecretName"].as_str().unwrap_or_default();

        drop(view);

        let result = self.dispatcher.plugins.get_secret(&driver, &request).await;
        Some(result.map_err(|error| format!("cannot get secret {name}: {error}")))
    }

    async fn send(&self, result: FetchResult) {
        let command = DispatcherCommand::SecretFetched(self.target, result);
        let _ = self.dispatcher.inbox.send(command).await;
    }
}

fn shared_limit<K: Ord>(
    limits: &mut BTreeMap<K, Weak<Semaphore>>,
    key: K,
    calls_max: usize,
) -> Arc<Semaphore> {
    limits.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
        let limit = Arc::new(Semaphore::new(calls_max));
        limits.retain(|_, limit| limit.strong_count() > 0);
        limits.insert(key, Arc::downgrade(&limit));
        limit
    })
}

/// Each driver has its own limit, so that one that hangs doesn't delay the others.
const DRIVER_CALLS_MAX: usize = 8;
/// A service whose calls hang leaves most of the driver's limit to other services.
const SERVICE_CALLS_MAX: usize = 2;
/// After this many different errors, a task's status is only updated at every 20th call.
const ERROR_CHANGES_MAX: u32 = 3;
const ERROR_REFRESH_CALLS: u32 = 20;
const RETRY: Backoff = Backoff::from_millis(Millis(500), Millis::from_secs(15));
