//! Replaces a volume's data, after a standby is promoted or a backup is restored.
//!
//! Nothing is deleted here. The old data becomes a retained volume named `NAME.kept-TIME`. The
//! record lives inside the volume's directory, so a single rename moves both.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use base::Timestamp;
use clock::now_ms;
use types::retained::RetainReason;
use types::{RetainCause, VolumePolicy};

use crate::identity::DirectoryIdentity;
use crate::store::{
    CONTENT_DIR, FORMAT, RECORD_FILE, Volume, VolumeEvent, VolumeMark, VolumeStore,
};

/// Fails if a container uses the named volume. It is called while the store is locked.
pub type IdleCheck<'a> = &'a dyn Fn(&str) -> io::Result<()>;

impl Volume {
    /// For a retained volume, returns why its data was set aside.
    #[must_use]
    pub fn retained_reason(&self) -> Option<RetainReason> {
        Some(RetainReason::from_parts(self.kept.clone()?, RetainCause::from_name(&self.kept_cause)))
    }

    pub fn set_retained_reason(&mut self, reason: Option<RetainReason>) {
        self.kept_cause = reason.as_ref().map(|it| it.cause.name().to_owned()).unwrap_or_default();
        self.kept = reason.map(|reason| reason.text);
    }

    /// Turns the record into that of a retained volume, without its replication and backup labels.
    pub(crate) fn into_retained(mut self, name: &str, reason: impl Into<RetainReason>) -> Self {
        self.labels.retain(|label, _| !VolumePolicy::is_known_label(label));
        self.directory = None;

        let reason = reason.into();
        self.kept_cause = reason.cause.name().to_owned();
        Self { name: name.into(), mark: None, kept: Some(reason.text), anonymous: false, ..self }
    }
}

impl VolumeStore {
    /// Returns the directory that has a subdirectory for each volume. Names that start with a dot
    /// are free for other uses.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns a receiver that is notified when a named volume is created or removed.
    #[must_use]
    pub fn subscribe(&self) -> tokio::sync::watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Says that the contents of a volume may have changed.
    pub fn notify_subscribers(&self) {
        self.changed.send_replace(());
    }

    /// Records that the volume's current directory holds the data of a cluster volume, and
    /// whether that is a retained one.
    pub fn mark(
        &self,
        name: &str,
        mark: VolumeMark,
        retained: Option<RetainReason>,
    ) -> io::Result<()> {
        self.write_mark(name, mark, retained, |volume| volume.created_at_ms)
    }

    /// Like [`Self::mark`], for a directory that does not continue the volume's data. The volume
    /// gets a new creation time, so a standby retains its copy instead of syncing over it.
    pub fn mark_as_new(&self, name: &str, mark: VolumeMark) -> io::Result<()> {
        fs::create_dir_all(self.volume_dir(name)?.join(CONTENT_DIR))?;
        self.write_mark(name, mark, None, |volume| now_ms().max(volume.created_at_ms + 1))
    }

    fn write_mark(
        &self,
        name: &str,
        mark: VolumeMark,
        retained: Option<RetainReason>,
        created_at_ms: impl Fn(&Volume) -> u64,
    ) -> io::Result<()> {
        let _guard = self.turn();
        let mut volume =
            self.find(name).map_err(io::Error::other)?.ok_or(io::ErrorKind::NotFound)?;
        let volume_dir = self.volume_dir(name)?;
        self.remove_tombstone(&mark.id)?;
        volume.created_at_ms = created_at_ms(&volume);
        volume.directory = Some(DirectoryIdentity::read(&volume_dir)?);
        volume.set_retained_reason(retained);
        safefs::write_record(&volume_dir.join(RECORD_FILE), &Volume { mark: Some(mark), ..volume })
    }

    /// Renames a volume to `NAME.kept-TIME` and returns that name, or `None` if there is no such
    /// volume.
    pub fn retain(
        &self,
        name: &str,
        reason: &str,
        check_idle: IdleCheck<'_>,
    ) -> io::Result<Option<String>> {
        let _guard = self.turn();
        self.retain_locked(name, name, reason, check_idle)
    }

    /// Like [`Self::retain`], for an anonymous volume. Its new name begins with `stem`.
    pub fn retain_as(
        &self,
        name: &str,
        stem: &str,
        reason: &str,
        check_idle: IdleCheck<'_>,
    ) -> io::Result<Option<String>> {
        let _guard = self.turn();
        let volume = self.find(name).map_err(io::Error::other)?;
        volume.iter().filter_map(Volume::tombstone).try_for_each(|id| self.add_tombstone(id))?;
        self.retain_locked(name, stem, reason, check_idle)
    }

