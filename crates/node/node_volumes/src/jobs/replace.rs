//! Puts fetched backups or a retained volume in the place of a volume's data, which is retained.
//!
//! All volumes of a job are replaced, or none. Before the first rename the fetched data moves to a
//! directory that outlives the daemon, so that the next daemon can finish the job after a crash
//! without reaching the repository.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use base::Timestamp;
use runtime::{Volume, VolumeMark};
use types::{VolumeAction, VolumePhase};

use super::restore::FetchedBackup;
use super::{JobMember, JobResults, RunningJob};

/// A member that has its new data, and the name under which the old data is retained.
type Replaced<'a> = (&'a JobMember, Option<String>);

impl RunningJob {
    /// Finishes a replacement that an earlier daemon has begun; `None` if there was none.
    pub(super) fn resume_replacing(&self) -> io::Result<Option<JobResults>> {
        let is_stopped = self.members.iter().all(|member| member.present_mark().is_some());
        if !is_stopped || !self.pending_dir().exists() && !self.is_replaced(self.first()) {
            return Ok(None);
        }
        let fetched = |member: &JobMember| {
            let is_pending = self.pending_dir().join(member.order.volume.id.to_string()).exists();
            let source = "its backup".to_owned();
            (is_pending || self.is_replaced(member))
                .then(|| FetchedBackup { source, notes: String::new() })
        };
        self.swap_all(&self.members.iter().map(fetched).collect::<Vec<_>>()).map(Some)
    }

    pub(super) fn replace_all(&self, fetched: &[Option<FetchedBackup>]) -> io::Result<JobResults> {
        let commit = || {
            let pending = self.pending_dir();
            let parent = self.pending_root();
            safefs::remove(&parent)?;
            fs::create_dir_all(&parent)?;
            fs::rename(&self.scratch.0, &pending)?;
            pending.ancestors().take(4).try_for_each(|dir| File::open(dir)?.sync_all())
        };
        commit().inspect_err(|_| self.undo(&[]))?;
        self.swap_all(fetched)
    }

    fn swap_all(&self, fetched: &[Option<FetchedBackup>]) -> io::Result<JobResults> {
        let mut replaced = Vec::new();
        let mut swap = |member, fetched: &Option<FetchedBackup>| -> io::Result<String> {
            let name = JobMember::name(member);
            let Some(FetchedBackup { source, notes }) = fetched else {
                let first = self.first().name();
                member.note_created()?;
                return Ok(format!(
                    "{name} keeps its data: it was not part of that backup of {first}"
                ));
            };
            let staged = self.pending_dir().join(member.order.volume.id.to_string());
            let had_disk = member.worker.host.runtime.volumes().has_own_disk(name);
            let kept = self.swap(member, &staged, source)?;
            let mut message = describe(name, source, kept.as_deref()) + notes;
            if had_disk {
                message += "; its dedicated disk stayed with the previous data, so the restored \
                            data is on the same disk as the node's data directory";
            }
            replaced.push((member, kept));
            Ok(message)
        };
        let messages = self.members.iter().zip(fetched).map(|(member, item)| swap(member, item));
        let messages: io::Result<Vec<String>> = messages.collect();
        // A stopping daemon leaves the rest to the next one.
        if messages.is_err() && self.first().worker.shared.orders.has_changed().is_err() {
            return messages.map(|_| Vec::new());
        }
        if messages.is_err() {
            self.undo(&replaced);
        }
        let _ = safefs::remove(&self.pending_root());
        Ok(messages?.into_iter().map(Ok).collect())
    }

    pub(super) fn use_retained(&self) -> io::Result<JobResults> {
        let node = &self.first().worker.host;
        let mut sources = Vec::new();
        for member in &self.members {
            let action = member.order.volume.job.as_ref().map(|job| &job.action);
            let Some(VolumeAction::Use { kept }) = action else {
                return Err(io::ErrorKind::InvalidInput.into());
            };
            if !self.is_replaced(member) {
                if node
                    .local_volume(kept)?
                    .is_none_or(|item| item.kept.is_none() || !item.options.is_empty())
                {
                    return Err(io::Error::other(format!(
                        "{kept} is not a retained volume on this node"
                    )));
                }
                node.runtime.check_volume_idle(kept)?;
            }
            sources.push((member, kept));
        }
        let mut replaced = Vec::new();
        let mut results = JobResults::new();
        for (member, kept) in sources {
            let swapped = self.swap(member, &node.runtime.volumes().dir().join(kept), kept);
            let before = swapped.inspect_err(|_| self.undo(&replaced))?;
            results.push(Ok(describe(member.name(), kept, before.as_deref())));
            replaced.push((member, before));
        }
        Ok(results)
    }

