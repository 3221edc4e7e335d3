//! Backs up the volumes of a job in one freeze, and removes the backups that have expired.

use std::io;
use std::path::Path;
use std::sync::Arc;

use backup::{BackupSource, Repository, SavedBackup};
use base::{Millis, Timestamp};
use runtime::VolumeWriters;
use types::volume_policy::ON_OWN_FILE_SYSTEM;
use types::volume_policy::{BACKUP, BACKUP_BEFORE, EMPTY_START_PERIOD};
use types::{BackupRetention, PruneResult, RepositoryId};

use super::repository::{Access, open_for, policy};
use super::{JobMember, JobResults, RunningJob};
use crate::blocking_stream::CancellableWriters;

/// A large backup is read back in full this often. Old backups expire only then.
const READ_BACK_PERIOD: Millis = Millis::from_secs(7 * 86_400);

/// A member whose directory and repository are in order.
struct PreparedBackup<'a> {
    member: &'a JobMember,
    repository: Repository,
    target: String,
    created: Timestamp,
    is_after_empty_start: bool,
    is_initial: bool,
}

impl RunningJob {
    pub(super) async fn back_up(self: &Arc<Self>) -> io::Result<JobResults> {
        let mut done = Vec::new();
        for member in &self.members {
            let command = policy(&member.order.volume)?.before;
            let Some(command) = command.filter(|command| !done.contains(command)) else { continue };
            let ran = member.worker.run_before_command(command.clone()).await;
            ran.map_err(|error| io::Error::other(format!("{BACKUP_BEFORE}: {error}")))?;
            done.push(command);
        }
        self.blocking(|work| Ok(work.save_all())).await
    }

    fn save_all(&self) -> JobResults {
        let prepared: Vec<io::Result<PreparedBackup<'_>>> =
            self.members.iter().map(|member| self.prepare(member)).collect();
        let ready: Vec<&PreparedBackup<'_>> = prepared.iter().flatten().collect();
        let saved = self.save(&ready).unwrap_or_else(|error| {
            ready.iter().map(|_| Err(io::Error::other(error.to_string()))).collect()
        });
        // A moment can be restored only while every member keeps it, so old backups go only when
        // all members have a new one that was read back.
        let read_back = saved.iter().flatten().filter(|item| item.is_read_back).count();
        let policies = self.members.iter().filter_map(|member| member.order.volume.policy().backup);
        let keep = policies.fold(BackupRetention::default(), |all, policy| all.union(policy.keep));
        let keep = (read_back == self.members.len()).then_some(keep);
        let mut saved = saved.into_iter();
        let conclude = |ready: io::Result<PreparedBackup<'_>>| {
            let ready = ready?;
            ready.conclude(&saved.next().ok_or(io::ErrorKind::UnexpectedEof)??, keep)
        };
        prepared.into_iter().map(conclude).collect()
    }

    fn prepare<'a>(&self, member: &'a JobMember) -> io::Result<PreparedBackup<'a>> {
        let name = member.name();
        let target = policy(&member.order.volume)?.target;
        let absent = || io::Error::other(format!("no task has created volume {name} yet"));
        let local = member.worker.own_directory()?.ok_or_else(absent)?;
        let created = Timestamp(local.created_at_ms);
        member.check_directory()?;
        if self.job.is_scheduled && member.order.volume.backups.is_other_data(created) {
            // The managers pause the schedule when they see this.
            member.findings.lock().data_created = Some(created);
            return Err(io::Error::other("the volume was recreated since its last backup"));
        }
        if Path::new(&target).starts_with(member.worker.host.runtime.volumes().dir().join(name)) {
            return Err(io::Error::other(format!(
                "{BACKUP}: specify a directory outside the volume"
            )));
        }
        let repository = open_for(&member.order, Access::Write, self.job.accepts_repository)?;
        let is_after_empty_start = self.is_after_empty_start(member, &repository, &local)?;
        let is_first = member.order.volume.backups.data_created.is_none();
        let is_initial = self.job.is_scheduled && is_first && is_new(created);
        Ok(PreparedBackup { member, repository, target, created, is_after_empty_start, is_initial })
    }

    /// Decides whether a restore should prefer the backups so far to the one that is about to be
    /// made. A volume with a new record may be empty, and only the repository knows that there was
    /// data before. For example, the user has deployed a lost cluster's stack, and is about to
    /// restore it.
    fn is_after_empty_start(
        &self,
        member: &JobMember,
        repository: &Repository,
        local: &runtime::Volume,
    ) -> io::Result<bool> {
        let state = &member.order.volume.backups;
        let created = Timestamp(local.created_at_ms);
        if state.empty_start.is_some() || state.is_other_data(created) {
            return Ok(true);
        }

        let is_new = is_new(created);
        // The first backups may have gone to a mount point, before the share was mounted on it.
        let is_new_target = state.repository.as_ref().map(|it| &*it.id) != repository.id();
        let is_first = state.data_created.is_none() || is_new && is_new_target;
        let may_be_restored = self.job.is_scheduled && is_new;
        // A restore from that mount point has only brought the empty volume back.
        let was_restored = local.mark.as_ref().is_some_and(|mark| mark.job.is_some())
            && !(is_new_target && state.repository.is_some());
        if was_restored || !(is_first || may_be_restored) {
            return Ok(false);
        }

        let backups = repository.snapshots(member.name())?;
        let Some(earlier) = backups.of_earlier_volume(created.0) else { return Ok(false) };
        if !is_first || earlier.is_unrelated || !repository.is_from_other_cluster(earlier) {
            return Ok(may_be_restored);
        }

        // The managers pause the schedule when they see this.
        let mut findings = member.findings.lock();
        findings.is_unrestored = true;
        findings.data_created = Some(created);
        match self.job.is_scheduled {
            true => Err(io::Error::other(format!("backup {earlier} has not been restored"))),
            false => Ok(true),
        }
    }

    fn save(&self, ready: &[&PreparedBackup<'_>]) -> io::Result<Vec<io::Result<SavedBackup>>> {
        let worker = &self.first().worker;
        let mut each: Vec<VolumeWriters> = ready
            .iter()
            .map(|item| worker.host.runtime.volume_writers(item.member.name()))
            .collect();
        each.iter().try_for_each(VolumeWriters::check_shims)?;
        let mut writers = VolumeWriters::together(each.iter_mut().collect());
        let reads_all = ready.iter().any(|item| item.is_read_back_due());
        let sources: Vec<BackupSource<'_>> =
            ready.iter().map(|item| item.source(&self.members, reads_all)).collect();
        let proceed = || {
            // What was read from a disk that has gone is not the volume.
            let failure =
                ready.iter().find_map(|item| item.member.worker.shared.status().failure.clone());
            failure.map_or_else(|| self.check_current(), |reason| Err(io::Error::other(reason)))
        };
        backup::save(
            &sources,
            &self.scratch.0,
            &mut CancellableWriters(worker, &mut writers),
            &proceed,
        )
    }
}

