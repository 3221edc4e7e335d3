//! Fetches backups into a job's scratch directory, to restore or to verify them.
//!
//! Tasks keep running meanwhile. All volumes of a job get their backups of the same moment.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use backup::{BackupList, BackupSnapshot, Repository};
use base::{Millis, Timestamp};
use interfaces::volumes::{BackupKeys, VolumeOrder};
use types::volume_policy::VERIFY_COMMAND;
use types::{RepositoryId, Volume, VolumeAction, VolumePhase};

use super::replace::new_volume;
use super::repository::{Access, earlier_targets, open_for, policy};
use super::{JobMember, JobResults, RunningJob};

/// After this long, a volume's own backups have data that its user wants.
const RECOVERY_PERIOD: Millis = Millis::from_secs(7 * 86_400);

/// A member's backup, in its staging directory.
pub(super) struct FetchedBackup {
    /// Names the backup and its size.
    pub(super) source: String,
    /// Empty, or remarks that each begin with a semicolon.
    pub(super) notes: String,
}

impl RunningJob {
    pub(super) async fn restore(self: &Arc<Self>, at: Option<Timestamp>) -> io::Result<JobResults> {
        if let Some(results) = self.blocking(Self::resume_replacing).await? {
            return Ok(results);
        }
        let fetched = self.blocking(move |work| {
            for member in &work.members {
                member.worker.host.runtime.check_no_standalone_user(member.name())?;
            }
            work.fetch(at)
        });
        let fetched = match fetched.await {
            Ok(fetched) => fetched,
            Err(error) => {
                let work = Arc::clone(self);
                let _ = tokio::task::spawn_blocking(move || work.undo(&[])).await;
                return Err(error);
            }
        };
        if self.job.fetches_first() {
            self.members
                .iter()
                .for_each(|member| member.report(&self.job, Ok(String::new()), true));
            self.first().worker.host.publish();
            self.wait_for_stop().await?;
        }
        self.blocking(move |work| work.replace_all(&fetched)).await
    }

    /// Waits until the managers have stopped the tasks, or have ended the job.
    async fn wait_for_stop(&self) -> io::Result<()> {
        let mut reports = self.first().worker.host.report.subscribe();
        let is_stopped = |member: &JobMember| {
            let order = member.worker.shared.orders.borrow();
            order.as_ref().is_some_and(|order| order.volume.phase == VolumePhase::Replacing)
        };
        while !self.members.iter().all(is_stopped) {
            self.check_current()?;
            reports.changed().await.map_err(io::Error::other)?;
        }
        self.check_current()
    }

    pub(super) fn restore_as(&self, at: Option<Timestamp>, name: &str) -> io::Result<String> {
        let node = &self.first().worker.host;
        if node.local_volume(name)?.is_some() {
            return Err(io::Error::other(format!(
                "--as: volume {name} already exists: choose a new name"
            )));
        }
        let fetched = self.fetch(at)?.pop().flatten();
        let FetchedBackup { source, notes } = fetched.ok_or(io::ErrorKind::NotFound)?;
        node.runtime.volumes().add(&self.staged(self.first()), new_volume(name))?;
        Ok(format!("{name} now has the data of {source}{notes}"))
    }