    /// Replaces the member's data unless this job has done so already.
    fn swap(&self, member: &JobMember, staged: &Path, source: &str) -> io::Result<Option<String>> {
        let worker = &member.worker;
        let _dir = worker.shared.directory_lock.lock();
        let mut kept = None;
        if !self.is_replaced(member) {
            worker.check_current()?;
            let mark = member.present_mark().ok_or(io::ErrorKind::Interrupted)?;
            // The record of a lost volume may be damaged too.
            let present = worker
                .own_directory()
                .or_else(|error| member.is_rescued().then_some(None).ok_or(error))?;
            let mut volume = present.unwrap_or_else(|| {
                let mut volume = new_volume(member.name());
                volume.labels.clone_from(&member.order.volume.labels);
                volume
            });
            if member.is_rescued() {
                // A standby that is down now may have the last copy of the lost data. A new
                // creation time makes it retain that copy instead of syncing the backup over it.
                let now = interfaces::Clock::now(&clock::SystemClock);
                volume.created_at_ms = now.0.max(volume.created_at_ms + 1);
            }
            volume.mark = Some(VolumeMark { job: Some(self.job.number), ..mark });

            // The present directory is retained, so the standby may drop what that includes, and
            // nothing else.
            let path = worker.host.runtime.volumes().path(member.name());
            let lineage = replication::read_lineage(&path);
            if lineage != types::lineage::Lineage::default() {
                replication::write_lineage(&staged.join(local_volumes::CONTENT_DIR), &lineage)?;
            }

            let reason = format!("was replaced by {source}");
            kept = worker.host.runtime.replace_volume(staged, volume, &reason)?;
            worker.shared.status().promotion_warning = None;
        }
        member.note_created().map(|()| kept)
    }

    /// After a failure, brings back the data of the members that were already replaced. A member
    /// whose data was lost is left without a directory, so that no task starts on the wrong one.
    pub(super) fn undo(&self, replaced: &[Replaced<'_>]) {
        for member in self.members.iter().filter(|member| member.present_mark().is_some()) {
            let runtime = &member.worker.host.runtime;
            let kept = replaced.iter().find(|(item, _)| item.name() == member.name());
            let reason = "was put aside by a restore that failed";
            let _dir = member.worker.shared.directory_lock.lock();
            let undone = match kept.and_then(|(_, kept)| kept.as_ref()) {
                _ if member.is_rescued() => runtime.retain_volume(member.name(), reason),
                Some(kept) => member.worker.own_directory().and_then(|volume| {
                    let mut volume = volume.ok_or(io::ErrorKind::NotFound)?;
                    volume.mark = member.present_mark();
                    runtime.replace_volume(&runtime.volumes().dir().join(kept), volume, reason)
                }),
                None => continue,
            };
            if let Err(error) = undone {
                tracing::error!(volume = member.name(), %error, "cannot undo a failed restore");
            }
        }
    }

    fn is_replaced(&self, member: &JobMember) -> bool {
        let local = member.worker.host.local_volume(member.name()).ok().flatten();
        let mark =
            member.present_mark().map(|mark| VolumeMark { job: Some(self.job.number), ..mark });
        mark.is_some() && local.and_then(|local| local.mark) == mark
    }

    fn pending_root(&self) -> PathBuf {
        let first = self.first();
        first
            .worker
            .host
            .runtime
            .volumes()
            .dir()
            .join(".restores")
            .join(first.order.volume.id.to_string())
    }

    fn pending_dir(&self) -> PathBuf {
        self.pending_root().join(self.job.number.to_string())
    }
}

impl JobMember {
    /// By the present order, since the data may have gone missing during the job.
    pub(super) fn is_rescued(&self) -> bool {
        let order = self.worker.shared.orders.borrow();
        order.as_ref().and_then(|order| order.volume.job.as_ref()).is_some_and(|job| job.is_rescue)
    }

    /// The mark for new data; `None` unless the managers have stopped the volume's tasks for the
    /// job. A rescue has raised the generation since the job began.
    fn present_mark(&self) -> Option<VolumeMark> {
        let order = self.worker.shared.orders.borrow();
        let volume = &order.as_ref()?.volume;
        let is_stopped = volume.phase == VolumePhase::Replacing
            && super::has_same_job(volume, &self.order.volume);
        is_stopped.then(|| VolumeMark { generation: volume.generation, ..self.worker.own_mark() })
    }

    fn note_created(&self) -> io::Result<()> {
        let created = self.worker.own_directory()?.map(|volume| Timestamp(volume.created_at_ms));
        self.findings.lock().data_created = created;
        Ok(())
    }
}

fn describe(name: &str, source: &str, kept: Option<&str>) -> String {
    let rest = kept.map(|kept| format!("; the previous data is retained as {kept}"));
    format!("{name} now has the data of {source}{}", rest.unwrap_or_default())
}

pub(super) fn new_volume(name: &str) -> Volume {
    let mut volume = Volume::default();
    name.clone_into(&mut volume.name);
    volume.created_at_ms = interfaces::Clock::now(&clock::SystemClock).0;
    volume
}
