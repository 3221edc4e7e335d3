//! Runs the jobs that the managers give this node: backups, restores, verifications, prunes, and
//! the use of retained volumes.
//!
//! A job may cover all volumes of a task. The loop of its first volume runs it, and reports an
//! outcome for each of them.

mod back_up;
mod commands;
mod replace;
mod repository;
mod restore;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use interfaces::volumes::VolumeOrder;
use parking_lot::Mutex;
use runtime::Volume;
use types::{JobFindings, JobOutcome, VolumeAction, VolumeJob, VolumePhase};

pub use self::repository::{earlier_targets, list_backups, open_target};
use crate::shared_state::SharedVolume;
use crate::worker::VolumeWorker;
use crate::{VolumeHost, blocking};

struct RunningJob {
    job: VolumeJob,
    /// Never empty. The first is the volume that the user named.
    members: Vec<JobMember>,
    scratch: ScratchDir,
}

/// One volume of a job.
struct JobMember {
    /// It stays current for as long as the volume's record has the job.
    worker: VolumeWorker,
    /// As it was when the job began.
    order: VolumeOrder,
    findings: Mutex<JobFindings>,
}

/// A directory that is removed when the job ends, however it ends.
struct ScratchDir(PathBuf);

/// A message or an error for each member.
type JobResults = Vec<io::Result<String>>;

/// Runs each job for this volume once.
pub(crate) async fn run(node: &Arc<VolumeHost>, slot: &Arc<SharedVolume>) {
    // The report is updated with each order and each change to the data.
    let mut reports = node.report.subscribe();
    while reports.changed().await.is_ok() {
        let Some((job, members)) = find_due(node, slot) else { continue };
        let name = format!("{}-job-{}", slot.id, job.number);
        let running = Arc::new(RunningJob {
            job,
            members,
            scratch: ScratchDir(node.scratch_dir().join(name)),
        });
        let results = match running.perform().await {
            Ok(results) => results,
            Err(error) => running.each(|_| Err(io::Error::other(error.to_string()))),
        };
        // Report the volumes that the job has created before reporting its outcome.
        let _ = running
            .blocking(|running| {
                let _ = safefs::remove(&running.scratch.0);
                running.first().worker.host.publish_all()
            })
            .await;
        for (member, result) in running.members.iter().zip(results) {
            member.finish(&running.job, result);
        }
        node.publish();
    }
}

fn find_due(
    node: &Arc<VolumeHost>,
    slot: &Arc<SharedVolume>,
) -> Option<(VolumeJob, Vec<JobMember>)> {
    let job = {
        let mut status = slot.status();
        let order = slot.orders.borrow();
        let job = order.as_ref().and_then(|order| order.volume.job.as_ref());
        // Managers that were restored from a backup reuse job numbers.
        status.outcome.take_if(|done| job.is_none_or(|job| job.number != done.number));
        job.filter(|job| job.node == node.id && status.outcome.is_none())?.clone()
    };
    let slots: Vec<Arc<SharedVolume>> = match job.group.first() {
        None => vec![Arc::clone(slot)],
        Some(first) if *first == slot.id => {
            let slots = node.volumes.lock();
            job.group.iter().map(|id| slots.get(id).cloned()).collect::<Option<_>>()?
        }
        Some(_) => return None,
    };
    let members = slots.into_iter().map(|slot| JobMember::ready(node, slot, &job));
    let members = members.collect::<Option<_>>()?;
    Some((job, members))
}

