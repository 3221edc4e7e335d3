//! Parses the volume labels that configure replication and backups. A label that would have no
//! effect is rejected.

use base::Millis;

use crate::labels::TIME_ZONE;
pub use crate::labels::{
    BACKUP, BACKUP_BEFORE, BACKUP_KEEP, BACKUP_SCHEDULE, BACKUP_SECRET, COPIES,
    FOLLOW_VOLUME as FOLLOW, MAX_LOSS, VERIFY_COMMAND, VERIFY_SCHEDULE,
};
use crate::{Fault, Labels, Schedule, parse_go_duration};

/// The labels that need [`BACKUP`].
pub(crate) const BACKUP_LABELS: [&str; 7] = [
    BACKUP_SCHEDULE,
    BACKUP_KEEP,
    BACKUP_BEFORE,
    BACKUP_SECRET,
    VERIFY_SCHEDULE,
    VERIFY_COMMAND,
    TIME_ZONE,
];

/// Part of the error about a repository that another cluster has created.
pub const OTHER_PASSWORD: &str = "has a different password";
/// Part of the warning about a backup that would be lost with its volume. Nodes of every release
/// send this text, and the volume's record keeps it.
pub const ON_OWN_FILE_SYSTEM: &str = "is on the volume's own file system";

pub const KEEP_DEFAULT: &str = "7d 4w 12m";
/// The shortest and the longest pause before a failed backup is tried again.
pub const RETRY_FIRST: Millis = Millis::from_secs(10);
pub const RETRY_LONGEST: Millis = Millis::from_secs(3_600);
/// After an empty start, a user may still want to restore the old data for this long. Backups made
/// meanwhile are marked, so that a restore skips them.
pub const EMPTY_START_PERIOD: Millis = Millis::from_secs(24 * 3_600);

/// A task with a replicated volume is killed this long after the last acknowledged request was
/// sent.
pub const LEASE: Millis = Millis::from_secs(15);
/// How long the standby promises not to take over: the lease, plus 5 % for clock drift.
pub const LEASE_PROMISE: Millis = Millis(15_750);

const MAX_LOSS_DEFAULT: Millis = Millis::from_secs(30);
/// Heartbeats are a second apart, so the loss can't be bounded more tightly.
const MAX_LOSS_MIN: Millis = Millis::from_secs(3);
const SYNC_PERIOD_MAX: Millis = Millis::from_secs(10);

/// The parsed labels of a volume.
#[derive(Clone, Debug, PartialEq)]
pub struct VolumePolicy {
    pub follows: bool,
    pub is_replicated: bool,
    pub max_loss: Millis,
    pub backup: Option<BackupPolicy>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct BackupPolicy {
    /// An absolute path, or `s3://bucket/prefix`. In a mount, it can also be `target://name`.
    pub target: String,
    pub schedule: Schedule,
    pub keep: BackupRetention,
    /// A shell command for the task's container.
    pub before: Option<String>,
    /// Name of the secret with the key of S3.
    pub secret: Option<String>,
    pub verify_schedule: Option<Schedule>,
    /// A shell command that checks the restored data, in a container of its own.
    pub verify_command: Option<String>,
}

/// For how many hours, days, weeks, months and years the last backup of each is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupRetention {
    pub hours: u32,
    pub days: u32,
    pub weeks: u32,
    pub months: u32,
    pub years: u32,
}

impl BackupRetention {
    /// Keeps every backup that either of the two keeps.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self {
            hours: self.hours.max(other.hours),
            days: self.days.max(other.days),
            weeks: self.weeks.max(other.weeks),
            months: self.months.max(other.months),
            years: self.years.max(other.years),
        }
    }
}

impl Default for VolumePolicy {
    fn default() -> Self {
        Self { follows: true, is_replicated: false, max_loss: MAX_LOSS_DEFAULT, backup: None }
    }
}

impl VolumePolicy {
    /// `true` if [`Self::parse`] reads this label.
    #[must_use]
    pub fn is_known_label(label: &str) -> bool {
        [FOLLOW, COPIES, MAX_LOSS, BACKUP].contains(&label) || BACKUP_LABELS.contains(&label)
    }

    /// Fails with an error that names the invalid label.
    pub fn parse(labels: &Labels) -> Result<Self, Fault> {
        let is_replicated = match labels.get(COPIES).map(String::as_str) {
            None | Some("0") => false,
            Some("1") => true,
            Some(other) => return Err(Fault::invalid(COPIES, format!("`{other}`: use 0 or 1"))),
        };
        let max_loss = labels.get(MAX_LOSS).map(|text| parse_go_duration(text)).transpose();
        let max_loss = match max_loss.map_err(|message| Fault::invalid(MAX_LOSS, message))? {
            Some(_) if !is_replicated => return Err(needs(MAX_LOSS, "shoal.copies=1")),
            Some(loss) if loss < MAX_LOSS_MIN => {
                return Err(Fault::invalid(MAX_LOSS, "must be 3s or more"));
            }
            given => given.unwrap_or(MAX_LOSS_DEFAULT),
        };
        let policy = Self {
            follows: parse_follow(labels)?,
            is_replicated,
            max_loss,
            backup: parse_backup(labels)?,
        };
        match policy.protection() {
            Some(label) if !policy.follows => Err(needs(label, "shoal.follow-volume=on")),
            _ => Ok(policy),
        }
    }

