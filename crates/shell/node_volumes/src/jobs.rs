//! Jobs of a volume's home: backups, restores, and the use of kept data.
//!
//! Owns: their steps, and the words for their results. Does not know: when they are due.
//! Invariant: data is replaced only by a whole folder, once for a job, and the old one is kept.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use backup::{Bucket, BucketAccess, Repository, Snapshot, Target};
use base::Timestamp;
use ports::volumes::VolumeOrder;
use runtime::{Attach, ContainerRuntime, ExecConfig, StreamEvent, Volume, VolumeMark};
use types::volume_policy::{BACKUP, BACKUP_BEFORE, BACKUP_SECRET, BackupPolicy};
use types::{ErrorCode, Fault, JobOutcome, VolumeAction, VolumeJob, VolumePhase};

use crate::duty::Duty;
use crate::link::OnDuty;
use crate::slot::Slot;
use crate::{Node, blocking, lock};

/// The volume's backups, the oldest first.
pub async fn list_backups(order: &VolumeOrder) -> Result<Vec<Snapshot>, Fault> {
    let order = order.clone();
    let listed = blocking(move || match open(&order, Repository::open) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        opened => opened?.snapshots(&order.volume.name),
    });
    listed.await.map_err(|error| Fault::new(ErrorCode::FailedPrecondition, error.to_string()))
}

/// A folder, or `s3://BUCKET/PREFIX` with the content of its secret. Needs a tokio runtime.
pub fn open_target(target: &str, secret: Option<&str>) -> io::Result<Target> {
    let Some(place) = target.strip_prefix("s3://") else {
        return Ok(Target::Folder(target.into()));
    };
    let absent = || io::Error::other(format!("{BACKUP_SECRET}: there is no such secret"));
    let access = BucketAccess::parse(secret.ok_or_else(absent)?)?;
    let client = runtime::http_client(&access.endpoint).map_err(io::Error::other)?;
    Ok(Target::S3(Box::new(Bucket::new(place, access, client, tokio::runtime::Handle::current())?)))
}

fn policy(order: &VolumeOrder) -> io::Result<BackupPolicy> {
    let absent = || io::Error::other(format!("volume {} has no label {BACKUP}", order.volume.name));
    order.volume.policy().backup.ok_or_else(absent)
}

fn open(
    order: &VolumeOrder,
    how: fn(Target, &str) -> io::Result<Repository>,
) -> io::Result<Repository> {
    let target = policy(order)?.target;
    let keys = order.backup_keys.as_ref();
    let keys = keys.ok_or_else(|| io::Error::other("no manager has sent the password yet"))?;
    how(
        open_target(&target, keys.target_secret.as_ref().map(|secret| &*secret.0))?,
        &keys.password.0,
    )
}

/// Does each job of this node once.
pub(crate) async fn run(node: &Arc<Node>, slot: &Arc<Slot>) {
    // Renewed with each order, and with each change of the data.
    let mut reports = node.report.subscribe();
    while reports.changed().await.is_ok() {
        let Some((order, job)) = due(node, slot) else { continue };
        let duty = Duty {
            node: Arc::clone(node),
            slot: Arc::clone(slot),
            volume: Arc::new(order.volume.clone()),
            lasts: |a, b| (&a.job, a.generation) == (&b.job, b.generation),
        };
        let result = duty.do_job(order, job.clone()).await.map_err(|error| error.to_string());
        match &result {
            Ok(words) => tracing::info!(volume = slot.name, "{words}"),
            Err(error) => {
                tracing::warn!(volume = slot.name, action = ?job.action, error, "job failed")
            }
        }
        // The volumes that it has made are listed before its end is.
        let _ = duty.blocking(|duty| duty.node.publish_all()).await;
        if result.is_ok() || duty.check().is_ok() {
            slot.status().outcome = Some(JobOutcome { number: job.number, result });
        }
        node.publish();
    }
}

