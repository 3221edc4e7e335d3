//! The schedule on which the leader writes the cluster backup, the result of the last attempt, and
//! what users have been given to restore backups with.

use base::{Millis, Timestamp};

use crate::volume_policy::{RETRY_FIRST, RETRY_LONGEST, is_bucket, parse_keep};
use crate::{AttemptHistory, BackupRetention, Cluster, Fault, RedactedString, Schedule};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterBackup {
    /// Tells one setup from the next, so that a late result cannot bring back an old one.
    pub configured: Timestamp,
    /// An absolute path, or `s3://bucket/prefix`.
    pub target: String,
    /// Name of the secret with the S3 credentials; empty for a directory.
    pub secret: String,
    pub schedule: String,
    pub time_zone: String,
    pub keep: String,
    /// Encrypts the files. It is not the password of volume backups, which workers learn.
    pub key: RedactedString,
    pub attempts: AttemptHistory,
    pub done: Option<Timestamp>,
    /// Name of the last file that was written.
    pub file: String,
    /// The value of [`Cluster::trust`] in that file.
    pub trust: String,
    pub skips_images: bool,
}

/// Whether the password of the volumes' backups exists outside the cluster. The numbers are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackupKeyState {
    /// Nobody has fetched it, so no volume is backed up.
    #[default]
    Unsaved = 0,
    /// Nobody is known to have it, but backups were set up before the upgrade to format level 8.
    InUse = 1,
    Saved = 2,
    /// A user has supplied it, so this cluster probably replaces a lost one.
    Imported = 3,
}

/// A recorded time that is further ahead than this comes from a clock that was wrong.
const CLOCK_MARGIN: Millis = Millis::from_secs(600);

impl ClusterBackup {
    /// Fails with an error that names the invalid option of `swarm backup`.
    pub fn validate(&self) -> Result<(), Fault> {
        match (is_bucket("TARGET", &self.target)?, self.secret.is_empty()) {
            (true, true) => Err(Fault::invalid(
                "--secret",
                "specify the secret that contains the S3 credentials",
            )),
            (false, false) => Err(Fault::invalid("--secret", "requires an S3 target")),
            _ => self.parse_schedule().and_then(|_| self.parse_keep()).map(drop),
        }
    }

    fn parse_schedule(&self) -> Result<Schedule, Fault> {
        Schedule::parse(&self.schedule, &self.time_zone)
            .map_err(|message| Fault::invalid("--schedule", message))
    }

    /// # Errors
    /// The text is no retention policy.
    pub fn parse_keep(&self) -> Result<BackupRetention, Fault> {
        parse_keep("--keep", &self.keep)
    }

    /// The next scheduled time, or an earlier retry.
    #[must_use]
    pub fn next(&self, now: Timestamp) -> Option<Timestamp> {
        if self.attempts.last > now + CLOCK_MARGIN {
            return Some(now);
        }
        let scheduled = self.parse_schedule().ok()?.next_after(self.attempts.last);
        scheduled.into_iter().chain(self.attempts.retry_at(RETRY_FIRST, RETRY_LONGEST)).min()
    }
}

impl Cluster {
    /// `true` if the CA was rotated after the last scheduled backup, so that nodes would reject a
    /// manager that is restored from it.
    #[must_use]
    pub fn has_outdated_backup(&self) -> bool {
        self.has_new_ca()
            && self.backup.as_ref().is_some_and(|it| it.done.is_some() && it.trust != self.trust)
    }

    /// The same for the last one-off backup, unless there is a schedule.
    #[must_use]
    pub fn has_outdated_export(&self) -> bool {
        self.has_new_ca()
            && self.backup.is_none()
            && self.exported_trust.as_ref().is_some_and(|trust| *trust != self.trust)
    }

    /// A manager that only knows the old CA rejects the certificates of a staged rotation.
    fn has_new_ca(&self) -> bool {
        self.ca_rotation.is_none()
            || matches!(self.ca_phase(), Some(crate::CaPhase::Renew | crate::CaPhase::Retire))
    }

    /// When the leader should write the next scheduled backup.
    #[must_use]
    pub fn next_backup(&self, now: Timestamp) -> Option<Timestamp> {
        let backup = self.backup.as_ref()?;
        let restored = self.restored.as_ref();
        if restored.is_some_and(|restored| restored.is_rehearsal) {
            return None;
        }

        // A later restore only finds this incarnation's volume backups if a file names it.
        let is_unrecorded = restored.is_some_and(|restored| {
            restored.awaited.is_empty() && backup.attempts.last < restored.at && restored.at <= now
        });
        let has_last_attempt_written = backup.done == Some(backup.attempts.last);
        match is_unrecorded || self.has_outdated_backup() && has_last_attempt_written {
            true => Some(now),
            false => backup.next(now),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_backup_is_retried_with_growing_pauses_until_the_next_is_due() {
        let mut backup = ClusterBackup { schedule: "*/2 * * * *".into(), ..Default::default() };
        let mut seconds = Vec::new();
        for _ in 0..5 {
            let now = backup.next(backup.attempts.last).unwrap();
            seconds.push(now.0 / 1_000);
            backup.attempts.record(now, Some("the server is down".into()), true);
        }
        assert_eq!(seconds, [120, 130, 150, 190, 240]);
        backup.attempts.record(Timestamp(9_000_000), None, true);
        assert_eq!(backup.next(Timestamp(1)), Some(Timestamp(1)), "the clock was set back");
    }
}
