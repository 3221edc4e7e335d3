//! A fake host with containers and networks. As on a real host, its containers outlive the daemon
//! and die with the host.
//!
//! Every image exists unless its name starts with `missing`. A container runs until it is stopped,
//! unless its first argument is `exit N`, which exits at once with that code, or `exit N after MS`,
//! which exits after that many milliseconds.

mod claims;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use base::{IdGenerator, Millis, Timestamp};
use bytes::Bytes;
use futures::stream;
use interfaces::Clock as _;
use interfaces::network::{ContainerNetwork, DrainLimits, NetworkSandbox, NodeNetworking};
use interfaces::runtime::{
    BoxStream, ContainerBackend, ContainerConfig, ContainerExit, ContainerObservation,
    ContainerState, DataHolder, HealthCounts, ImageRecord, ImageRemoval, LogLine, LogOptions,
    MountedSecretOrConfig, PullItem, RegistryAuth, RuntimeError,
};
use interfaces::volumes::VolumeLease;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Duration, sleep};
use types::writable_data::{Claim, UnknownWriter};
use types::{NetworkCheck, NetworkId, NetworkMapUpdate};

use self::claims::Claims;
use super::{SimClock, SuspendGate};

struct Inner {
    containers: BTreeMap<String, ContainerState>,
    /// Processes that exit on their own, with their exit code and run time.
    exits: BTreeMap<String, (i32, Millis)>,
    /// Each container's lease expiry and stop grace period.
    leases: BTreeMap<String, (Millis, Millis)>,
    /// Times at which containers are paused and killed, for their volumes.
    kills: BTreeMap<String, VolumeLease>,
    claims: Claims,
    files: BTreeMap<String, Vec<MountedSecretOrConfig>>,
    networks: BTreeMap<String, ()>,
    /// Networks that each container was connected to.
    connections: BTreeMap<String, Vec<types::NetworkId>>,
    random: IdGenerator,
    /// Calls fail now and then.
    is_flaky: bool,
    started: u64,
    /// Updates of its networks.
    updated: u64,
}

#[derive(Clone)]
pub struct FakeHost {
    inner: Arc<Mutex<Inner>>,
    changed: watch::Sender<()>,
    /// Starts when the host boots.
    clock: SimClock,
    /// Suspends the daemon. Containers keep running meanwhile.
    gate: SuspendGate,
}

impl FakeHost {
    /// A host on which calls fail occasionally.
    #[must_use]
    pub fn flaky(random: IdGenerator, gate: SuspendGate) -> Self {
        Self::new(random, gate, true)
    }

    /// A host on which everything works.
    #[must_use]
    pub fn reliable(random: IdGenerator) -> Self {
        Self::new(random, SuspendGate::default(), false)
    }

    /// The same host, whose shims count by a clock of that rate.
    #[must_use]
    pub fn with_rate(self, rate: u64) -> Self {
        Self { clock: self.clock.with_rate(rate), ..self }
    }