    /// The longest time between two syncs. A volume that is being written is synced more often.
    #[must_use]
    pub fn sync_period(&self) -> Millis {
        Millis(self.max_loss.0 / 3).min(SYNC_PERIOD_MAX)
    }

    /// The first label that asks for copies or backups.
    #[must_use]
    pub fn protection(&self) -> Option<&'static str> {
        self.is_replicated.then_some(COPIES).or(self.backup.as_ref().map(|_| BACKUP))
    }
}

pub(crate) fn parse_follow(labels: &Labels) -> Result<bool, Fault> {
    match labels.get(FOLLOW).map(String::as_str) {
        None | Some("on") => Ok(true),
        Some("off") => Ok(false),
        Some(other) => Err(Fault::invalid(FOLLOW, format!("`{other}`: use on or off"))),
    }
}

fn needs(label: &str, other: &str) -> Fault {
    Fault::invalid(label, format!("needs {other}"))
}

fn parse_backup(labels: &Labels) -> Result<Option<BackupPolicy>, Fault> {
    let Some(target) = labels.get(BACKUP).cloned() else {
        let stray = BACKUP_LABELS.into_iter().find(|label| labels.contains_key(*label));
        return stray.map_or(Ok(None), |label| Err(needs(label, BACKUP)));
    };
    let is_bucket = match crate::backup_target::requested_by(labels) {
        Some(name) => crate::stack::check_name(BACKUP, name).map(|()| false)?,
        None => is_bucket(BACKUP, &target)?,
    };
    let secret = labels.get(BACKUP_SECRET).cloned();
    match (is_bucket, &secret) {
        (true, None) => {
            return Err(needs(BACKUP, "shoal.backup-secret, the secret with the S3 credentials"));
        }
        (false, Some(_)) => return Err(needs(BACKUP_SECRET, "a target of the form s3://BUCKET")),
        _ => {}
    }
    let text = |label: &str, default| labels.get(label).map_or(default, String::as_str);
    let schedule = |label: &str| {
        Schedule::parse(text(label, "@daily"), text(TIME_ZONE, ""))
            .map_err(|message| Fault::invalid(label, message))
    };
    let verify_schedule = labels.contains_key(VERIFY_SCHEDULE).then(|| schedule(VERIFY_SCHEDULE));
    let verify_command = labels.get(VERIFY_COMMAND).cloned();
    // An unset variable in a Compose file must not turn into a check that always passes.
    if verify_command.as_ref().is_some_and(|command| command.trim().is_empty()) {
        return Err(Fault::invalid(VERIFY_COMMAND, "specify a command, or remove the label"));
    }
    Ok(Some(BackupPolicy {
        target,
        schedule: schedule(BACKUP_SCHEDULE)?,
        keep: parse_keep(BACKUP_KEEP, text(BACKUP_KEEP, KEEP_DEFAULT))?,
        before: labels.get(BACKUP_BEFORE).cloned(),
        secret,
        verify_schedule: verify_schedule.transpose()?,
        verify_command,
    }))
}

/// Checks a backup target, and tells a bucket from a directory.
pub(crate) fn is_bucket(field: &str, target: &str) -> Result<bool, Fault> {
    let is_bucket =
        target.strip_prefix("s3://").is_some_and(|rest| rest.starts_with(char::is_alphanumeric));
    if !is_bucket && !target.starts_with('/') {
        let message = format!("`{target}`: use /DIRECTORY or s3://BUCKET/PREFIX");
        return Err(Fault::invalid(field, message));
    }
    Ok(is_bucket)
}

pub(crate) fn parse_keep(field: &str, text: &str) -> Result<BackupRetention, Fault> {
    let message = || format!("`{text}`: use numbers followed by h, d, w, m or y, as in 7d 4w 12m");
    try_parse_keep(text).ok_or_else(|| Fault::invalid(field, message()))
}

fn try_parse_keep(text: &str) -> Option<BackupRetention> {
    let mut keep = BackupRetention::default();
    for word in text.split_whitespace() {
        let (number, unit) = word.split_at_checked(word.len() - 1)?;
        let field = match unit {
            "h" => &mut keep.hours,
            "d" => &mut keep.days,
            "w" => &mut keep.weeks,
            "m" => &mut keep.months,
            "y" => &mut keep.years,
            _ => return None,
        };
        if std::mem::replace(field, number.parse().ok()?) != 0 {
            return None;
        }
    }
    (keep != BackupRetention::default()).then_some(keep)
}