fn due(node: &Node, slot: &Slot) -> Option<(VolumeOrder, VolumeJob)> {
    let mut status = slot.status();
    let order = slot.orders.borrow();
    let order @ VolumeOrder { volume, .. } = order.as_ref()?;
    // Managers that were restored give out numbers again.
    status.outcome.take_if(|done| volume.job.as_ref().is_none_or(|job| job.number != done.number));
    let job = volume.job.as_ref().filter(|job| job.node == node.id && status.outcome.is_none())?;
    let found = status.found.as_ref()?;
    let is_due = found.generation == volume.generation
        && found.state.is_open()
        && (!job.action.replaces_data() || volume.phase == VolumePhase::Replacing)
        && (order.backup_keys.is_some()
            || matches!(job.action, VolumeAction::Use { .. })
            || policy(order).is_err());
    is_due.then(|| (order.clone(), job.clone()))
}

impl Duty {
    async fn do_job(&self, order: VolumeOrder, job: VolumeJob) -> io::Result<String> {
        if job.action == VolumeAction::Backup
            && let Some(command) = policy(&order)?.before
        {
            let ran = self.run_before(command).await;
            ran.map_err(|error| io::Error::other(format!("{BACKUP_BEFORE}: {error}")))?;
        }
        self.blocking(move |duty| {
            let mark = VolumeMark { job: Some(job.number), ..duty.own_mark() };
            let local = duty.node.local(&duty.slot.name)?;
            if job.action.replaces_data()
                && local.is_some_and(|one| one.mark.as_ref() == Some(&mark))
            {
                return Ok(format!("{} has its new data; the old is kept", duty.slot.name));
            }
            let scratch = duty.scratch("job")?;
            let done = match job.action {
                VolumeAction::Backup => duty.back_up(&order, &scratch),
                VolumeAction::Restore { at, name } => {
                    duty.restore(&order, at, name, &scratch, mark)
                }
                VolumeAction::Use { kept } => duty.use_kept(&kept, mark),
            };
            let _ = safefs::remove(&scratch);
            done
        })
        .await
    }

    async fn run_before(&self, command: String) -> io::Result<()> {
        let runtime = &self.node.runtime;
        let task = runtime.task_with_volume(&self.slot.name);
        let task = task.ok_or_else(|| io::Error::other("no task runs with the volume"))?;
        let args = vec!["/bin/sh".into(), "-c".into(), command];
        let exec = runtime.create_exec(&task, ExecConfig { args, ..ExecConfig::default() });
        let streams = Attach { stderr: true, lossless: true, ..Attach::default() };
        let started = runtime.start_exec(&exec.map_err(io::Error::other)?, Some(streams)).await;
        let (mut reader, mut writer) =
            started.map_err(io::Error::other)?.ok_or(io::ErrorKind::BrokenPipe)?;
        let mut said = Vec::new();
        let read = async {
            loop {
                match reader.next().await? {
                    StreamEvent::Output { bytes, .. } => said.extend_from_slice(&bytes),
                    StreamEvent::Missed(_) => {}
                    StreamEvent::Ended(code) => return Some(code),
                }
                said.drain(..said.len().saturating_sub(SAID_BYTES_MAX));
            }
        };
        let words = match self.during(tokio::time::timeout(BEFORE_LIMIT, read)).await {
            Ok(Ok(Some(0))) => return Ok(()),
            Ok(Ok(Some(code))) => {
                format!("exit code {code}: {}", String::from_utf8_lossy(&said).trim())
            }
            Ok(Err(_)) => "it has not ended within an hour".into(),
            _ => "it was broken off".into(),
        };
        let _ = writer.hang_up().await;
        Err(io::Error::other(words))
    }