impl JobMember {
    /// `None` until the volume's order and data are as the job needs them.
    fn ready(node: &Arc<VolumeHost>, shared: Arc<SharedVolume>, job: &VolumeJob) -> Option<Self> {
        let order = shared.orders.borrow().clone()?;
        let volume = &order.volume;
        let found = shared.status().data.clone();
        let needs_data = job.group.is_empty()
            || matches!(job.action, VolumeAction::Backup | VolumeAction::Use { .. });
        let has_data = found
            .as_ref()
            .is_some_and(|found| found.generation == volume.generation && found.state.is_open());
        let is_ready = volume.job.as_ref().is_some_and(|own| own.number == job.number)
            && found.is_none_or(|found| found.generation <= volume.generation)
            && (has_data || !needs_data)
            && (!job.action.replaces_data()
                || job.fetches_first()
                || volume.phase == VolumePhase::Replacing)
            && (order.backup_keys.is_some()
                || matches!(job.action, VolumeAction::Use { .. })
                || volume.policy().backup.is_none())
            // A replacement that has begun is finished even if the source has been removed since.
            && (job.source.is_none()
                || order.source.is_some()
                || volume.phase == VolumePhase::Replacing);
        if !is_ready {
            return None;
        }
        let volume = Arc::new(volume.clone());
        let worker =
            VolumeWorker { host: Arc::clone(node), shared, volume, is_same_work: has_same_job };
        Some(Self { worker, order, findings: Mutex::default() })
    }

    fn name(&self) -> &str {
        &self.order.volume.name
    }

    fn report(&self, job: &VolumeJob, result: Result<String, String>, is_fetched: bool) {
        let findings = self.findings.lock().clone();
        let outcome = JobOutcome { number: job.number, result, is_fetched, findings };
        self.worker.shared.status().outcome = Some(outcome);
    }

    fn finish(&self, job: &VolumeJob, result: io::Result<String>) {
        let volume = self.name();
        match &result {
            Ok(message) => tracing::info!(volume, "{message}"),
            Err(error) => tracing::warn!(volume, action = ?job.action, %error, "volume job failed"),
        }
        if result.is_ok() || self.worker.check_current().is_ok() {
            self.report(job, result.map_err(|error| error.to_string()), false);
        } else {
            self.worker.shared.status().outcome = None;
        }
    }
}

fn has_same_job(a: &types::Volume, b: &types::Volume) -> bool {
    let identity = |volume: &types::Volume| volume.job.as_ref().map(|job| (job.number, job.node));
    identity(a) == identity(b)
}

impl RunningJob {
    async fn perform(self: &Arc<Self>) -> io::Result<JobResults> {
        let created = self.blocking(|running| running.scratch.create()).await;
        // The other jobs have to work on a full disk.
        if matches!(self.job.action, VolumeAction::Restore { .. } | VolumeAction::Verify) {
            created?;
        }
        match self.job.action.clone() {
            VolumeAction::Backup => self.back_up().await,
            VolumeAction::Prune => {
                self.blocking(|running| Ok(running.each(JobMember::prune_again))).await
            }
            VolumeAction::Verify => self.verify().await,
            VolumeAction::Restore { at, name: None } => self.restore(at).await,
            VolumeAction::Restore { at, name: Some(name) } => {
                self.blocking(move |running| Ok(vec![running.restore_as(at, &name)])).await
            }
            VolumeAction::Use { .. } => self.blocking(Self::use_retained).await,
        }
    }

    fn first(&self) -> &JobMember {
        &self.members[0]
    }

    fn each(&self, result: impl FnMut(&JobMember) -> io::Result<String>) -> JobResults {
        self.members.iter().map(result).collect()
    }

    /// Fails once any member has lost the job.
    fn check_current(&self) -> io::Result<()> {
        self.members.iter().try_for_each(|member| member.worker.check_current())
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let running = Arc::clone(self);
        blocking(move || step(&running)).await
    }
}

impl ScratchDir {
    fn create(&self) -> io::Result<()> {
        safefs::remove(&self.0)?;
        safefs::create_private_dir(&self.0)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // It is left only if the job's future was dropped. The next daemon removes it otherwise.
        if let Ok(handle) = tokio::runtime::Handle::try_current()
            && self.0.exists()
        {
            let path = std::mem::take(&mut self.0);
            handle.spawn_blocking(move || safefs::remove(&path));
        }
    }
}

impl VolumeWorker {
    /// Returns the local volume. Fails if its data is mounted from elsewhere.
    pub(crate) fn own_directory(&self) -> io::Result<Option<Volume>> {
        match self.host.local_volume(&self.shared.name)? {
            Some(local) if !local.options.is_empty() => {
                Err(io::Error::other(format!("volume {} mounts a share or a device", local.name)))
            }
            local => Ok(local),
        }
    }
}
