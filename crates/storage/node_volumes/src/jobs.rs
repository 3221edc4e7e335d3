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
use std::sync::{Arc, Mutex};

use interfaces::volumes::VolumeOrder;
use runtime::Volume;
use types::{Findings, JobOutcome, VolumeAction, VolumeJob, VolumePhase};

pub use self::repository::{list_backups, open_target};
use crate::duty::Duty;
use crate::slot::Slot;
use crate::{Node, blocking, lock};

struct Work {
    job: VolumeJob,
    /// Never empty. The first is the volume that the user named.
    members: Vec<Member>,
    scratch: Scratch,
}

/// One volume of a job.
struct Member {
    /// It stays current for as long as the volume's record has the job.
    duty: Duty,
    /// As it was when the job began.
    order: VolumeOrder,
    findings: Mutex<Findings>,
}

/// A directory that is removed when the job ends, however it ends.
struct Scratch(PathBuf);

/// A message or an error for each member.
type Results = Vec<io::Result<String>>;

/// Runs each job for this volume once.
pub(crate) async fn run(node: &Arc<Node>, slot: &Arc<Slot>) {
    // Renewed with each order, and with each change of the data.
    let mut reports = node.report.subscribe();
    while reports.changed().await.is_ok() {
        let Some((job, members)) = find_due(node, slot) else { continue };
        let name = format!("{}-job-{}", slot.id, job.number);
        let work = Arc::new(Work { job, members, scratch: Scratch(node.scratch_dir().join(name)) });
        let results = match work.perform().await {
            Ok(results) => results,
            Err(error) => work.each(|_| Err(io::Error::other(error.to_string()))),
        };
        // The volumes that it has made are listed before its end is.
        let _ = work
            .blocking(|work| {
                let _ = safefs::remove(&work.scratch.0);
                work.first().duty.node.publish_all()
            })
            .await;
        for (member, result) in work.members.iter().zip(results) {
            member.finish(&work.job, result);
        }
        node.publish();
    }
}

fn find_due(node: &Arc<Node>, slot: &Arc<Slot>) -> Option<(VolumeJob, Vec<Member>)> {
    let job = {
        let mut status = slot.status();
        let order = slot.orders.borrow();
        let job = order.as_ref().and_then(|order| order.volume.job.as_ref());
        // Managers that were restored give out numbers again.
        status.outcome.take_if(|done| job.is_none_or(|job| job.number != done.number));
        job.filter(|job| job.node == node.id && status.outcome.is_none())?.clone()
    };
    let slots: Vec<Arc<Slot>> = match job.group.first() {
        None => vec![Arc::clone(slot)],
        Some(first) if *first == slot.id => {
            let slots = lock(&node.slots);
            job.group.iter().map(|id| slots.get(id).cloned()).collect::<Option<_>>()?
        }
        Some(_) => return None,
    };
    let members = slots.into_iter().map(|slot| Member::ready(node, slot, &job));
    let members = members.collect::<Option<_>>()?;
    Some((job, members))
}

impl Member {
    /// `None` until the volume's order and data are as the job needs them.
    fn ready(node: &Arc<Node>, slot: Arc<Slot>, job: &VolumeJob) -> Option<Self> {
        let order = slot.orders.borrow().clone()?;
        let volume = &order.volume;
        let found = slot.status().found.clone();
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
                || volume.policy().backup.is_none());
        if !is_ready {
            return None;
        }
        let volume = Arc::new(volume.clone());
        let duty = Duty { node: Arc::clone(node), slot, volume, lasts: has_same_job };
        Some(Self { duty, order, findings: Mutex::default() })
    }

    fn name(&self) -> &str {
        &self.order.volume.name
    }

    fn report(&self, job: &VolumeJob, result: Result<String, String>, is_fetched: bool) {
        let findings = lock(&self.findings).clone();
        let outcome = JobOutcome { number: job.number, result, is_fetched, findings };
        self.duty.slot.status().outcome = Some(outcome);
    }

    fn finish(&self, job: &VolumeJob, result: io::Result<String>) {
        let volume = self.name();
        match &result {
            Ok(message) => tracing::info!(volume, "{message}"),
            Err(error) => tracing::warn!(volume, action = ?job.action, %error, "job failed"),
        }
        if result.is_ok() || self.duty.check().is_ok() {
            self.report(job, result.map_err(|error| error.to_string()), false);
        } else {
            self.duty.slot.status().outcome = None;
        }
    }
}

fn has_same_job(a: &types::Volume, b: &types::Volume) -> bool {
    let identity = |volume: &types::Volume| volume.job.as_ref().map(|job| (job.number, job.node));
    identity(a) == identity(b)
}

impl Work {
    async fn perform(self: &Arc<Self>) -> io::Result<Results> {
        let created = self.blocking(|work| work.scratch.create()).await;
        // The other jobs have to work on a full disk.
        if matches!(self.job.action, VolumeAction::Restore { .. } | VolumeAction::Verify) {
            created?;
        }
        match self.job.action.clone() {
            VolumeAction::Backup => self.back_up().await,
            VolumeAction::Prune => self.blocking(|work| Ok(work.each(Member::prune_again))).await,
            VolumeAction::Verify => self.verify().await,
            VolumeAction::Restore { at, name: None } => self.restore(at).await,
            VolumeAction::Restore { at, name: Some(name) } => {
                self.blocking(move |work| Ok(vec![work.restore_as(at, &name)])).await
            }
            VolumeAction::Use { .. } => self.blocking(Self::use_retained).await,
        }
    }

    fn first(&self) -> &Member {
        &self.members[0]
    }

    fn each(&self, result: impl FnMut(&Member) -> io::Result<String>) -> Results {
        self.members.iter().map(result).collect()
    }

    /// Fails once any member has lost the job.
    fn check(&self) -> io::Result<()> {
        self.members.iter().try_for_each(|member| member.duty.check())
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let work = Arc::clone(self);
        blocking(move || step(&work)).await
    }
}

impl Scratch {
    fn create(&self) -> io::Result<()> {
        use std::os::unix::fs::DirBuilderExt;
        safefs::remove(&self.0)?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)
    }
}

impl Drop for Scratch {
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

impl Duty {
    /// Returns the local volume. Fails if its data is mounted from elsewhere.
    pub(crate) fn own_folder(&self) -> io::Result<Option<Volume>> {
        match self.node.local(&self.slot.name)? {
            Some(local) if !local.options.is_empty() => {
                Err(io::Error::other(format!("volume {} is mounted from elsewhere", local.name)))
            }
            local => Ok(local),
        }
    }
}