    fn back_up(&self, order: &VolumeOrder, scratch: &Path) -> io::Result<String> {
        let (runtime, name, policy) = (&self.node.runtime, &self.slot.name, policy(order)?);
        let folder = runtime.volume_path(name);
        if self.own_folder()?.is_none() {
            return Err(io::Error::other(format!("no task has made volume {name} yet")));
        }
        if Path::new(&policy.target).starts_with(runtime.volumes_dir().join(name)) {
            return Err(io::Error::other(format!("{BACKUP}: name a folder outside the volume")));
        }
        let repository = open(order, Repository::open_or_create)?;
        let mut writers = runtime.volume_writers(name);
        writers.check_shims()?;
        let made = repository.save(name, &folder, scratch, &mut OnDuty(self, &mut writers))?;
        drop(writers);
        let old = repository.expired(name, policy.keep, &made);
        let forgotten = old.and_then(|old| repository.forget(&old, &|| self.check()));
        let rest = forgotten.err().map(|error| format!("; old backups are not pruned: {error}"));
        Ok(format!("backup {made} is in {}{}", policy.target, rest.unwrap_or_default()))
    }

    fn restore(
        &self,
        order: &VolumeOrder,
        at: Option<Timestamp>,
        other: Option<String>,
        scratch: &Path,
        mark: VolumeMark,
    ) -> io::Result<String> {
        let (runtime, name) = (&self.node.runtime, &self.slot.name);
        match &other {
            Some(other) if self.node.local(other)?.is_some() => {
                return Err(io::Error::other(format!(
                    "--as: volume {other} exists: name a new one"
                )));
            }
            Some(_) => {}
            None => runtime.check_volume_of_tasks(name)?,
        }
        let repository = open(order, Repository::open)?;
        let all = repository.snapshots(name)?;
        let found = all.iter().rfind(|one| at.is_none_or(|at| one.time_ms <= at.0));
        let found = found.ok_or_else(|| match all.first() {
            Some(first) => io::Error::other(format!("--at: the oldest backup is {first}")),
            None => io::Error::other(format!("{name} has no backup")),
        })?;
        repository
            .restore(found, &scratch.join(ContainerRuntime::VOLUME_CONTENT), &|| self.check())?;
        let Some(other) = other else {
            return self.replace(scratch, &format!("backup {found}"), mark);
        };
        runtime.add_volume(scratch, new_volume(&other))?;
        Ok(format!("{other} has the data of backup {found}"))
    }

    fn use_kept(&self, kept: &str, mark: VolumeMark) -> io::Result<String> {
        if self.node.local(kept)?.is_none_or(|one| one.kept.is_none() || !one.options.is_empty()) {
            return Err(io::Error::other(format!("{kept} is no kept data on this node")));
        }
        self.node.runtime.check_volume_idle(kept)?;
        self.replace(&self.node.runtime.volumes_dir().join(kept), kept, mark)
    }

    fn replace(&self, staged: &Path, source: &str, mark: VolumeMark) -> io::Result<String> {
        let (_folder, name) = (lock(&self.slot.folder), &self.slot.name);
        self.check()?;
        let mut volume = self.own_folder()?.unwrap_or_else(|| new_volume(name));
        volume.mark = Some(mark);
        let reason = format!("was replaced by {source}");
        let kept = self.node.runtime.replace_volume(staged, volume, &reason)?;
        let rest = kept.map(|kept| format!("; the data before is kept as {kept}"));
        Ok(format!("{name} has the data of {source}{}", rest.unwrap_or_default()))
    }

    /// Refuses a volume whose data lies elsewhere.
    pub(crate) fn own_folder(&self) -> io::Result<Option<Volume>> {
        match self.node.local(&self.slot.name)? {
            Some(local) if !local.options.is_empty() => {
                Err(io::Error::other(format!("volume {} is mounted from elsewhere", local.name)))
            }
            local => Ok(local),
        }
    }
}

fn new_volume(name: &str) -> Volume {
    let mut volume = Volume::default();
    (volume.name, volume.created_at_ms) =
        (name.to_owned(), ports::Clock::now(&clock::SystemClock).0);
    volume
}

const BEFORE_LIMIT: Duration = Duration::from_secs(3_600);

/// Of the end of a command's errors; they go into the volume's record.
const SAID_BYTES_MAX: usize = 300;
