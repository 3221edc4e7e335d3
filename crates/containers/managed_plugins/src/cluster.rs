//! Installs, upgrades and removes the plugins that the cluster wants on this node.
//!
//! A plugin is never stopped under a running container, and never removed while a volume or a
//! network still depends on it. Each plugin has its own task, so a slow one delays no other.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use docker_api::object::plugin::{ClusterPluginState as State, ClusterPluginStatus};
use futures::future::BoxFuture;
use interfaces::runtime::RegistryAuth;
use supervision::{Backoff, Restarts};
use tokio::task::JoinSet;
use tokio::time::sleep;
use types::{ClusterPlugin, ErrorCode, Fault, ImageName, is_same_plugin};

use crate::errors::conflict;
use crate::install::{PullRequest, Unpacked};
use crate::store::PluginRecord;
use crate::supervise::{PluginProblem, START_TIMEOUT};
use crate::{ManagedPlugins, Progress, parse_name, settings};

/// The result of one attempt to bring a plugin in line with the cluster.
enum Outcome {
    Done,
    /// Says what still uses the plugin.
    InUse(String),
}

impl ManagedPlugins {
    /// Starts working towards the cluster's list, or stops doing so if there is none. Dropping the
    /// result stops the work after the current step.
    #[must_use]
    pub fn follow_cluster(&self, wanted: Option<Vec<ClusterPlugin>>) -> JoinSet<()> {
        self.0.wanted.lock().clone_from(&wanted);
        self.0.progress.lock().clear();
        let mut tasks = JoinSet::new();
        let Some(wanted) = wanted else { return tasks };
        let installed = self.records().into_iter().filter(|it| it.cluster_revision.is_some());
        let names =
            installed.map(|record| record.plugin.name).chain(wanted.into_iter().map(|it| it.name));
        for name in names.collect::<BTreeSet<String>>() {
            let this = self.clone();
            let restarts = Restarts::new("cluster-plugin", &name);
            tasks.spawn(restarts.run(move || this.clone().converge(name.clone())));
        }
        tasks
    }

    /// Returns the state of each plugin that the cluster wants here, or has put here.
    #[must_use]
    pub fn cluster_status(&self) -> Vec<ClusterPluginStatus> {
        let mut all = self.0.progress.lock().clone();
        for installed in self.0.plugins.lock().values() {
            let PluginRecord { plugin, cluster_revision: Some(revision), .. } = &installed.record
            else {
                continue;
            };
            let state = match &installed.problem {
                None if plugin.enabled => State::Ready,
                Some(PluginProblem::Stopped | PluginProblem::Failed(_)) if plugin.enabled => {
                    State::Failed
                }
                _ => State::Pending,
            };
            all.entry(plugin.name.clone()).or_insert_with(|| ClusterPluginStatus {
                name: plugin.name.clone(),
                reference: plugin.plugin_reference.clone(),
                revision: revision.clone(),
                state,
                message: installed
                    .problem
                    .as_ref()
                    .map(ToString::to_string)
                    .filter(|_| state == State::Failed)
                    .unwrap_or_default(),
                ..ClusterPluginStatus::default()
            });
        }
        all.into_values().collect()
    }

    fn wanted(&self, name: &str) -> Option<ClusterPlugin> {
        self.0.wanted.lock().iter().flatten().find(|it| is_same_plugin(&it.name, name)).cloned()
    }