    pub(super) async fn verify(self: &Arc<Self>) -> io::Result<JobResults> {
        let fetched = self.blocking(|work| work.fetch(None)).await?;
        let directories: Vec<PathBuf> =
            self.members.iter().map(|item| self.content(item)).collect();
        let restored = self.members.iter().zip(&directories);
        let restored: Vec<_> = restored.map(|(item, path)| (item.name(), path.as_path())).collect();
        let mut passed = Vec::new();
        for member in &self.members {
            let command = policy(&member.order.volume)?.verify_command;
            let Some(command) = command.filter(|item| !passed.contains(item)) else { continue };
            let container = member.order.backup_keys.clone().and_then(|keys| keys.verify);
            let unset = || io::Error::other("set this label on a service's mount");
            let checked = match container.ok_or_else(unset) {
                Ok(container) => {
                    member.worker.run_verify_command(command.clone(), container, &restored).await
                }
                Err(error) => Err(error),
            };
            checked.map_err(|error| io::Error::other(format!("{VERIFY_COMMAND}: {error}")))?;
            passed.push(command);
        }
        let checked = if passed.is_empty() { "" } else { ", and passed its check" };
        let describe = |(member, fetched): (&JobMember, Option<FetchedBackup>)| {
            let FetchedBackup { source, notes } = fetched.ok_or(io::ErrorKind::NotFound)?;
            Ok(format!("{}: {source} is verified: it was restored{checked}{notes}", member.name()))
        };
        Ok(self.members.iter().zip(fetched).map(describe).collect())
    }

    /// The directory that becomes the member's volume by a rename.
    fn staged(&self, member: &JobMember) -> PathBuf {
        self.scratch.0.join(member.order.volume.id.to_string())
    }

    fn content(&self, member: &JobMember) -> PathBuf {
        self.staged(member).join(local_volumes::CONTENT_DIR)
    }

    /// The order of the volume whose backups the member gets.
    fn origin<'a>(&self, member: &'a JobMember) -> io::Result<&'a VolumeOrder> {
        let Some(key) = &self.job.source else { return Ok(&member.order) };
        let removed = || io::Error::other(format!("volume {key} has been removed"));
        member.order.source.as_deref().ok_or_else(removed)
    }

    /// `None` for a member that was not in the group at that moment, and keeps its data.
    fn fetch(&self, at: Option<Timestamp>) -> io::Result<Vec<Option<FetchedBackup>>> {
        let opened = self.members.iter().map(|member| self.open(member));
        let (repositories, lists): (Vec<Repository>, Vec<BackupList>) =
            opened.collect::<io::Result<Vec<_>>>()?.into_iter().unzip();
        let now = interfaces::Clock::now(&clock::SystemClock).0;
        let first = &self.origin(self.first())?.volume;
        let choice = backup::choose_snapshot(&lists[0], &lists[1..], at.map(|at| at.0), now)
            .map_err(|error| no_backup(first, &error))?;
        if at.is_none() && self.job.action != VolumeAction::Verify {
            check_recovery(self.origin(self.first())?, &lists[0], &choice.snapshot, now)?;
        }

        let mut chosen = vec![Some((choice.snapshot, choice.notes))];
        for ((member, list), same) in self.members.iter().zip(&lists).skip(1).zip(choice.others) {
            chosen.push(match same {
                Some(snapshot) => Some((snapshot, Vec::new())),
                None if member.is_rescued() || self.job.action == VolumeAction::Verify => {
                    let mut own = backup::choose_snapshot(list, &[], at.map(|at| at.0), now)?;
                    own.notes.push(format!(
                        "it is from a different point in time than {}",
                        lists[0].volume
                    ));
                    Some((own.snapshot, own.notes))
                }
                None => None,
            });
        }
        let mut all = Vec::new();
        for (at, chosen) in chosen.into_iter().enumerate() {
            let member = &self.members[at];
            let fetch = |(snapshot, mut notes): (BackupSnapshot, Vec<String>)| {
                notes.extend(self.check_latest(&self.origin(member)?.volume, &lists[at])?);
                self.download(member, &repositories[at], &snapshot, &notes)
            };
            all.push(chosen.map(fetch).transpose()?);
        }
        Ok(all)
    }

    fn open(&self, member: &JobMember) -> io::Result<(Repository, BackupList)> {
        let origin = self.origin(member)?;
        let name = &origin.volume.name;
        let target = policy(&origin.volume)?.target;
        let repository = match open_for(origin, Access::Read, self.job.accepts_repository) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let message = format!("{name} has no backup: {target} has no repository");
                return Err(no_backup(&origin.volume, &message));
            }
            opened => opened?,
        };
        let list = repository.snapshots(name)?;
        // Findings go into the member's own record.
        if !list.all.is_empty() && self.job.source.is_none() {
            let id = repository.id().map(|id| RepositoryId::new(&target, id));
            member.findings.lock().repository = id;
        }
        Ok((repository, list))
    }

    /// An older backup can be restored in place of a vanished one, but proves nothing about it.
    fn check_latest(&self, volume: &Volume, list: &BackupList) -> io::Result<Option<String>> {
        let is_same = volume.backups.repository_at(&policy(volume)?.target).is_some();
        let latest = volume.backups.latest.filter(|_| is_same && !self.job.accepts_repository);
        let lost = latest.filter(|latest| list.all.iter().all(|item| item.time_ms != latest.0));
        let problem = lost.map(|time| {
            format!("the last backup of {}, made at {time}, is missing or damaged", volume.name)
        });
        match problem {
            Some(problem) if self.job.action == VolumeAction::Verify => {
                Err(io::Error::other(problem))
            }
            problem => Ok(problem),
        }
    }

    fn download(
        &self,
        member: &JobMember,
        repository: &Repository,
        snapshot: &BackupSnapshot,
        notes: &[String],
    ) -> io::Result<FetchedBackup> {
        let origin = &self.origin(member)?.volume.name;
        std::fs::create_dir(self.staged(member))?;
        repository.restore(snapshot, &self.content(member), &|| self.check_current()).map_err(
            |error| {
                let hint = match error.kind() {
                    io::ErrorKind::InvalidData => {
                        "; use `restore --at TIME` to restore an older backup"
                    }
                    _ => "",
                };
                io::Error::other(format!("backup {snapshot} of {origin}: {error}{hint}"))
            },
        )?;
        member.findings.lock().backup_time = Some(Timestamp(snapshot.time_ms));
        let owner = self.job.source.as_ref().map(|_| format!("{origin}'s ")).unwrap_or_default();
        let size = types::format_size(snapshot.size_bytes);
        Ok(FetchedBackup {
            source: format!("{owner}backup {snapshot} ({size})"),
            notes: notes.iter().flat_map(|note| ["; ", note]).collect(),
        })
    }
}

