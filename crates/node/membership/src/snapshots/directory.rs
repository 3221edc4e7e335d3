//! The files of one cluster's snapshots, which have the format of a cluster backup.
//!
//! They are protected like the Raft log: their key is in a file that only root can read, or with
//! autolock it is the unlock key. No file is removed until a newer one has been read back.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use base::{Millis, Timestamp};
use pki::DataKey;
use state::Snapshot;
use store::export::{export, import};
use types::ClusterId;
use types::limits::{SNAPSHOT_KEY_FILE, SNAPSHOT_PREFIX};

use crate::restore::parse_key;

/// Has the release that wrote the last snapshot.
const RELEASE_FILE: &str = "release";
const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// Has the time since which this node is no manager of the cluster.
const LEFT_FILE: &str = "left";
/// How long snapshots stay that are of a former cluster, or that can't be read.
const GRACE_PERIOD: Millis = Millis::from_secs(7 * 86_400);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Schedule,
    Upgrade,
    CaRotation,
    ForcedCluster,
}

impl Reason {
    const fn suffix(self) -> &'static str {
        match self {
            Self::Schedule => "-scheduled.shoal",
            Self::Upgrade => "-before-upgrade.shoal",
            Self::CaRotation => "-before-ca-rotation.shoal",
            Self::ForcedCluster => "-before-forced-cluster.shoal",
        }
    }

    const fn kept(self) -> usize {
        match self {
            Self::Schedule => 4,
            Self::Upgrade | Self::CaRotation | Self::ForcedCluster => 2,
        }
    }
}

pub(super) struct SnapshotDir(PathBuf);

/// What reading all files back has found.
#[derive(Default)]
pub(super) struct Review {
    /// The time and the trust digest of the last scheduled snapshot that is intact.
    pub(super) newest: Option<(Timestamp, String)>,
    pub(super) unreadable: Vec<(Timestamp, PathBuf)>,
}