    fn new(random: IdGenerator, gate: SuspendGate, is_flaky: bool) -> Self {
        let inner = Inner {
            containers: BTreeMap::new(),
            exits: BTreeMap::new(),
            leases: BTreeMap::new(),
            kills: BTreeMap::new(),
            claims: Claims::default(),
            files: BTreeMap::new(),
            networks: BTreeMap::new(),
            connections: BTreeMap::new(),
            random,
            is_flaky,
            started: 0,
            updated: 0,
        };
        Self {
            inner: Arc::new(Mutex::new(inner)),
            changed: watch::Sender::new(()),
            clock: SimClock::default(),
            gate,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn touch(&self) {
        self.changed.send_replace(());
    }

    async fn work(&self, most: u64) {
        let wait = 1 + self.lock().random.random_below(most);
        sleep(Duration::from_millis(wait)).await;
        self.gate.wait_until_resumed().await;
    }

    /// The machine went down: whatever ran is lost.
    pub fn reboot(&self) {
        let mut inner = self.lock();
        for state in inner.containers.values_mut() {
            if matches!(state, ContainerState::Running { .. }) {
                *state = ContainerState::Lost;
            }
        }
        inner.networks.clear();
        drop(inner);
        self.touch();
    }

    /// Makes the n-th running container exit.
    pub fn exit_nth(&self, nth: u64, code: i32) {
        let mut inner = self.lock();
        let running: Vec<String> = inner.running();
        if running.is_empty() {
            return;
        }
        let id = running[(nth % running.len() as u64) as usize].clone();
        let exit = ContainerExit { code, oom: false, at: Timestamp::ZERO };
        inner.containers.insert(id, ContainerState::Exited(exit));
        drop(inner);
        self.touch();
    }

    /// Makes a container exit later, whether or not its daemon is running.
    async fn exit_later(self, id: String, code: i32, after: Millis) {
        sleep(after.as_duration()).await;
        self.exit(&id, code);
    }

    fn exit(&self, id: &str, code: i32) {
        let mut inner = self.lock();
        if let Some(state @ ContainerState::Running { .. }) = inner.containers.get_mut(id) {
            *state =
                ContainerState::Exited(ContainerExit { code, oom: false, at: Timestamp::ZERO });
        }
        drop(inner);
        self.touch();
    }

    /// Stops the container unless its lease is renewed, as the shim would.
    async fn stop_when_lease_expires(self, id: String) {
        let grace = loop {
            let lease = self.lock().leases.get(&id).copied();
            let Some((until, grace)) = lease else { return };
            match until.0.saturating_sub(self.clock.monotonic().0) {
                0 => break grace,
                left => sleep(Duration::from_millis(left)).await,
            }
        };
        let needed = self.lock().random.random_below(grace.0.max(1));
        sleep(Duration::from_millis(needed)).await;
        self.exit(&id, 143);
    }

    #[must_use]
    pub fn running(&self) -> Vec<String> {
        self.lock().running()
    }

    /// The secrets and configs that the container was given.
    #[must_use]
    pub fn files_of(&self, id: &str) -> Vec<MountedSecretOrConfig> {
        self.lock().files.get(id).cloned().unwrap_or_default()
    }

    /// When each running container is paused for its volumes, by this host's clock.
    #[must_use]
    pub fn pause_times(&self) -> Vec<Option<Millis>> {
        let inner = self.lock();
        inner.running().iter().map(|id| inner.kills.get(id)?.pause_at).collect()
    }

    /// How often its networks were updated.
    #[must_use]
    pub fn updated(&self) -> u64 {
        self.lock().updated
    }

    /// Everything that exists, networks included.
    #[must_use]
    pub fn leftovers(&self) -> Vec<String> {
        let inner = self.lock();
        inner.containers.keys().chain(inner.networks.keys()).cloned().collect()
    }
}

impl Inner {
    fn blocker(&self, id: &str) -> Option<DataHolder> {
        self.claims.blocker(id, &self.running())
    }

    fn running(&self) -> Vec<String> {
        let runs = |state: &ContainerState| matches!(state, ContainerState::Running { .. });
        self.containers.iter().filter(|(_, state)| runs(state)).map(|(id, _)| id.clone()).collect()
    }
}

fn is_missing(image: &str) -> bool {
    image.starts_with("missing")
}

impl ContainerBackend for FakeHost {
    async fn find_image(&self, reference: &str) -> Result<Option<ImageRecord>, RuntimeError> {
        self.work(5).await;
        Ok((!is_missing(reference)).then(|| ImageRecord {
            id: "sha256:0".into(),
            references: vec![reference.to_owned()],
            digests: Vec::new(),
            architecture: "amd64".into(),
            os: "linux".into(),
            size_bytes: 1,
            created: None,
            config_json: "{}".into(),
        }))
    }

    fn pull_image(
        &self,
        reference: &str,
        _: Option<RegistryAuth>,
    ) -> BoxStream<Result<PullItem, RuntimeError>> {
        let error =
            RuntimeError::ImageMissing { reference: reference.to_owned(), detail: String::new() };
        Box::pin(stream::iter([Err(error)]))
    }

    fn load_image(
        &self,
        _: BoxStream<std::io::Result<Bytes>>,
    ) -> BoxStream<Result<PullItem, RuntimeError>> {
        Box::pin(stream::empty())
    }

    async fn list_images(&self) -> Result<Vec<ImageRecord>, RuntimeError> {
        Ok(Vec::new())
    }

    async fn remove_image(&self, _: &str, _: bool) -> Result<Vec<ImageRemoval>, RuntimeError> {
        Ok(Vec::new())
    }

    async fn create(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        self.work(30).await;
        let mut inner = self.lock();
        if inner.random.random_below(100) == 0 && inner.is_flaky {
            let problem = "the disk hiccuped".into();
            return Err(RuntimeError::Failed { step: "create", problem });
        }
        if inner.containers.contains_key(&config.id) {
            return Ok(());
        }
        if is_missing(&config.spec.image) {
            let reference = config.spec.image.clone();
            let detail = String::new();
            return Err(RuntimeError::ImageMissing { reference, detail });
        }
        inner.containers.insert(config.id.clone(), ContainerState::Created);
        inner.claims.add_container(&config.id, &config.spec);
        let exit = config.spec.args.first().and_then(|arg| arg.strip_prefix("exit "));
        let exit = exit.map(|exit| exit.split_once(" after ").unwrap_or((exit, "0")));
        if let Some((Ok(code), Ok(after))) = exit.map(|(code, ms)| (code.parse(), ms.parse())) {
            inner.exits.insert(config.id.clone(), (code, Millis(after)));
        }
        if config.spec.isolation_stop().is_some() {
            inner.leases.insert(config.id.clone(), (Millis::ZERO, config.spec.stop_grace()));
        }
        Ok(())
    }

    async fn set_secrets_and_configs(
        &self,
        id: &str,
        files: Vec<MountedSecretOrConfig>,
    ) -> Result<(), RuntimeError> {
        let mut inner = self.lock();
        if !inner.containers.contains_key(id) {
            return Err(RuntimeError::NoContainer { id: id.to_owned() });
        }
        inner.files.insert(id.to_owned(), files);
        Ok(())
    }

    async fn wait_for_health_change(&self, _: &str, _: Option<HealthCounts>) -> HealthCounts {
        std::future::pending().await
    }

    async fn wait_until_listening(&self, _: &str, _: &[u16]) -> Vec<u16> {
        self.work(200).await;
        Vec::new()
    }

    async fn start(&self, id: &str) -> Result<(), RuntimeError> {
        self.work(60).await;
        let mut inner = self.lock();
        if let Some(holder) = inner.blocker(id) {
            return Err(RuntimeError::DataHeld(Box::new(holder)));
        }
        inner.started += 1;
        let pid = u32::try_from(inner.started).unwrap_or(u32::MAX);
        let exit = inner.exits.get(id).copied();
        let lease = inner.leases.get(id).copied();
        let mut ends = lease
            .map(|(until, _)| until)
            .into_iter()
            .chain(inner.kills.get(id).map(|item| item.kill_at));
        if ends.any(|until| until <= self.clock.monotonic()) {
            let problem = "no contact with a manager for too long".into();
            return Err(RuntimeError::Failed { step: "start", problem });
        }
        let state = inner.containers.get_mut(id);
        let state = state.ok_or_else(|| RuntimeError::NoContainer { id: id.to_owned() })?;
        if *state == ContainerState::Created {
            let running =
                ContainerState::Running { pid, started_at: Timestamp::ZERO, health: None };
            *state = match exit {
                Some((code, Millis::ZERO)) => {
                    ContainerState::Exited(ContainerExit { code, oom: false, at: Timestamp::ZERO })
                }
                Some((code, after)) => {
                    tokio::spawn(self.clone().exit_later(id.to_owned(), code, after));
                    running
                }
                None => running,
            };
            if lease.is_some() {
                tokio::spawn(self.clone().stop_when_lease_expires(id.to_owned()));
            }
        }
        drop(inner);
        self.touch();
        Ok(())
    }

    fn set_claim(&self, id: &str, claim: Claim) {
        self.lock().claims.assign(id, claim);
        self.touch();
    }

    fn mark_leaving(&self, id: &str) {
        self.lock().claims.mark_leaving(id);
        self.touch();
    }

    fn unknown_writers(&self, is_known: &dyn Fn(types::TaskId) -> bool) -> Vec<UnknownWriter> {
        let inner = self.lock();
        inner.claims.unknown_writers(&inner.running(), is_known)
    }

    fn watch_writers(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    async fn wait_for_holder(&self, id: &str, holder: &DataHolder) {
        let mut changed = self.changed.subscribe();
        while self.lock().blocker(id).as_ref() == Some(holder) {
            // This can't fail, because the host owns the sender.
            let _ = changed.changed().await;
        }
        self.gate.wait_until_resumed().await;
    }

    async fn set_volume_lease(&self, id: &str, lease: Option<VolumeLease>) {
        self.gate.wait_until_resumed().await;
        self.lock().kills.remove(id);
        let Some(lease) = lease else { return };
        self.lock().kills.insert(id.to_owned(), lease);
        let host = self.clone();
        let id = id.to_owned();
        tokio::spawn(async move {
            host.clock.sleep_until(lease.kill_at).await;
            if host.lock().kills.get(&id) == Some(&lease) {
                host.exit(&id, 137);
            }
        });
    }

    async fn extend_isolation_deadline(&self, id: &str, new: Millis) {
        self.gate.wait_until_resumed().await;
        let now = self.clock.monotonic();
        if let Some((until, _)) = self.lock().leases.get_mut(id) {
            // A container that has been told to stop always stops.
            let may_run = *until == Millis::ZERO || *until > now;
            *until = if may_run { new } else { *until };
        }
    }

    async fn stop(&self, id: &str, grace: Millis) -> Result<(), RuntimeError> {
        self.mark_leaving(id);
        // Some processes exit immediately, and others have to be killed.
        self.work(grace.0.clamp(1, 2_000)).await;
        let mut inner = self.lock();
        if inner.random.random_below(50) == 0 && inner.is_flaky {
            return Err(RuntimeError::Failed { step: "stop", problem: "no answer".into() });
        }
        let state = inner.containers.get_mut(id);
        let state = state.ok_or_else(|| RuntimeError::NoContainer { id: id.to_owned() })?;
        if matches!(state, ContainerState::Running { .. }) {
            let exit = ContainerExit { code: 143, oom: false, at: Timestamp::ZERO };
            *state = ContainerState::Exited(exit);
        }
        drop(inner);
        self.touch();
        Ok(())
    }

    async fn wait(&self, id: &str) -> Result<ContainerState, RuntimeError> {
        let mut changed = self.changed.subscribe();
        loop {
            self.gate.wait_until_resumed().await;
            let state = self.lock().containers.get(id).cloned();
            match state {
                None => return Err(RuntimeError::NoContainer { id: id.to_owned() }),
                Some(ContainerState::Created | ContainerState::Running { .. }) => {}
                Some(ended) => return Ok(ended),
            }
            if changed.changed().await.is_err() {
                return Ok(ContainerState::Lost);
            }
        }
    }

    async fn observe(&self) -> Result<Vec<ContainerObservation>, RuntimeError> {
        self.work(3).await;
        let inner = self.lock();
        let item = |(id, state): (&String, &ContainerState)| ContainerObservation {
            id: id.clone(),
            state: state.clone(),
        };
        Ok(inner.containers.iter().map(item).collect())
    }

    async fn remove(&self, id: &str) -> Result<(), RuntimeError> {
        self.work(10).await;
        let mut inner = self.lock();
        inner.containers.remove(id);
        inner.claims.forget(id);
        inner.files.remove(id);
        inner.exits.remove(id);
        inner.leases.remove(id);
        inner.kills.remove(id);
        drop(inner);
        self.touch();
        Ok(())
    }

    fn logs(&self, id: &str, _: LogOptions) -> BoxStream<Result<LogLine, RuntimeError>> {
        let known = self.lock().containers.contains_key(id);
        let missing = (!known).then(|| Err(RuntimeError::NoContainer { id: id.to_owned() }));
        Box::pin(stream::iter(missing))
    }

    /// Fake containers print nothing.
    fn former_logs(
        &self,
        _: interfaces::runtime::FormerTasks,
        _: LogOptions,
    ) -> BoxStream<Result<(interfaces::runtime::FormerTask, LogLine), RuntimeError>> {
        Box::pin(stream::empty())
    }
}

impl NodeNetworking for FakeHost {
    /// The fake host carries no outside traffic.
    async fn set_port_access(
        &self,
        _: &str,
        _: types::port_access::PortAccess,
    ) -> Result<(), RuntimeError> {
        Ok(())
    }

    async fn update(&self, _update: NetworkMapUpdate) -> Result<(), RuntimeError> {
        self.work(1).await;
        self.lock().updated += 1;
        Ok(())
    }

    async fn attach(&self, wanted: &ContainerNetwork) -> Result<NetworkSandbox, RuntimeError> {
        self.work(5).await;
        self.lock().networks.insert(wanted.id.clone(), ());
        let connected = wanted.connected.iter().map(|item| item.network).collect();
        self.lock().connections.insert(wanted.id.clone(), connected);
        let netns = PathBuf::from(format!("/netns/{}", wanted.id));
        Ok(NetworkSandbox {
            netns,
            host_ports: wanted.host_ports.clone(),
            ..NetworkSandbox::default()
        })
    }

    async fn drain(&self, _id: &str, limit: DrainLimits) {
        self.work(limit.min.0).await;
    }

    async fn wait_until_closed(&self, id: &str) -> bool {
        self.lock().networks.contains_key(id)
    }

    async fn detach(&self, id: &str) -> Result<(), RuntimeError> {
        self.work(5).await;
        let mut inner = self.lock();
        inner.networks.remove(id);
        inner.connections.remove(id);
        Ok(())
    }

    async fn connections(&self, id: &str) -> Vec<types::NetworkId> {
        self.lock().connections.get(id).cloned().unwrap_or_default()
    }

    async fn diagnose(&self, network: NetworkId) -> Result<NetworkCheck, RuntimeError> {
        self.work(1_000).await;
        let (problems, paths, unknown_senders) = Default::default();
        Ok(NetworkCheck { network, problems, paths, unknown_senders })
    }

    async fn list_attached(&self) -> Result<Vec<String>, RuntimeError> {
        Ok(self.lock().networks.keys().cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conformance;

    #[tokio::test(start_paused = true)]
    async fn passes_the_runtime_suite() {
        let host = FakeHost::reliable(IdGenerator::new(1));
        let shell = |id: &str, script: &str| ContainerConfig {
            id: id.to_owned(),
            spec: types::ContainerSpec {
                image: "app:1".into(),
                args: vec![script.to_owned()],
                ..types::ContainerSpec::default()
            },
            ..ContainerConfig::default()
        };
        conformance::runtime::check(&host, "app:1", shell).await;
    }

    #[tokio::test(start_paused = true)]
    async fn passes_the_network_suite() {
        conformance::network::check(&FakeHost::reliable(IdGenerator::new(1))).await;
    }
}
