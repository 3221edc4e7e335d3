//! The scheduled cluster backups in a directory or a bucket, named `swarm-CLUSTER-TIME.shoal`.
//!
//! Each is an ordinary file of `swarm backup`. A marker file is written when the schedule is set
//! up, so that a share that is not mounted can be told from one without backups. All calls block.

use std::collections::BTreeMap;
use std::io;

use backup::{BackupTarget, CLOCK_MARGIN_MS};
use base::Timestamp;
use pki::DataKey;
use types::last_copy::{self, Deletion};
use types::{BackupRetention, ClusterId};

const PREFIX: &str = "swarm-";
const SUFFIX: &str = ".shoal";
/// The number of files of one cluster to try when looking for one that can be decrypted.
const TRIES_MAX: usize = 50;

pub(super) struct Files {
    target: BackupTarget,
    /// The beginning of the names of this cluster's files.
    stem: String,
}

pub(super) struct Written {
    pub(super) name: String,
    time: Timestamp,
    is_read_back: bool,
}

impl Files {
    pub(super) fn new(target: BackupTarget, cluster: ClusterId) -> Self {
        Self { target, stem: format!("{PREFIX}{cluster}") }
    }

    fn marker(&self) -> String {
        format!("{}.target", self.stem)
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
        let (year, month, day, hour, minute, second, _) = now.civil();
        let stem = &self.stem;
        let name =
            format!("{stem}-{year}{month:02}{day:02}T{hour:02}{minute:02}{second:02}Z{SUFFIX}");
        self.target.put(&name, file)?;
        let read = store::export::import(self.target.get_uncached(&name)?, key);
        let is_read_back = read.is_ok();
        read.map_err(|error| {
            io::Error::other(format!("{place}/{name} cannot be read back: {error}"))
        })?;
        Ok(Written { name, time: now, is_read_back })
    }

    /// Removes this cluster's files that `keep` does not ask for.
    pub(super) fn expire(&self, keep: BackupRetention, newest: &Written) -> io::Result<()> {
        let deletion = Deletion::ExpiredBackups { is_newer_verified: newest.is_read_back };
        let _permit = last_copy::check(deletion).map_err(io::Error::other)?;
        let mut all = list(&self.target)?.remove(&self.stem).unwrap_or_default();
        // Later times come from a clock that was wrong. Those files stay, and push out no others.
        all.retain(|(time, _)| *time <= newest.time);
        let kept =
            backup::select_retained(&all.iter().map(|(time, _)| time.0).collect::<Vec<_>>(), keep);
        let mut expired = all.iter().enumerate().filter(|(at, _)| !kept.contains(at));
        expired.try_for_each(|(_, (_, name))| self.target.remove(name))
    }
}

/// The files of each cluster, the oldest first.
fn list(target: &BackupTarget) -> io::Result<BTreeMap<String, Vec<(Timestamp, String)>>> {
    let mut all = BTreeMap::<String, Vec<(Timestamp, String)>>::new();
    for file in target.list_top(PREFIX)? {
        if let Some((stem, time)) = parse_name(&file.name) {
            all.entry(stem.to_owned()).or_default().push((time, file.name.clone()));
        }
    }
    all.values_mut().for_each(|files| files.sort());
    Ok(all)
}

fn parse_name(name: &str) -> Option<(&str, Timestamp)> {
    let (stem, time) = name.strip_suffix(SUFFIX)?.rsplit_once('-')?;
    let parts = [0..4, 4..6, 6..11, 11..13].map(|part| time.get(part));
    let text =
        format!("{}-{}-{}:{}:{}", parts[0]?, parts[1]?, parts[2]?, parts[3]?, time.get(13..)?);
    Some((stem, Timestamp(base::time::parse_rfc3339_ns(&text)? / 1_000_000)))
}

/// Reads the file that `place` names, or else the newest one there that `key` opens.
pub(super) fn find(
    place: &str,
    credentials: Option<&str>,
    key: &DataKey,
    now: Timestamp,
) -> io::Result<(Vec<u8>, String)> {
    if let Some((parent, name)) =
        place.rsplit_once('/').filter(|(_, name)| parse_name(name).is_some())
    {
        let file = node_volumes::open_target(parent, credentials)?.get(name, None)?;
        return Ok((file, format!("Restored from {place}.")));
    }
    let target = node_volumes::open_target(place, credentials)?;
    let place = target.name();
    let mut found = Vec::new();
    let clusters = list(&target)?;
    if clusters.is_empty() {
        return Err(io::Error::other(format!("{place} has no file {PREFIX}CLUSTER-TIME{SUFFIX}")));
    }
    for files in clusters.into_values() {
        found.extend(newest_sound(&target, files, key, now)?);
    }
    let problem = match found.pop() {
        Some(only) if found.is_empty() => return Ok(only),
        Some(_) => "has backups of several clusters with this key: specify one file",
        None => {
            "has no backup that this key can decrypt: the key is wrong, or the files are damaged"
        }
    };
    Err(io::Error::other(format!("{place} {problem}")))
}

fn newest_sound(
    target: &BackupTarget,
    mut files: Vec<(Timestamp, String)>,
    key: &DataKey,
    now: Timestamp,
) -> io::Result<Option<(Vec<u8>, String)>> {
    let is_future = |time: Timestamp| time.0 > now.0 + CLOCK_MARGIN_MS;
    files.sort_by_key(|(time, _)| (is_future(*time), std::cmp::Reverse(*time)));
    for (time, name) in files.iter().take(TRIES_MAX) {
        let file = match target.get(name, None) {
            Err(error) if error.kind() == io::ErrorKind::HostUnreachable => return Err(error),
            file => file.ok().filter(|file| store::export::import(file.clone(), key).is_ok()),
        };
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
        return Ok(Some((file, message)));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    #[test]
    fn files_expire_and_the_newest_sound_one_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let view = testkit::fixture("node a ready").view;
        let key = DataKey::from_bytes([7; 32]);
        let files =
            Files::new(BackupTarget::Directory(dir.path().into()), view.cluster().unwrap().id);
        let write = |day: u64| {
            let now = Timestamp(day * DAY);
            files.write(store::export::export(&view, &key, now).unwrap(), &key, now)
        };
        assert!(write(1).err().unwrap().to_string().contains("mount the share"));
        files.claim().unwrap();
        std::fs::write(dir.path().join("swarm-other-19700101T000000Z.shoal"), "x").unwrap();
        let written = [99, 2, 4, 6].map(|day| write(day).unwrap());
        files
            .expire(BackupRetention { days: 2, ..BackupRetention::default() }, &written[3])
            .unwrap();
        let left = written.each_ref().map(|item| dir.path().join(&item.name).exists());
        assert_eq!((left, list(&files.target).unwrap().len()), ([true, false, true, true], 2));

        std::fs::write(dir.path().join(&written[3].name), "").unwrap();
        let place = dir.path().to_str().unwrap();
        let (_, message) = find(place, None, &key, Timestamp(7 * DAY)).unwrap();
        let (taken, skipped) = message.split_once('\n').unwrap();
        assert!(
            taken.contains(&written[2].name) && skipped.contains(&written[3].name),
            "{message}"
        );
        assert!(find(place, None, &DataKey::from_bytes([8; 32]), Timestamp(7 * DAY)).is_err());
    }
}
