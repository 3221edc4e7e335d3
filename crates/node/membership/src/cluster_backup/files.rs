//! The scheduled cluster backups in a directory or a bucket, named `swarm-CLUSTER-TIME.shoal`.
//! A restored cluster writes `swarm-CLUSTER-rRESTORED-TIME.shoal`, and so leaves the files of other
//! incarnations alone.
//!
//! A marker file is written when the schedule is set up, so that a share that is not mounted can be
//! told from one without backups. All calls block.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use backup::{BackupTarget, CLOCK_MARGIN_MS};
use base::{Millis, Timestamp};
use pki::DataKey;
use types::last_copy::{self, Deletion};
use types::{BackupRetention, Cluster};

use super::image_directory::ImageDirectory;
use super::succession::{Series, split_off_copies};

const PREFIX: &str = "swarm-";
const SUFFIX: &str = ".shoal";
/// The number of files of one cluster to try when looking for one that can be decrypted.
const TRIES_MAX: usize = 50;
/// A test copy that has run for this long may be the real cluster after all.
const DOUBT_AFTER: Millis = Millis::from_secs(86_400);

pub(super) struct Files {
    pub(super) target: Arc<BackupTarget>,
    /// The beginning of the names of this incarnation's files.
    pub(super) stem: String,
}

pub(super) struct Written {
    pub(super) name: String,
    time: Timestamp,
    is_read_back: bool,
}

impl Files {
    pub(super) fn new(target: BackupTarget, cluster: &Cluster) -> Self {
        let restored = cluster.restored.as_ref().filter(|restored| !restored.lineage.is_empty());
        let suffix = restored.map(|restored| format!("-r{}", restored.at.0)).unwrap_or_default();
        Self { target: Arc::new(target), stem: format!("{PREFIX}{}{suffix}", cluster.id) }
    }

    pub(super) fn images(&self, key: &DataKey) -> ImageDirectory {
        ImageDirectory::new(Arc::clone(&self.target), &self.stem, key)
    }

    /// `true` if a copy of the cluster would pass for its successor, unless it writes a backup now.
    pub(super) fn is_overtaken(&self, now: Timestamp) -> io::Result<bool> {
        let (cluster, began) = parse_stem(&self.stem);
        let all = list_series(&self.target)?.remove(cluster).unwrap_or_default();
        let Some(own) = all.iter().find(|series| series.began == began) else { return Ok(false) };

        // The names have whole seconds.
        let since_own = own.last(now)..Timestamp(now.0 / 1_000 * 1_000);
        Ok(all.iter().any(|other| other.began > began && since_own.contains(&other.began)))
    }

    fn marker(&self) -> String {
        format!("{}.target", parse_stem(&self.stem).0)
    }

    /// Marks the target as the place for this cluster's backups.
    pub(super) fn claim(&self) -> io::Result<()> {
        self.target.put(&self.marker(), b"Shoal writes cluster backups here.\n".to_vec())
    }

    pub(super) fn check_claimed(&self) -> io::Result<()> {
        match self.target.get(&self.marker(), None) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(io::Error::other(format!(
                    "{} lacks {}: mount the share on every manager. To use it as it is, run `shoal \
                 swarm backup --schedule off`, and then set the schedule again",
                    self.target.name(),
                    self.marker()
                )))
            }
            marker => marker.map(drop),
        }
    }

    pub(super) fn write(
        &self,
        file: Vec<u8>,
        key: &DataKey,
        now: Timestamp,
    ) -> io::Result<Written> {
        self.check_claimed()?;
        let place = self.target.name();
        let name = format!("{}-{}{SUFFIX}", self.stem, now.civil().strftime("%Y%m%dT%H%M%SZ"));
        self.target.put(&name, file)?;
        let read = store::export::import(self.target.get_uncached(&name)?, key);
        let is_read_back = read.is_ok();
        read.map_err(|error| {
            io::Error::other(format!("{place}/{name} cannot be read back: {error}"))
        })?;
        Ok(Written { name, time: now, is_read_back })
    }

    /// Removes this incarnation's files that `keep` does not ask for, and their images. The
    /// files that are named in `spared` stay.
    pub(super) fn expire(
        &self,
        keep: BackupRetention,
        newest: &Written,
        key: &DataKey,
        spared: &[String],
    ) -> io::Result<()> {
        let deletion = Deletion::ExpiredBackups { is_newer_verified: newest.is_read_back };
        let permit = last_copy::check(deletion).map_err(io::Error::other)?;
        let mut all = list(&self.target)?.remove(&self.stem).unwrap_or_default();
        // Later times come from a clock that was wrong. Those files stay, and push out no others.
        all.retain(|(time, name)| *time <= newest.time && !spared.contains(name));
        let kept =
            backup::select_retained(&all.iter().map(|(time, _)| time.0).collect::<Vec<_>>(), keep);
        let mut expired = all.iter().enumerate().filter(|(at, _)| !kept.contains(at));
        expired.try_for_each(|(_, (_, name))| self.target.remove(name))?;

        // A listing without the new file is wrong, and would make every image look unused.
        let left = list(&self.target)?.remove(&self.stem).unwrap_or_default();
        if left.iter().all(|(_, name)| *name != newest.name) {
            return Ok(());
        }
        self.images(key).prune(&left.iter().map(|(time, _)| *time).collect::<Vec<_>>(), permit)
    }
}