impl SnapshotDir {
    pub(super) fn new(root: &Path, cluster: ClusterId) -> Self {
        Self(root.join(cluster.to_string()))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn has_current_release(&self) -> bool {
        fs::read(self.0.join(RELEASE_FILE)).is_ok_and(|it| it == RELEASE.as_bytes())
    }

    /// The key for new files. Without autolock, it is created if it is missing or damaged.
    pub(super) fn key(&self, unlock_key: &str) -> io::Result<DataKey> {
        self.0.ancestors().skip(1).take(1).chain([&*self.0]).try_for_each(create_dir)?;
        if let Some(key) = parse_key(unlock_key).ok().or(self.stored_key()?) {
            return Ok(key);
        }

        let key = pki::UnlockKey::generate().ok_or_else(|| io::Error::other("no entropy"))?;
        write_private(&self.0.join(SNAPSHOT_KEY_FILE), key.text().as_bytes())?;
        Ok(key.to_data_key())
    }

    fn stored_key(&self) -> io::Result<Option<DataKey>> {
        match fs::read(self.0.join(SNAPSHOT_KEY_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(parse_key(String::from_utf8_lossy(&bytes?).trim()).ok()),
        }
    }

    pub(super) fn write(
        &self,
        view: &Snapshot,
        reason: Reason,
        key: &DataKey,
        now: Timestamp,
    ) -> io::Result<()> {
        // Some programs take a colon in a name for the end of a host.
        let time = now.to_string().replace(':', "_");
        let path = self.0.join(format!("{SNAPSHOT_PREFIX}{time}{}", reason.suffix()));
        write_verified(&path, view, key, now)?;
        write_private(&self.0.join(RELEASE_FILE), RELEASE.as_bytes())?;

        let mut others = list(&self.0)?;
        others.retain(|(_, other)| has_reason(other, reason) && *other != path);
        others.iter().rev().skip(reason.kept() - 1).try_for_each(|(_, old)| fs::remove_file(old))
    }

    /// Reads every file, and encrypts those again that have an earlier key. They also get the
    /// current unlock key, so that a restore doesn't bring back one that has been discarded.
    pub(super) fn review(&self, unlock_key: &str, earlier_unlock_key: &str) -> io::Result<Review> {
        let key = &self.key(unlock_key)?;
        let earlier = [self.stored_key()?, parse_key(earlier_unlock_key).ok()];
        let mut review = Review::default();
        for (time, path) in list(&self.0)? {
            let bytes = fs::read(&path)?;
            let open = |key: &DataKey| import(bytes.clone(), key).ok();
            let view = match open(key) {
                Some(view) => view,
                None => {
                    let Some(mut view) = earlier.iter().flatten().find_map(open) else {
                        review.unreadable.push((time, path));
                        continue;
                    };
                    let change = state::Change::SetUnlockKey(unlock_key.to_owned());
                    crate::restore::apply(&mut view, state::ChangeAuthor::Api, vec![change])
                        .map_err(io::Error::other)?;
                    write_verified(&path, &view, key, time)?;
                    view
                }
            };

            if has_reason(&path, Reason::Schedule) {
                review.newest = view.cluster().map(|cluster| (time, cluster.trust.clone()));
            }
        }
        Ok(review)
    }

    /// Removes what the current key has replaced. An intact snapshot must exist. A file that can't
    /// be read may only have an earlier unlock key, so it stays for a while.
    pub(super) fn finish(
        &self,
        review: &Review,
        unlock_key: &str,
        now: Timestamp,
    ) -> io::Result<()> {
        for (_, path) in review.unreadable.iter().filter(|(at, _)| now.since(*at) > GRACE_PERIOD) {
            tracing::warn!(path = %path.display(), "removing a snapshot that can't be read");
            safefs::remove(path)?;
        }
        if unlock_key.is_empty() { Ok(()) } else { safefs::remove(&self.0.join(SNAPSHOT_KEY_FILE)) }
    }
}

/// Removes the snapshots of the clusters that this node stopped managing over a week ago.
pub(super) fn expire(root: &Path, own: Option<ClusterId>, now: Timestamp) -> io::Result<()> {
    let own = own.map(|cluster| SnapshotDir::new(root, cluster).0);
    let Ok(entries) = fs::read_dir(root) else { return Ok(()) };
    for entry in entries {
        let dir = entry?.path();
        if dir.file_name().and_then(|it| it.to_str()?.parse::<ClusterId>().ok()).is_none() {
            continue;
        }

        let mark = dir.join(LEFT_FILE);
        match safefs::read_record(&mark).ok().flatten().map(Timestamp) {
            _ if Some(&dir) == own.as_ref() => safefs::remove(&mark)?,
            Some(left) if now.since(left) > GRACE_PERIOD => safefs::remove(&dir)?,
            Some(_) => {}
            None => safefs::write_record(&mark, &now.0)?,
        }
    }
    Ok(())
}

/// The snapshots in a directory, the oldest first.
fn list(dir: &Path) -> io::Result<Vec<(Timestamp, PathBuf)>> {
    let time = |path: &Path| {
        let name = path.file_name()?.to_str()?.strip_prefix(SNAPSHOT_PREFIX)?;
        let time = name.strip_suffix(".shoal")?.split_inclusive('Z').next()?.replace('_', ":");
        Some(Timestamp(base::time::parse_rfc3339_ns(&time)? / 1_000_000))
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        found.extend(time(&path).map(|time| (time, path)));
    }
    found.sort();
    Ok(found)
}

fn has_reason(path: &Path, reason: Reason) -> bool {
    path.to_str().is_some_and(|path| path.ends_with(reason.suffix()))
}

fn write_verified(path: &Path, view: &Snapshot, key: &DataKey, time: Timestamp) -> io::Result<()> {
    let bytes = export(view, key, time).ok_or_else(|| io::Error::other("cannot encrypt it"))?;
    write_private(path, &bytes)?;
    import(fs::read(path)?, key).map(drop).map_err(io::Error::other)
}

fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    pki::write_atomic(path, bytes, 0o600)
        .map_err(|it| io::Error::other(base::chain(&it).to_string()))
}

fn create_dir(path: &Path) -> io::Result<()> {
    pki::create_private_dir(path).map_err(|it| io::Error::other(base::chain(&it).to_string()))
}