    /// Keeps trying until the plugin is as the cluster wants it.
    fn converge(self, name: String) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let wanted = self.wanted(&name);
            let mut status =
                ClusterPluginStatus { name: name.clone(), ..ClusterPluginStatus::default() };
            status.revision.extend(wanted.map(|plugin| plugin.revision));
            let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
            let mut unpacked = None;
            loop {
                // Its own task finishes the step even if the cluster's list changes meanwhile.
                let step =
                    supervision::catch_future(self.clone().step(name.clone(), unpacked.take()));
                let Ok(ended) = tokio::spawn(step).await else { return };
                let (result, kept) = ended.unwrap_or_else(|panic| {
                    (Err(Fault::new(ErrorCode::Internal, panic.summary())), None)
                });
                unpacked = kept;
                let pause;
                (status.state, status.message, pause) = match result {
                    Ok(Outcome::Done) => return drop(self.0.progress.lock().remove(&name)),
                    Ok(Outcome::InUse(message)) => (State::Waiting, message, IN_USE_POLL_PERIOD),
                    Err(fault) => {
                        tracing::warn!(plugin = name, error = %fault, "cannot set up a plugin");
                        backoff.grow();
                        (State::Failed, fault.to_string(), backoff.delay())
                    }
                };
                self.0.progress.lock().insert(name.clone(), status.clone());
                sleep(pause).await;
            }
        })
    }

    /// Makes one attempt. Files that were downloaded but not installed are handed back.
    fn step(
        self,
        name: String,
        mut unpacked: Option<Unpacked>,
    ) -> BoxFuture<'static, (Result<Outcome, Fault>, Option<Unpacked>)> {
        Box::pin(async move {
            let _turn = self.lock_name(&name).await;
            let is_active =
                self.0.wanted.lock().is_some() && !self.0.is_halted.load(Ordering::Relaxed);
            let result = match (self.wanted(&name), self.named(&name)) {
                (Some(wanted), known) if is_active => {
                    self.install_wanted(&wanted, known, &mut unpacked).await
                }
                (None, Some(known)) if is_active && known.cluster_revision.is_some() => {
                    match self.check_unused(&name) {
                        Ok(()) => self.remove_locked(known).await.map(|_| Outcome::Done),
                        Err(fault) => {
                            let hint =
                                "to keep the volumes' data, run `plugin rm --force` on the node";
                            Ok(Outcome::InUse(format!(
                                "cannot remove it yet: {}; {hint}",
                                fault.message
                            )))
                        }
                    }
                }
                _ => Ok(Outcome::Done),
            };
            (result, unpacked)
        })
    }

    async fn install_wanted(
        &self,
        wanted: &ClusterPlugin,
        known: Option<PluginRecord>,
        unpacked: &mut Option<Unpacked>,
    ) -> Result<Outcome, Fault> {
        let digest = ImageName::parse(&wanted.reference)?.digest.unwrap_or_default();
        let is_current = known.as_ref().is_some_and(|known| known.digest == digest);
        if let Some(own) = known.as_ref().filter(|known| known.cluster_revision.is_none())
            && (!is_current || configured(own, wanted).plugin != own.plugin)
        {
            // Its settings and files may be the only copy.
            return Err(conflict(format!(
                "this node has its own plugin {}, with another version or other settings: \
                 remove it there",
                wanted.name
            )));
        }
        unpacked.take_if(|files| is_current || files.digest != digest);
        if !is_current && unpacked.is_none() {
            let request = PullRequest {
                reference: wanted.reference.clone(),
                privileges: wanted.privileges.clone(),
                login: RegistryAuth::from_header(wanted.login.0.as_bytes()),
            };
            *unpacked = Some(self.download(request, &Progress::default()).await?);
        }
        let mut record = match known {
            Some(known)
                if known.plugin.enabled
                    && (!is_current || configured(&known, wanted).plugin != known.plugin) =>
            {
                if let Some(user) = self.running_user(&wanted.name) {
                    return Ok(Outcome::InUse(format!(
                        "cannot restart it yet: it is in use by {user}"
                    )));
                }
                self.disable_locked(known).await?
            }
            Some(known) => known,
            None => {
                self.check_room_for(&wanted.name)?;
                let files =
                    unpacked.take().expect("a plugin that is not installed has been downloaded");
                // Marked at once, so that it is removed again if the cluster no longer wants it.
                let mark =
                    |record: &mut PluginRecord| record.cluster_revision = Some(String::new());
                let record = self.add(parse_name(&wanted.name)?, files, mark).await?;
                self.emit("pull", &record.plugin);
                record
            }
        };
        if let Some(files) = unpacked.take() {
            record = self.replace(record, files).await?;
        }
        let configured = configured(&record, wanted);
        if configured != record {
            self.save(&configured).await?;
        }
        if !configured.plugin.enabled {
            self.enable_locked(configured, START_TIMEOUT).await?;
        }
        Ok(Outcome::Done)
    }
}

/// Returns the record with the cluster's settings, skipping those that this version doesn't have.
fn configured(record: &PluginRecord, wanted: &ClusterPlugin) -> PluginRecord {
    let mut record =
        PluginRecord { cluster_revision: Some(wanted.revision.clone()), ..record.clone() };
    let plugin = &mut record.plugin;
    plugin.settings = settings::defaults(&plugin.config);
    for text in &wanted.settings {
        let _ = settings::apply(&plugin.config, &mut plugin.settings, &text.0);
    }
    record
}

const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// Short enough to catch the gap that draining a node leaves between two users.
const IN_USE_POLL_PERIOD: Duration = Duration::from_secs(1);
