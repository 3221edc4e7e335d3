//! The loop of one volume on this node, which performs the steps that `lifecycle::csi_mount`
//! decides, one at a time.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use interfaces::csi::CsiMount;
use interfaces::csi::csi_mount::{
    CsiMountFacts, CsiMountPhase, CsiMountRecord, CsiMountStep, decide,
};
use supervision::Backoff;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, sleep, timeout};
use types::csi::{CsiMountReport, CsiMountState, CsiOrder, CsiSecrets};
use types::{ErrorCode, Fault, VolumeId};

use super::{RETRY_DELAY_MAX, RETRY_DELAY_MIN, Request, Shared, allows, bind};
use crate::connection::{CALL_TIMEOUT, CsiError};
use crate::node::CsiNode;

pub(super) struct Worker {
    shared: Arc<Shared>,
    volume: VolumeId,
    record: Option<CsiMountRecord>,
    requests: Vec<Request>,
    /// The tasks that have been given the mount and may be about to start, by ID.
    holds: BTreeMap<String, Weak<()>>,
    /// Why the current step keeps failing.
    step_error: Option<String>,
    /// Why mounting failed for the attachment with this serial.
    failure: Option<(u64, String)>,
    /// Since when a container has kept the volume from being unmounted.
    busy_since: Option<Instant>,
    /// Held by the thread that works on the file system, so a hung one ties up only one thread.
    thread: Arc<Mutex<()>>,
}

/// When to take the next step.
enum Pause {
    None,
    UntilChange,
    /// Containers send no signal when they exit.
    Poll,
    Backoff,
}

impl Worker {
    pub(super) fn new(shared: Arc<Shared>, volume: VolumeId) -> Self {
        Self {
            shared,
            volume,
            record: None,
            requests: Vec::new(),
            holds: BTreeMap::new(),
            step_error: None,
            failure: None,
            busy_since: None,
            thread: Arc::default(),
        }
    }