impl PreparedBackup<'_> {
    fn is_read_back_due(&self) -> bool {
        let state = &self.member.order.volume.backups;
        let now = interfaces::Clock::now(&clock::SystemClock);
        let is_recent = |read: Timestamp| read <= now && now < read + READ_BACK_PERIOD;
        !state.read_back.is_some_and(is_recent)
            || state.repository_at(&self.target) != self.repository.id()
    }

    fn source(&self, members: &[JobMember], reads_all: bool) -> BackupSource<'_> {
        let volume = &self.member.order.volume;
        let others = members.iter().map(JobMember::name).filter(|name| *name != volume.name);
        BackupSource {
            repository: &self.repository,
            volume: &volume.name,
            directory: self.member.worker.host.runtime.volumes().path(&volume.name),
            group: others.map(str::to_owned).collect(),
            created_ms: self.created.0,
            is_after_empty_start: self.is_after_empty_start,
            is_initial: self.is_initial,
            reads_all,
        }
    }

    fn conclude(&self, saved: &SavedBackup, keep: Option<BackupRetention>) -> io::Result<String> {
        let Self { member, repository, target, .. } = self;
        // If two volumes created the repository at the same time, the later ID is the one that
        // stays. If the share was unmounted meanwhile, there is none.
        let gone = || {
            io::Error::other(format!("the repository in {target} disappeared during the backup"))
        };
        let id = repository.read_id()?.ok_or_else(gone)?;
        let warning = (!saved.damaged.is_empty()).then(|| {
            let names = backup::summarize_names(&saved.damaged);
            format!("older backups may depend on damaged or missing files in {target}: {names}")
        });
        let is_due = member.order.volume.backups.prune_due.is_some() || warning.is_some();
        let prune = match keep.map_or(Ok(0), |keep| repository.expire(member.name(), keep, saved)) {
            Ok(0) if !is_due => None,
            Ok(_) => Some(member.prune(repository)),
            Err(error) => Some(Err(error)),
        };
        let mut message = format!("backup {} is in {target}", saved.snapshot);
        if let Some(Err(error)) = &prune {
            message += &format!("; old backups were not pruned: {error}");
        }
        if self.is_after_empty_start {
            message += "; for a day, `volume restore` prefers the backups of its earlier data";
        }
        message.extend(warning.iter().map(|warning| format!("; {warning}")));
        let warnings = warning.into_iter().chain(self.same_disk_warning());
        let mut findings = member.findings.lock();
        findings.repository = Some(RepositoryId::new(target, &id));
        findings.data_created = Some(self.created);
        findings.backup_time = Some(Timestamp(saved.snapshot.time_ms));
        findings.is_read_back = saved.is_read_back;
        findings.prune = prune.as_ref().map(prune_result);
        findings.warning = warnings.reduce(|text, next| format!("{text}; {next}"));
        Ok(message)
    }

    fn same_disk_warning(&self) -> Option<String> {
        let directory = self.member.worker.host.runtime.volumes().path(self.member.name());
        self.repository.is_beside(&directory).then(|| {
            format!(
                "{} {ON_OWN_FILE_SYSTEM}, so the backups would be lost with it: mount a share \
                 there, or use S3",
                self.target
            )
        })
    }
}

impl JobMember {
    /// Refuses a directory that is not the volume's own, such as a mount point without its disk.
    fn check_directory(&self) -> io::Result<()> {
        let node = &self.worker.host;
        match node.runtime.volumes().check_directory(self.name()) {
            Err(fault) if node.is_failure(&self.worker.shared, &fault) => {
                Err(io::Error::other(fault.to_string()))
            }
            _ => Ok(()),
        }
    }

    fn prune(&self, repository: &Repository) -> io::Result<()> {
        repository.prune(&|| self.worker.check_current())
    }

    pub(super) fn prune_again(&self) -> io::Result<String> {
        let opened = open_for(&self.order, Access::Read, false);
        let pruned = opened.and_then(|repository| self.prune(&repository));
        self.findings.lock().prune = Some(prune_result(&pruned));
        pruned.map(|()| "pruned old backups".to_owned())
    }
}

fn is_new(created: Timestamp) -> bool {
    interfaces::Clock::now(&clock::SystemClock) < created + EMPTY_START_PERIOD
}

fn prune_result(pruned: &io::Result<()>) -> PruneResult {
    match pruned {
        Ok(()) => PruneResult::Done,
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => PruneResult::Busy,
        Err(error) => PruneResult::Failed(error.to_string()),
    }
}