/// The files of each stem, the oldest first.
pub(super) fn list(
    target: &BackupTarget,
) -> io::Result<BTreeMap<String, Vec<(Timestamp, String)>>> {
    let mut all = BTreeMap::<String, Vec<(Timestamp, String)>>::new();
    for file in target.list_top(PREFIX)? {
        if let Some((stem, time)) = parse_name(&file.name) {
            all.entry(stem.to_owned()).or_default().push((time, file.name.clone()));
        }
    }
    all.values_mut().for_each(|files| files.sort());
    Ok(all)
}

/// The incarnations of each cluster.
fn list_series(target: &BackupTarget) -> io::Result<BTreeMap<String, Vec<Series>>> {
    let mut all = BTreeMap::<String, Vec<Series>>::new();
    for (stem, files) in list(target)? {
        let (cluster, began) = parse_stem(&stem);
        all.entry(cluster.to_owned()).or_default().push(Series { began, files });
    }
    Ok(all)
}

/// Returns `swarm-CLUSTER`, and when the cluster was restored.
fn parse_stem(stem: &str) -> (&str, Timestamp) {
    let restored = stem.rsplit_once("-r");
    let restored = restored.and_then(|(cluster, at)| Some((cluster, Timestamp(at.parse().ok()?))));
    restored.unwrap_or((stem, Timestamp::ZERO))
}

fn parse_name(name: &str) -> Option<(&str, Timestamp)> {
    let (stem, time) = name.strip_suffix(SUFFIX)?.rsplit_once('-')?;
    let parts = [0..4, 4..6, 6..11, 11..13].map(|part| time.get(part));
    let text =
        format!("{}-{}-{}:{}:{}", parts[0]?, parts[1]?, parts[2]?, parts[3]?, time.get(13..)?);
    Some((stem, Timestamp(base::time::parse_rfc3339_ns(&text)? / 1_000_000)))
}

/// Reads the file that `place` names, or else the newest one there that `key` opens. Returns it
/// with its target, and a message that names it.
pub(super) fn find(
    place: &str,
    credentials: Option<&str>,
    key: &DataKey,
    now: Timestamp,
) -> io::Result<(BackupTarget, Vec<u8>, String)> {
    if let Some((parent, name)) =
        place.rsplit_once('/').filter(|(_, name)| parse_name(name).is_some())
    {
        let target = node_volumes::open_target(parent, credentials)?;
        let file = target.get(name, None)?;
        return Ok((target, file, format!("Restored from {place}.")));
    }
    let target = node_volumes::open_target(place, credentials)?;
    let place = target.name();
    let mut found = Vec::new();
    let clusters = list_series(&target)?;
    if clusters.is_empty() {
        return Err(io::Error::other(format!("{place} has no file {PREFIX}CLUSTER-TIME{SUFFIX}")));
    }
    for series in clusters.into_values() {
        found.extend(newest_sound(&target, series, key, now)?);
    }
    let problem = match found.pop() {
        Some((file, message)) if found.is_empty() => return Ok((target, file, message)),
        Some(_) => "has backups of several clusters with this key: specify one file",
        None => {
            "has no backup that this key can decrypt: the key is wrong, or the files are damaged"
        }
    };
    Err(io::Error::other(format!("{place} {problem}")))
}