    /// Returns once the volume has neither a mount nor an order.
    pub(super) fn run(mut self) -> BoxFuture<'static, VolumeId> {
        Box::pin(async move {
            self.load().await;
            let mut orders = self.shared.orders.subscribe();
            let mut plugins = self.shared.options.registry.subscribe();
            let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
            loop {
                let current = orders.borrow_and_update().clone();
                let Some(current) = current else {
                    let _ = orders.changed().await;
                    continue;
                };
                let order = current.volumes.iter().find(|order| order.volume == self.volume);

                let pause = self.step(order).await;
                self.report(order);
                match pause {
                    _ if self.record.is_none() && order.is_none() => return self.volume,
                    Pause::None => backoff.reset(),
                    Pause::UntilChange => _ = orders.changed().await,
                    Pause::Poll => _ = timeout(POLL_PERIOD, orders.changed()).await,
                    Pause::Backoff => _ = timeout(backoff.next_delay(), plugins.changed()).await,
                }
            }
        })
    }

    /// Without its record, the node can't know that the volume is unused, so it never says so.
    async fn load(&mut self) {
        loop {
            let error = match self.shared.read_record(self.volume) {
                Ok(record) => return self.record = record,
                Err(error) => error,
            };
            let path = self.shared.record_path(self.volume);
            let error = format!("cannot read {}: {error}; reboot, and delete it", path.display());
            tracing::error!(volume.id = %self.volume, error, "cannot manage a cluster volume");

            let state = CsiMountState::Mounted;
            let report =
                CsiMountReport { volume: self.volume, serial: 0, state, error: Some(error) };
            self.shared.set_report(self.volume, Some(report));
            sleep(RETRY_DELAY_MAX).await;
        }
    }

    async fn step(&mut self, order: Option<&CsiOrder>) -> Pause {
        let volume = self.volume;
        self.requests.extend(self.shared.requests.lock().extract_if(.., |it| it.volume == volume));
        self.requests.retain(|request| {
            !request.reply.is_closed() && order.is_some_and(|order| allows(order, request.claim))
        });

        let is_requested = !self.requests.is_empty();
        let is_mounted = self.record.as_ref().is_some_and(|it| it.phase == CsiMountPhase::Mounted);
        let path = self.mount_point();
        let is_broken = is_mounted
            && is_requested
            && !self.on_thread(move || Ok(bind::is_usable(&path))).await.unwrap_or(false);
        let is_in_use = !self.active_users().is_empty();
        let boot = &self.shared.options.boot_id;
        let facts = CsiMountFacts { order, boot, is_requested, is_in_use, is_broken };

        let step = decide(self.record.as_ref(), facts);
        if step != CsiMountStep::AwaitUsers && self.busy_since.take().is_some() {
            self.step_error = None;
        }
        let result = match (step, order) {
            (CsiMountStep::Call, _) => self.call(order).await,
            (CsiMountStep::Enter(phase), _) => self.enter(phase).await.map(|()| Pause::None),
            (CsiMountStep::AwaitUsers, _) => return self.await_users(),
            (CsiMountStep::Begin, Some(order)) => self.begin(order).await,
            (CsiMountStep::Grant, Some(order)) => self.grant(order).await,
            (CsiMountStep::Refuse, Some(order)) => {
                self.fail(
                    order,
                    "it was attached before a restore; the next task attaches it again",
                );
                Ok(Pause::None)
            }
            _ => Ok(Pause::UntilChange),
        };

        self.step_error = result.as_ref().err().map(ToString::to_string);
        result.unwrap_or_else(|error| {
            tracing::warn!(volume.id = %volume, %error, "a cluster volume's step failed; retrying");
            Pause::Backoff
        })
    }

    async fn begin(&mut self, order: &CsiOrder) -> Result<Pause, CsiError> {
        let Some(request) = &order.request else { return Ok(Pause::UntilChange) };
        let record = CsiMountRecord {
            name: order.name.clone(),
            driver: request.driver.clone(),
            handle: request.handle.clone(),
            serial: order.serial,
            boot: self.shared.options.boot_id.clone(),
            is_block: request.access_mode.block.is_some(),
            sharing: request.access_mode.sharing,
            phase: CsiMountPhase::Staging,
            users: BTreeMap::new(),
        };

        match self.save(&record).await {
            Ok(()) => self.record = Some(record),
            Err(error) => self.fail(order, &error.to_string()),
        }
        Ok(Pause::None)
    }

    /// Makes the call that the record names, and moves on if it has a result.
    async fn call(&mut self, order: Option<&CsiOrder>) -> Result<Pause, CsiError> {
        use CsiMountPhase::{Mounted, Publishing, Staging, Unpublishing, Unstaging};

        let Some(record) = self.record.clone() else { return Ok(Pause::None) };
        let registry = &self.shared.options.registry;
        let node = CsiNode::connect(registry, &record.driver, self.volume).await?;
        let path = self.mount_point();
        let request = order.and_then(|order| order.request.as_ref());
        let is_wanted = order.is_some_and(|order| order.is_wanted);

        let (result, next, undo) = match (record.phase, request) {
            (Staging, Some(request)) => {
                let staging = node.staging.clone();
                let target = node.target.clone();
                self.on_thread(move || bind::create_dirs(staging.as_ref(), &target)).await?;
                (node.stage(request).await, Publishing, Unstaging)
            }
            (Publishing, Some(request)) => {
                let mut result = node.publish(request).await;
                if result.is_ok() && is_wanted {
                    let target = node.target.clone();
                    let staging = node.staging.clone();
                    let bind =
                        move || bind::bind(&target, staging.as_ref(), record.is_block, &path);
                    result = self.on_thread(bind).await;
                }
                (result, Mounted, Unpublishing)
            }
            (Unstaging, _) => {
                node.unstage(&record.handle).await?;
                return self.forget().await.map(|()| Pause::None);
            }
            _ => {
                self.on_thread(move || bind::unbind(&path)).await?;
                node.unpublish(&record.handle).await?;
                return self.enter(Unstaging).await.map(|()| Pause::None);
            }
        };

        let no_secrets = CsiSecrets::new();
        let secrets = request.map_or(&no_secrets, |request| &request.secrets);
        match (result.map_err(|error| error.without(secrets)), order) {
            (Err(error @ CsiError::InDoubt(_)), _) => return Err(error),
            (Ok(()), _) if is_wanted => self.enter(next).await?,
            (Err(error), Some(order)) => {
                self.enter(undo).await?;
                self.fail(order, &error.to_string());
            }
            _ => self.enter(undo).await?,
        }
        Ok(Pause::None)
    }

    /// Gives the mount to each waiting task that no other container excludes. The scheduler has
    /// checked that too, but a task counts as failed before its container has stopped.
    async fn grant(&mut self, order: &CsiOrder) -> Result<Pause, CsiError> {
        let Some(record) = self.record.clone() else { return Ok(Pause::None) };
        let sharing = record.sharing;
        let mut users = self.active_users();
        let granted = self.requests.extract_if(.., |request| {
            let task = request.claim.0.to_string();
            let excludes = |(other, writes): (&String, &bool)| {
                *other != task && sharing.excludes(request.is_writer, *writes)
            };
            let is_free = !users.iter().any(excludes);
            if is_free {
                *users.entry(task).or_default() |= request.is_writer;
            }
            is_free
        });
        let granted: Vec<Request> = granted.collect();

        self.holds.retain(|_, hold| hold.strong_count() > 0);
        let record = CsiMountRecord { users, ..record };
        if self.record.as_ref() != Some(&record) {
            if let Err(error) = self.save(&record).await {
                self.requests.extend(granted);
                self.fail(order, &error.to_string());
                return Ok(Pause::None);
            }
            self.record = Some(record.clone());
        }

        self.failure = None;
        for request in granted {
            let known = self.holds.entry(request.claim.0.to_string()).or_default();
            let hold = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&hold);
            let mount = CsiMount { path: self.mount_point(), is_block: record.is_block, hold };
            let _ = request.reply.send(Ok(mount));
        }
        Ok(if self.requests.is_empty() { Pause::UntilChange } else { Pause::Poll })
    }

    fn await_users(&mut self) -> Pause {
        if self.busy_since.get_or_insert_with(Instant::now).elapsed() >= BUSY_PATIENCE {
            let task = self.active_users().into_keys().next().unwrap_or_default();
            self.step_error = Some(format!("the container of task {task} is still running"));
        }
        Pause::Poll
    }

    /// Fails the waiting tasks. The report comes first, so that their replacements avoid this node.
    fn fail(&mut self, order: &CsiOrder, reason: &str) {
        tracing::warn!(volume = order.name, reason, "cannot mount a cluster volume");
        self.failure = Some((order.serial, reason.to_owned()));
        self.report(Some(order));

        let fault = Fault::new(ErrorCode::Unavailable, format!("{}: {reason}", order.name));
        for request in self.requests.drain(..) {
            let _ = request.reply.send(Err(fault.clone()));
        }
    }

    fn report(&self, order: Option<&CsiOrder>) {
        let failure = self.failure.clone();
        let failure = failure.filter(|(serial, _)| order.is_some_and(|it| it.serial == *serial));
        let error = self.step_error.clone().or(failure.map(|(_, reason)| reason));
        let state = match (&self.record, order) {
            (Some(record), _) => Some((record.serial, CsiMountState::Mounted)),
            (None, Some(order)) if !order.is_wanted => {
                Some((order.serial, CsiMountState::Released))
            }
            (None, Some(order)) if error.is_some() => Some((order.serial, CsiMountState::Failed)),
            (None, _) => None,
        };

        let volume = self.volume;
        let report = state.map(|(serial, state)| CsiMountReport { volume, serial, state, error });
        self.shared.set_report(volume, report);
    }

    /// Holds are checked first, because a task gives up its hold only after its container runs.
    fn active_users(&self) -> BTreeMap<String, bool> {
        let mut users = self.record.as_ref().map(|it| it.users.clone()).unwrap_or_default();
        users.retain(|task, _| {
            self.holds.get(task).is_some_and(|hold| hold.strong_count() > 0)
                || (self.shared.options.is_running)(task)
        });
        users
    }

    /// A full disk must not keep a volume mounted, so undoing continues even if it can't be stored.
    async fn enter(&mut self, phase: CsiMountPhase) -> Result<(), CsiError> {
        let Some(record) = self.record.clone() else { return Ok(()) };
        let record = CsiMountRecord { phase, ..record };
        let saved = self.save(&record).await;
        if !matches!(phase, CsiMountPhase::Unpublishing | CsiMountPhase::Unstaging) {
            saved?;
        }

        self.record = Some(record);
        Ok(())
    }

    async fn save(&self, record: &CsiMountRecord) -> Result<(), CsiError> {
        let dir = self.shared.options.dir.clone();
        let path = self.shared.record_path(self.volume);
        let record = record.clone();
        self.on_thread(move || {
            let saved = safefs::create_private_dir(&dir);
            let saved = saved.and_then(|()| safefs::write_record(&path, &record));
            saved.map_err(|error| io::Error::other(format!("cannot record the mount: {error}")))
        })
        .await
    }

    async fn forget(&mut self) -> Result<(), CsiError> {
        let path = self.shared.record_path(self.volume);
        self.on_thread(move || safefs::remove(&path)).await?;
        self.record = None;
        Ok(())
    }

    fn mount_point(&self) -> PathBuf {
        self.shared.options.dir.join(self.volume.to_string())
    }

    /// Runs work that a driver's file system can block for ever, outside the daemon's shared pool.
    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, CsiError> {
        let run = async {
            let turn = Arc::clone(&self.thread).lock_owned().await;
            let (sender, result) = oneshot::channel();
            std::thread::Builder::new().name("csi-mount".into()).spawn(move || {
                let _turn = turn;
                let _ = sender.send(work());
            })?;
            result.await.map_err(io::Error::other)?
        };

        match timeout(CALL_TIMEOUT, run).await {
            Ok(result) => result.map_err(|error| CsiError::Rejected(error.to_string())),
            Err(_) => Err(CsiError::InDoubt("the file system is not responding".to_owned())),
        }
    }
}

const POLL_PERIOD: Duration = Duration::from_millis(100);
/// A container that is still running after this long is reported to the managers.
const BUSY_PATIENCE: Duration = Duration::from_secs(30);
