//! Stores what has to be undone at the plugins for each network and endpoint, and undoes it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use interfaces::runtime_errors::{blocking, io_failed};
use plugin_client::detached::{DetachedOutcome, read_outcome};
use plugin_client::{CALL_TIMEOUT, Plugin, PluginError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use supervision::{Backoff, Restarts};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{sleep, timeout};
use types::{ErrorCode, Fault, NetworkId, PluginKind};

use super::endpoints::{Endpoint, has_address};
use super::ipam::Pools;
use super::responses::{AddressResponse, PoolResponse};
use super::{PluginRelease, PluginResources};

/// The stored state of one network or endpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ResourceRecord {
    pub(super) owner: Owner,
    /// Every call has succeeded, and nothing has been undone.
    pub(super) is_ready: bool,
    /// Oldest first.
    undo: Vec<UndoStep>,
    /// Set for a network.
    pub(super) pools: Pools,
    /// Set for an endpoint.
    pub(super) endpoint: Endpoint,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Owner {
    #[serde(with = "id_text")]
    pub(super) network: NetworkId,
    /// `None` if the record is the network's own.
    pub(super) container: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct UndoStep {
    plugin: String,
    call: UndoCall,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum UndoCall {
    /// A method of the network driver, with its request.
    Driver(String, Value),
    /// The pool's ID is in the step's response file.
    ReleasePool,
    /// Has the pool's ID. The address is in the step's response file.
    ReleaseAddress(String),
}

/// Exclusive access to one record.
pub(super) struct RecordGuard {
    resources: Arc<PluginResources>,
    key: String,
    pub(super) record: ResourceRecord,
    _lock: OwnedMutexGuard<()>,
}

impl ResourceRecord {
    pub(super) fn involves(&self, plugin: &str) -> bool {
        self.undo.iter().any(|step| types::is_same_plugin(&step.plugin, plugin))
    }
}

impl PluginResources {
    /// Starts a new record. If an earlier one has the same key, that is undone first.
    pub(super) async fn begin(
        self: &Arc<Self>,
        key: String,
        owner: Owner,
    ) -> Result<RecordGuard, Fault> {
        let lock = self.lock_record(&key).await?;
        let known = self.records.lock().get(&key).cloned();
        let record = ResourceRecord {
            owner,
            is_ready: false,
            undo: Vec::new(),
            pools: Pools::default(),
            endpoint: Endpoint::default(),
        };
        let mut guard = RecordGuard { resources: Arc::clone(self), key, record, _lock: lock };
        if let Some(known) = known {
            let fresh = std::mem::replace(&mut guard.record, known);
            guard.undo_all().await?;
            guard.record = fresh;
        }
        guard.publish();
        Ok(guard)
    }

    /// Undoes a record, and waits for the result if `mode` says so. If a plugin is down or slow,
    /// it keeps trying in the background. The wait then fails, as it does after a rejected step.
    pub(super) async fn release(
        self: &Arc<Self>,
        key: String,
        mode: PluginRelease,
    ) -> Result<(), Fault> {
        if !self.mark_unready(&key) {
            return Ok(());
        }
        if mode == PluginRelease::InBackground {
            self.abandon(key);
            return Ok(());
        }
        let this = Arc::clone(self);
        let released = tokio::spawn(async move {
            let result = this.try_undo(&key).await;
            result.inspect_err(|_| this.abandon(key))
        });
        let late = || Fault::new(ErrorCode::Internal, "its plugins have not responded yet");
        let result = timeout(CALL_TIMEOUT, released).await.ok().and_then(Result::ok);
        let rejection = result.unwrap_or_else(|| Err(late())).map_err(|fault| {
            fault.hint("Shoal keeps trying until the plugin has released everything")
        })?;
        rejection.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Undoes a record in the background, for as long as that takes.
    pub(super) fn abandon(self: &Arc<Self>, key: String) {
        if !self.mark_unready(&key) {
            return;
        }
        let Some(retrying) = self.retry_locks.try_lock(&key) else { return };
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let _retrying = retrying;
            Restarts::new("plugin-release", &key).run(|| this.retry_undo(&key)).await;
        });
    }

    async fn retry_undo(self: &Arc<Self>, key: &str) {
        let mut plugins = self.registry.subscribe();
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let repair = self.repairs.add("release a network plugin's resources");
        while repair.record(self.try_undo(key).await).is_none() {
            sleep(RETRY_DELAY_MIN).await;
            let _ = timeout(backoff.next_delay(), plugins.changed()).await;
        }
    }

    /// Returns `false` if there is no such record.
    fn mark_unready(&self, key: &str) -> bool {
        self.records.lock().get_mut(key).map(|record| record.is_ready = false).is_some()
    }

    /// Leaves a record alone if it has been set up again since it was given up.
    async fn try_undo(self: &Arc<Self>, key: &str) -> Result<Option<PluginError>, Fault> {
        let lock = self.lock_record(key).await?;
        let record = self.records.lock().get(key).filter(|record| !record.is_ready).cloned();
        let Some(record) = record else { return Ok(None) };
        let resources = Arc::clone(self);
        RecordGuard { resources, key: key.to_owned(), record, _lock: lock }.undo_all().await
    }

    async fn lock_record(&self, key: &str) -> Result<OwnedMutexGuard<()>, Fault> {
        let busy = |_| {
            Fault::new(
                ErrorCode::Internal,
                "the network's plugin is still busy with an earlier call",
            )
        };
        timeout(CALL_TIMEOUT, self.record_locks.lock(key)).await.map_err(busy)
    }
}

impl RecordGuard {
    /// Calls a method of the network driver, after storing the method that undoes it.
    pub(super) async fn call_driver<T: serde::de::DeserializeOwned + Default>(
        &mut self,
        plugin: &Plugin,
        (method, request): (&str, &Value),
        undo: UndoCall,
    ) -> Result<Result<T, PluginError>, Fault> {
        self.push(plugin, undo).await?;
        let result = plugin.call(method, request).await;
        if result.as_ref().is_err_and(|error| !error.is_in_doubt()) {
            self.record.undo.pop();
            self.save().await?;
        }
        Ok(result)
    }

    /// Calls a method of the IPAM driver, whose response is needed to undo it.
    pub(super) async fn call_ipam<T: serde::de::DeserializeOwned + Default>(
        &mut self,
        plugin: &Plugin,
        (method, request): (&str, &Value),
        undo: UndoCall,
    ) -> Result<T, Fault> {
        let file = self.response_file(self.record.undo.len());
        // A crash may have left the file of a step that has been undone.
        let _ = std::fs::remove_file(&file);
        self.push(plugin, undo).await?;
        Ok(plugin.call_detached(method, request, &file).await?)
    }

    /// Drops the step that would undo the last call.
    pub(super) async fn keep_last(&mut self) -> Result<(), Fault> {
        self.record.undo.pop();
        self.save().await?;
        let _ = std::fs::remove_file(self.response_file(self.record.undo.len()));
        Ok(())
    }

    /// Marks the record as ready if `result` is a success, and undoes it otherwise.
    pub(super) async fn finish<T>(mut self, mut result: Result<T, Fault>) -> Result<T, Fault> {
        if result.is_ok() {
            self.record.is_ready = true;
            result = self.save().await.and(result);
        }
        if result.is_err() {
            let resources = Arc::clone(&self.resources);
            let key = self.key.clone();
            drop(self);
            // The first error is the one that the user needs, and it should not wait for a plugin
            // that hangs.
            let _ = timeout(ROLLBACK_TIMEOUT, resources.release(key, PluginRelease::Wait)).await;
        }
        result
    }

    /// Makes changes to the record visible to the rest of the daemon.
    pub(super) fn publish(&self) {
        self.resources.records.lock().insert(self.key.clone(), self.record.clone());
    }

    /// Changes the record, given all others, without any other record changing meanwhile.
    pub(super) fn update_atomically<T>(
        &mut self,
        change: impl FnOnce(&mut ResourceRecord, &BTreeMap<String, ResourceRecord>) -> T,
    ) -> T {
        let mut records = self.resources.records.lock();
        let result = change(&mut self.record, &records);
        records.insert(self.key.clone(), self.record.clone());
        result
    }

    /// Returns the first rejection, which is final: the step may never have been taken, or may
    /// have been undone before a crash.
    async fn undo_all(&mut self) -> Result<Option<PluginError>, Fault> {
        self.record.is_ready = false;
        self.check_no_endpoints()?;
        let mut rejection = None;
        while let Some(step) = self.record.undo.last().cloned() {
            // A full disk must not keep addresses taken. A stale record only repeats a call.
            if let Err(error) = self.save().await {
                tracing::warn!(%error, "a network plugin's record is out of date");
            }
            let file = self.response_file(self.record.undo.len() - 1);
            let undo = undo_request(&step, &file)?;
            if let Some((kind, method, request)) = undo.filter(|it| !self.is_held_by_other(&it.2)) {
                let plugin = self.resources.registry.find_now(&step.plugin, kind).await?;
                match plugin.call::<Value>(&method, &request).await {
                    Ok(_) => {}
                    Err(error) if error.is_unimplemented() => {}
                    Err(error) if error.is_rejection() => {
                        tracing::warn!(%error, "a network plugin did not release a resource");
                        rejection.get_or_insert(error);
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            let _ = std::fs::remove_file(file);
            self.record.undo.pop();
        }
        let _ = std::fs::remove_file(self.record_file());
        self.resources.records.lock().remove(&self.key);
        Ok(rejection)
    }

    /// Returns `true` if the request would release an address that another endpoint has. A release
    /// that timed out may have taken effect, so the plugin may have given the address out again.
    fn is_held_by_other(&self, request: &Value) -> bool {
        let address = request["Address"].as_str().and_then(|text| text.parse().ok());
        let records = self.resources.records.lock();
        let mut others = records.values().filter(|other| other.is_ready);
        address
            .is_some_and(|it| others.any(|other| has_address(other, self.record.owner.network, it)))
    }

    /// A plugin expects a network's endpoints to go before the network does.
    fn check_no_endpoints(&self) -> Result<(), Fault> {
        let Owner { network, container } = &self.record.owner;
        let is_endpoint =
            |it: &ResourceRecord| it.owner.network == *network && it.owner.container.is_some();
        if container.is_none() && self.resources.records.lock().values().any(is_endpoint) {
            return Err(Fault::new(
                ErrorCode::Internal,
                "its plugin has not released all of its endpoints yet",
            ));
        }
        Ok(())
    }

    async fn push(&mut self, plugin: &Plugin, call: UndoCall) -> Result<(), Fault> {
        self.record.undo.push(UndoStep { plugin: plugin.name().to_owned(), call });
        self.save().await.inspect_err(|_| {
            self.record.undo.pop();
            self.publish();
        })
    }

    async fn save(&self) -> Result<(), Fault> {
        const STEP: &str = "cannot record a network plugin's resources";
        self.publish();
        let dir = self.resources.dir.clone();
        let path = self.record_file();
        let record = self.record.clone();
        let write = move || {
            pki::create_private_dir(&dir)
                .map_err(|error| io_failed(STEP, &dir)(io::Error::other(error)))?;
            safefs::write_record(&path, &record).map_err(io_failed(STEP, &path))
        };
        blocking(STEP, write).await.map_err(interfaces::runtime_faults::internal)
    }

    fn record_file(&self) -> PathBuf {
        self.resources.dir.join(format!("{}.json", self.key))
    }

    fn response_file(&self, step: usize) -> PathBuf {
        self.resources.dir.join(format!("{}.{step}.response", self.key))
    }
}

/// Returns the call that undoes a step, or `None` if the step had no effect.
fn undo_request(
    step: &UndoStep,
    response: &Path,
) -> Result<Option<(PluginKind, String, Value)>, Fault> {
    let ipam = |method: &str, request: Value| (PluginKind::Ipam, method.to_owned(), request);
    Ok(match &step.call {
        UndoCall::Driver(method, request) => {
            Some((PluginKind::Network, method.clone(), request.clone()))
        }
        UndoCall::ReleasePool => saved_response::<PoolResponse>(&step.plugin, response)?
            .map(|pool| ipam("IpamDriver.ReleasePool", json!({ "PoolID": pool.pool_id }))),
        UndoCall::ReleaseAddress(pool) => {
            let response = saved_response::<AddressResponse>(&step.plugin, response)?;
            response.filter(|it| !it.address.is_empty()).map(|AddressResponse { address }| {
                let request = json!({ "PoolID": pool, "Address": address.split('/').next() });
                ipam("IpamDriver.ReleaseAddress", request)
            })
        }
    })
}

fn saved_response<T: serde::de::DeserializeOwned + Default>(
    plugin: &str,
    file: &Path,
) -> Result<Option<T>, Fault> {
    let problem = match read_outcome(file) {
        Ok(DetachedOutcome::Succeeded(response)) => return Ok(Some(response)),
        Ok(DetachedOutcome::Failed) => return Ok(None),
        Ok(DetachedOutcome::Pending) => {
            format!("plugin {plugin} has not responded to a request yet")
        }
        Err(error) => format!("cannot read {}: {error}", file.display()),
    };
    Err(Fault::new(ErrorCode::Internal, problem))
}

/// Reads all records. A damaged one is skipped, so that it affects only its own network.
pub(super) fn load(dir: &Path) -> io::Result<BTreeMap<String, ResourceRecord>> {
    let mut records = BTreeMap::new();
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(records),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let Some(key) = name.and_then(|name| name.strip_suffix(".json")) else { continue };
        match safefs::read_record(&path) {
            Ok(record) => records.extend(record.map(|record| (key.to_owned(), record))),
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "cannot read a plugin's record");
            }
        }
    }
    Ok(records)
}

mod id_text {
    use serde::{Deserialize, Deserializer, Serializer};
    use types::NetworkId;

    pub(super) fn serialize<S: Serializer>(id: &NetworkId, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(id)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<NetworkId, D::Error> {
        let text = String::deserialize(input)?;
        text.parse().map_err(|_| serde::de::Error::custom("not a network ID"))
    }
}

const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// How long a failed command waits for its steps to be undone.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(5);
