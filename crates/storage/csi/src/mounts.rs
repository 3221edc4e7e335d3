//! Mounts cluster volumes for this node's tasks, and reports its drivers and mounts.
//!
//! Each volume has its own worker, so a driver that hangs on one volume delays no other. A volume
//! is mounted when a task asks for it, and unmounted when the leader no longer wants it here and no
//! container is using it.

mod bind;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use interfaces::csi::csi_mount::{CsiMountPhase, CsiMountRecord};
use interfaces::csi::{CsiMount, CsiMounter};
use parking_lot::Mutex;
use plugin_client::PluginRegistry;
use supervision::{Backoff, Restarts};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use types::csi::{CsiMountReport, CsiMountState, CsiOrder, CsiOrders, CsiReport};
use types::{Fault, PluginKind, TaskId, VolumeId, is_same_plugin};

use self::worker::Worker;

pub struct CsiMountOptions {
    /// Holds a record and a mount point for each mounted volume.
    pub dir: PathBuf,
    pub boot_id: String,
    pub registry: PluginRegistry,
    /// Says whether the container with this ID is running.
    pub is_running: Box<dyn Fn(&str) -> bool + Send + Sync>,
}

/// The cluster volumes of one node. Clones share the same state.
#[derive(Clone)]
pub struct CsiMounts(Arc<Shared>);

struct Shared {
    options: CsiMountOptions,
    /// `None` until a manager has sent them. Workers also watch this for new requests.
    orders: watch::Sender<Option<Arc<CsiOrders>>>,
    /// There is at most one for each waiting task.
    requests: Mutex<Vec<Request>>,
    report: watch::Sender<CsiReport>,
}

/// A task that is waiting for a volume.
struct Request {
    volume: VolumeId,
    claim: (TaskId, u32),
    is_writer: bool,
    reply: oneshot::Sender<Result<CsiMount, Fault>>,
}

impl CsiMounts {
    /// Reads the mounts of an earlier daemon, so that the node's first report includes them.
    #[must_use]
    pub fn open(options: CsiMountOptions) -> Self {
        let shared = Shared {
            options,
            orders: watch::Sender::default(),
            requests: Mutex::default(),
            report: watch::Sender::default(),
        };

        let entries = std::fs::read_dir(&shared.options.dir).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        for volume in names.filter_map(|name| name.strip_suffix(".json")?.parse().ok()) {
            let record = shared.read_record(volume).ok().flatten();
            // A reboot leaves the mount point behind, which a container must not get instead.
            if record.as_ref().is_some_and(|record| record.boot != shared.options.boot_id) {
                let _ = bind::unbind(&shared.options.dir.join(format!("{volume}")));
            }

            let serial = record.map_or(0, |record| record.serial);
            let report =
                CsiMountReport { volume, serial, state: CsiMountState::Mounted, error: None };
            shared.set_report(volume, Some(report));
        }
        Self(Arc::new(shared))
    }

    #[must_use]
    pub fn reports(&self) -> watch::Receiver<CsiReport> {
        self.0.report.subscribe()
    }

    pub fn set_orders(&self, orders: Option<CsiOrders>) {
        if let Some(CsiOrders { restore, .. }) = orders {
            self.0
                .report
                .send_if_modified(|it| std::mem::replace(&mut it.restore, restore) != restore);
        }
        self.0.orders.send_replace(orders.map(Arc::new));
    }

    /// Returns the name of a volume that the plugin has mounted on this node. One that is stuck in
    /// a call doesn't count, because restarting the plugin may be the only repair.
    #[must_use]
    pub fn mounted_by(&self, plugin: &str) -> Option<String> {
        let mounts = self.0.report.borrow().mounts.clone();
        let mut records = mounts.iter().filter_map(|it| self.0.read_record(it.volume).ok()?);
        records
            .find(|it| it.phase == CsiMountPhase::Mounted && is_same_plugin(&it.driver, plugin))
            .map(|record| record.name)
    }