/// A new cluster doesn't take its own backup of a new volume for the lost cluster's. For example,
/// the stack was deployed and backed up before the share was mounted.
fn check_recovery(
    origin: &VolumeOrder,
    list: &BackupList,
    chosen: &BackupSnapshot,
    now_ms: u64,
) -> io::Result<()> {
    let has_only_own =
        |keys: &&BackupKeys| list.all.iter().all(|it| it.cluster.as_ref() == Some(&keys.cluster));
    let is_new = chosen.created_ms.is_some_and(|created| now_ms < created + RECOVERY_PERIOD.0);
    let first_step = match origin.backup_keys.as_ref().filter(has_only_own).filter(|_| is_new) {
        Some(keys) if keys.is_imported => "",
        Some(_) if chosen.is_initial => "pass its password to `shoal volume backups --use-key`, ",
        _ => return Ok(()),
    };

    let name = &origin.volume.name;
    let target = policy(&origin.volume)?.target;
    let problem = format!(
        "{target} only has this cluster's backups of the new volume {name}: to find a lost \
         cluster's, {first_step}mount the share or correct the target and the stack's name, and \
         restore with --new-repository; to restore backup {chosen} anyway, pass its time to --at"
    );
    Err(no_backup(&origin.volume, &problem))
}

/// The backup that the user wants may be at a target that the volume had before.
fn no_backup(volume: &Volume, problem: &dyn std::fmt::Display) -> io::Error {
    let elsewhere = earlier_targets(volume).map(|note| format!("; {note}"));
    io::Error::other(format!("{problem}{}", elsewhere.unwrap_or_default()))
}