fn newest_sound(
    target: &BackupTarget,
    series: Vec<Series>,
    key: &DataKey,
    now: Timestamp,
) -> io::Result<Option<(Vec<u8>, String)>> {
    let limit = now + Millis(CLOCK_MARGIN_MS);
    let (real, copies) = split_off_copies(series, limit);
    let mut files: Vec<_> = real.into_iter().flat_map(|series| series.files).collect();

    let is_future = |time: Timestamp| time > limit;
    files.sort_by_key(|(time, _)| (is_future(*time), std::cmp::Reverse(*time)));
    for (time, name) in files.iter().take(TRIES_MAX) {
        let file = target.find(name, None)?;
        let file = file.filter(|file| store::export::import(file.clone(), key).is_ok());
        let Some(file) = file else { continue };
        let newer = files.iter().filter(|(other, _)| other > time);
        let newer: Vec<String> = newer.map(|(_, name)| name.clone()).collect();
        let mut message = format!("Restored from {}/{name}.", target.name());
        if !newer.is_empty() {
            let names = backup::summarize_names(&newer);
            message += &format!(
                "\n\
                 Skipped because they are damaged, use another key or are dated in the future: \
                 {names}."
            );
        }

        // A test is soon over. A copy that has kept running may be the real cluster, whose lost
        // manager has come back to life.
        for copy in &copies {
            let Some((last, other)) = copy.files.last() else { continue };
            let is_recent = *last + DOUBT_AFTER >= *time;
            let has_lasted = *last > copy.began + DOUBT_AFTER;
            if is_recent && has_lasted {
                return Err(io::Error::other(format!(
                    "{} has backups of two copies of the cluster: specify {name} or {other}",
                    target.name()
                )));
            }
            if is_recent || has_lasted {
                message +=
                    &format!("\nSkipped {other}, which is from another copy of the cluster.");
            }
        }
        return Ok(Some((file, message)));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    #[test]
    fn a_copy_of_the_cluster_neither_expires_nor_hides_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let key = DataKey::from_bytes([7; 32]);
        let real = testkit::fixture("node a ready").view;
        let copy = real.restored(9, Timestamp(2 * DAY));
        let files = |view: &state::Snapshot| {
            Files::new(BackupTarget::Directory(dir.path().into()), view.cluster().unwrap())
        };
        let write = |view: &state::Snapshot, day: u64| {
            let now = Timestamp(day * DAY);
            let file = store::export::export(view, &key, now).unwrap();
            let written = files(view).write(file, &key, now).unwrap();
            files(view).expire(BackupRetention::default(), &written, &key, &[]).unwrap();
            written.name
        };
        let end = Timestamp(9 * DAY);
        let chosen = || {
            let (_, file, _) = find(dir.path().to_str().unwrap(), None, &key, end).ok()?;
            Some(store::export::import(file, &key).unwrap().lineage().to_vec())
        };
        files(&real).claim().unwrap();

        let first = write(&real, 1);
        write(&copy, 3);
        assert!(dir.path().join(first).exists() && files(&real).is_overtaken(end).unwrap());
        assert_eq!(chosen(), Some(vec![9]), "so far it looks like a real restore");

        write(&real, 4);
        assert!(
            !files(&real).is_overtaken(end).unwrap() && !files(&copy).is_overtaken(end).unwrap()
        );
        assert_eq!(chosen(), Some(vec![]));
        write(&copy, 6);
        assert_eq!(chosen(), None, "the user has to choose");
        write(&real, 6);
        assert_eq!(chosen(), None, "both keep running");
        write(&real, 8);
        assert_eq!(chosen(), Some(vec![]), "the copy has ended");
    }

    #[test]
    fn files_expire_and_the_newest_sound_one_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let view = testkit::fixture("node a ready").view;
        let key = DataKey::from_bytes([7; 32]);
        let files = Files::new(BackupTarget::Directory(dir.path().into()), view.cluster().unwrap());
        let write = |day: u64| {
            let now = Timestamp(day * DAY);
            files.write(store::export::export(&view, &key, now).unwrap(), &key, now)
        };
        assert!(write(1).err().unwrap().to_string().contains("mount the share"));
        files.claim().unwrap();
        std::fs::write(dir.path().join("swarm-other-19700101T000000Z.shoal"), "x").unwrap();
        let written = [99, 2, 4, 6].map(|day| write(day).unwrap());
        files
            .expire(
                BackupRetention { days: 2, ..BackupRetention::default() },
                &written[3],
                &key,
                &[],
            )
            .unwrap();
        let left = written.each_ref().map(|item| dir.path().join(&item.name).exists());
        assert_eq!((left, list(&files.target).unwrap().len()), ([true, false, true, true], 2));

        std::fs::write(dir.path().join(&written[3].name), "").unwrap();
        let place = dir.path().to_str().unwrap();
        let (_, _, message) = find(place, None, &key, Timestamp(7 * DAY)).unwrap();
        let (taken, skipped) = message.split_once('\n').unwrap();
        assert!(
            taken.contains(&written[2].name) && skipped.contains(&written[3].name),
            "{message}"
        );
        assert!(find(place, None, &DataKey::from_bytes([8; 32]), Timestamp(7 * DAY)).is_err());
    }
}