    /// Turns `staged`, a directory that contains [`CONTENT_DIR`], into a retained volume, and
    /// returns its name.
    pub fn retain_dir(
        &self,
        staged: &Path,
        volume: Volume,
        reason: impl Into<RetainReason>,
    ) -> io::Result<String> {
        let _guard = self.turn();
        let name = self.retained_name(&volume.name);
        self.install(staged, volume.into_retained(&name, reason))?;
        Ok(name)
    }

    /// Turns the directory `staged` into a new volume.
    pub fn add(&self, staged: &Path, volume: Volume) -> io::Result<()> {
        let _guard = self.turn();
        self.install(staged, volume)
    }

    /// Turns `staged` into a volume. If one with the same name exists, it is retained, and its new
    /// name is returned.
    pub fn replace(
        &self,
        staged: &Path,
        volume: Volume,
        reason: &str,
        check_idle: IdleCheck<'_>,
    ) -> io::Result<Option<String>> {
        let _guard = self.turn();
        let volume_dir = self.volume_dir(&volume.name)?;
        let directory = Some(DirectoryIdentity::read(staged)?);
        let volume = Volume { format: FORMAT, directory, ..volume };
        // Start with the step that can fail on a full disk.
        safefs::write_record(&staged.join(RECORD_FILE), &volume)?;
        let kept = self.retain_locked(&volume.name, &volume.name, reason, check_idle)?;
        if let Err(error) = self.rename_to(staged, &volume.name) {
            // Otherwise the next task would start with an empty volume.
            kept.iter().try_for_each(|kept| fs::rename(self.dir().join(kept), &volume_dir))?;
            return Err(error);
        }
        volume.mark.map_or(Ok(()), |mark| self.remove_tombstone(&mark.id))?;
        Ok(kept)
    }

    fn install(&self, staged: &Path, volume: Volume) -> io::Result<()> {
        let volume = Volume { format: FORMAT, directory: None, ..volume };
        safefs::write_record(&staged.join(RECORD_FILE), &volume)?;
        self.rename_to(staged, &volume.name)
    }

    fn retain_locked(
        &self,
        name: &str,
        stem: &str,
        reason: &str,
        check_idle: IdleCheck<'_>,
    ) -> io::Result<Option<String>> {
        let volume_dir = self.volume_dir(name)?;
        if !volume_dir.exists() {
            return Ok(None);
        }
        check_idle(name)?;
        // A user may have put files there manually.
        let volume = self.find(name).map_err(io::Error::other)?.unwrap_or_default();
        // A disk that a user mounted there has the data, and moves along with the rename.
        self.unmount(name);
        let kept = self.retained_name(stem);
        self.rename_to(&volume_dir, &kept)?;
        (self.listener)(VolumeEvent::Removed(name.to_owned(), "local".to_owned()));
        let record = Volume { format: FORMAT, ..volume.into_retained(&kept, reason) };
        if let Err(error) =
            safefs::write_record(&self.volume_dir(&kept)?.join(RECORD_FILE), &record)
        {
            tracing::warn!(volume = kept, %error, "cannot record why a volume was retained");
        }
        Ok(Some(kept))
    }

    /// Fails if the name is taken, because a volume's directory is never empty.
    fn rename_to(&self, dir: &Path, name: &str) -> io::Result<()> {
        fs::rename(dir, self.volume_dir(name)?)?;
        File::open(self.dir())?.sync_all()?;
        self.changed.send_replace(());
        (self.listener)(VolumeEvent::Created(name.to_owned(), "local".to_owned()));
        Ok(())
    }

    pub(crate) fn volume_dir(&self, name: &str) -> io::Result<PathBuf> {
        types::validate_volume_name("name", name)
            .map_err(|fault| io::Error::other(fault.message))?;
        if self.is_from_plugin(name) {
            return Err(io::Error::other(format!("volume {name} belongs to a plugin")));
        }
        Ok(self.dir().join(name))
    }

    fn retained_name(&self, name: &str) -> String {
        let mut at = now_ms();
        loop {
            let kept = types::retained::name(name, Timestamp(at));
            if !self.dir().join(&kept).exists() {
                return kept;
            }
            // The name has a resolution of one second, so try the next second.
            at += 1_000;
        }
    }
}