    /// Runs a worker for each volume that has an order or a mount, until it is dropped.
    pub fn run_workers(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut orders = self.0.orders.subscribe();
            let mut workers = JoinSet::new();
            let mut running = BTreeSet::new();
            loop {
                let current = orders.borrow_and_update().clone();
                let mut volumes: Vec<VolumeId> =
                    self.0.report.borrow().mounts.iter().map(|it| it.volume).collect();
                volumes.extend(current.iter().flat_map(|it| &it.volumes).map(|it| it.volume));

                for volume in volumes.into_iter().filter(|volume| running.insert(*volume)) {
                    let shared = Arc::clone(&self.0);
                    let work = move || Worker::new(Arc::clone(&shared), volume).run();
                    workers.spawn(Restarts::new("csi-mount", volume).run(work));
                }

                tokio::select! {
                    biased;
                    Some(Ok(volume)) = workers.join_next() => {
                        running.remove(&volume);
                    }
                    _ = orders.changed() => {}
                }
            }
        })
    }

    /// Keeps the drivers in the report up to date, until it is dropped.
    pub fn watch_drivers(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let registry = &self.0.options.registry;
            let mut changes = registry.subscribe();
            let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
            let mut known = BTreeMap::new();
            loop {
                let mut plugins = registry.available();
                plugins.retain(|plugin| plugin.kind == PluginKind::CsiNode);
                known.retain(|name, _| plugins.iter().any(|plugin| plugin.name == *name));

                let asked = plugins.iter().map(|it| crate::node::driver_info(registry, &it.name));
                let mut is_complete = true;
                for (plugin, result) in plugins.iter().zip(join_all(asked).await) {
                    match result {
                        Ok(info) => _ = known.insert(plugin.name.clone(), info),
                        Err(error) => {
                            tracing::warn!(plugin = plugin.name, %error, "NodeGetInfo failed");
                            is_complete = false;
                        }
                    }
                }
                let drivers: Vec<_> = known.values().cloned().collect();
                self.0.report.send_if_modified(|it| {
                    std::mem::replace(&mut it.drivers, drivers) != it.drivers
                });

                if is_complete {
                    backoff.reset();
                    let _ = changes.changed().await;
                } else {
                    let _ = timeout(backoff.next_delay(), changes.changed()).await;
                }
            }
        })
    }
}

impl CsiMounter for CsiMounts {
    fn mount(
        &self,
        task: TaskId,
        index: u32,
        is_writer: bool,
    ) -> BoxFuture<'_, Result<CsiMount, Fault>> {
        Box::pin(async move {
            let claim = (task, index);
            let mut orders = self.0.orders.subscribe();
            loop {
                let current = orders.borrow_and_update().clone();
                let mut all = current.iter().flat_map(|orders| &orders.volumes);
                let Some(volume) = all.find(|it| allows(it, claim)).map(|it| it.volume) else {
                    let _ = orders.changed().await;
                    continue;
                };

                let (reply, response) = oneshot::channel();
                {
                    let mut requests = self.0.requests.lock();
                    requests.retain(|request| !request.reply.is_closed());
                    requests.push(Request { volume, claim, is_writer, reply });
                }
                self.0.orders.send_modify(|_| {});

                // The worker drops the request if the order has changed meanwhile.
                if let Ok(result) = response.await {
                    return result;
                }
            }
        })
    }
}

impl Shared {
    fn record_path(&self, volume: VolumeId) -> PathBuf {
        self.options.dir.join(format!("{volume}.json"))
    }

    fn read_record(&self, volume: VolumeId) -> std::io::Result<Option<CsiMountRecord>> {
        safefs::read_record(&self.record_path(volume))
    }

    fn set_report(&self, volume: VolumeId, mount: Option<CsiMountReport>) {
        self.report.send_if_modified(|report| {
            let is_new = report.mount(volume) != mount.as_ref();
            if is_new {
                report.mounts.retain(|other| other.volume != volume);
                report.mounts.extend(mount);
            }
            is_new
        });
    }
}

fn allows(order: &CsiOrder, claim: (TaskId, u32)) -> bool {
    order.is_wanted && order.claims.contains(&claim)
}

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
