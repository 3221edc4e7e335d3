//! Snapshot files, and the tags in which Shoal notes how a backup was made.

use std::{fmt, io};

use base::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::crypto::ContentId;
use crate::{Repository, invalid_data, owner, summarize_names};

/// One backup of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSnapshot {
    pub(crate) id: ContentId,
    /// The moment of its data, in milliseconds since 1970. The backups of a group share it.
    pub time_ms: u64,
    pub size_bytes: u64,
    /// Bytes by which it made the repository grow.
    pub added_bytes: u64,
    /// The volume had recently lost its data and started empty.
    pub is_after_empty_start: bool,
    /// A new volume's schedule has taken it at once, without being due.
    pub is_initial: bool,
    /// Another copy of the cluster made it, such as a test restore.
    pub is_foreign: bool,
    /// It is of another service's volume with the same name.
    pub is_unrelated: bool,
    /// `false` if another volume may need it, so that this one must not remove it.
    pub(crate) is_own: bool,
    /// The ID of the cluster that made it. Releases up to 0.5 don't note that.
    pub cluster: Option<String>,
    /// The ID of the volume's record. Releases up to 0.4 don't note that.
    pub(crate) record: Option<String>,
    /// `None` if the cluster that made it had never been restored.
    pub(crate) incarnation: Option<u64>,
    /// The other volumes that were captured in the same freeze.
    pub group: Vec<String>,
    /// The volume's creation time, which distinguishes it from others with the same name.
    pub created_ms: Option<u64>,
    pub(crate) tree: ContentId,
}

impl BackupSnapshot {
    /// The ID by which restic knows the snapshot.
    #[must_use]
    pub fn id(&self) -> String {
        self.id.to_string()
    }
}

/// The backups of one volume.
#[derive(Clone, Debug, Default)]
pub struct BackupList {
    pub volume: String,
    /// The ID of the cluster that lists them, if it is known.
    pub cluster: Option<String>,
    /// The oldest first.
    pub all: Vec<BackupSnapshot>,
    /// Paths of the snapshot files that cannot be read. They may belong to any volume.
    pub unreadable: Vec<String>,
    /// The names of the other volumes that have backups in the repository.
    pub neighbors: Vec<String>,
}

#[derive(Deserialize)]
struct SnapshotFile {
    time: String,
    tree: ContentId,
    paths: Option<Vec<String>>,
    tags: Option<Vec<String>>,
    #[serde(default)]
    summary: Value,
}

impl BackupList {
    /// The last regular backup, if it is of an earlier volume with this name.
    #[must_use]
    pub fn of_earlier_volume(&self, created_ms: u64) -> Option<&BackupSnapshot> {
        let last = self.all.iter().rfind(|item| !item.is_after_empty_start && !item.is_foreign);
        last.filter(|last| last.created_ms.is_some_and(|other| other != created_ms))
    }

    /// The first few unreadable files, for a message; `None` if there are none.
    #[must_use]
    pub fn name_unreadable(&self) -> Option<String> {
        (!self.unreadable.is_empty()).then(|| summarize_names(&self.unreadable))
    }
}

impl fmt::Display for BackupSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.8} of {}", self.id.to_string(), Timestamp(self.time_ms))
    }
}

impl Repository {
    /// `true` unless the backup is known to come from this cluster, or from a copy of it.
    #[must_use]
    pub fn is_from_other_cluster(&self, snapshot: &BackupSnapshot) -> bool {
        self.lineage.cluster.is_some() && snapshot.cluster != self.lineage.cluster
    }

    /// The backups that Shoal has made of a volume.
    pub fn snapshots(&self, volume: &str) -> io::Result<BackupList> {
        let files = self.documents::<SnapshotFile>(SNAPSHOTS)?;
        let mut unreadable: Vec<String> =
            files.unreadable.iter().map(|item| path(item.0)).collect();
        let mut found = Vec::new();
        let mut neighbors = std::collections::BTreeSet::new();
        for (id, _, file) in files.read {
            let tags = file.tags.unwrap_or_default();
            let relation = match file.paths.as_deref() {
                Some([path]) if tags.iter().any(|tag| tag == TAG) => {
                    let relation = self.owner.relation(volume, path, &tags);
                    if relation.is_none() {
                        neighbors.insert(path.trim_start_matches('/').to_owned());
                    }
                    relation
                }
                _ => None,
            };
            let Some(relation) = relation else { continue };
            let Ok(time) = file.time.parse::<jiff::Timestamp>() else {
                unreadable.push(path(id));
                continue;
            };
            let group = tags.iter().filter_map(|tag| tag.strip_prefix(GROUP_TAG));
            let snapshot = BackupSnapshot {
                id,
                time_ms: time.as_millisecond().try_into().unwrap_or(0),
                size_bytes: file.summary["total_bytes_processed"].as_u64().unwrap_or(0),
                added_bytes: file.summary["data_added_packed"].as_u64().unwrap_or(0),
                is_after_empty_start: tags.iter().any(|tag| tag == EMPTY_START_TAG),
                is_initial: tags.iter().any(|tag| tag == INITIAL_TAG),
                group: group.map(str::to_owned).collect(),
                created_ms: tags.iter().find_map(|tag| tag.strip_prefix(CREATED_TAG)?.parse().ok()),
                is_foreign: false,
                is_unrelated: false,
                is_own: true,
                cluster: tags.iter().find_map(|tag| Some(tag.strip_prefix(CLUSTER_TAG)?.into())),
                record: owner::record_in(&tags),
                incarnation: tags
                    .iter()
                    .find_map(|tag| tag.strip_prefix(INCARNATION_TAG)?.parse().ok()),
                tree: file.tree,
            };
            found.push((snapshot, relation));
        }

        let mut all = owner::resolve(found, self.lineage.latest_ms);
        all.sort_by_key(|snapshot| snapshot.time_ms);
        self.lineage.mark_foreign(&mut all);
        let neighbors = neighbors.into_iter().collect();
        let cluster = self.lineage.cluster.clone();
        Ok(BackupList { volume: volume.to_owned(), cluster, all, unreadable, neighbors })
    }

    /// The trees of all snapshots, including those that restic has made.
    pub(crate) fn roots(&self) -> io::Result<Vec<ContentId>> {
        let files = self.documents::<SnapshotFile>(SNAPSHOTS)?;
        let unreadable: Vec<String> = files.unreadable.iter().map(|item| path(item.0)).collect();
        if !unreadable.is_empty() {
            let names = summarize_names(&unreadable);
            return Err(invalid_data(format!(
                "cannot read {names}: repair or remove the damaged files"
            )));
        }
        Ok(files.read.iter().map(|(_, _, file)| file.tree).collect())
    }

    /// Writes a snapshot, reads it back, and gives it its ID.
    pub(crate) fn add_snapshot(
        &self,
        volume: &str,
        snapshot: BackupSnapshot,
    ) -> io::Result<BackupSnapshot> {
        let BackupSnapshot { time_ms, size_bytes, added_bytes, tree, .. } = snapshot;
        let mut tags = vec![TAG.to_owned()];
        tags.extend(snapshot.is_after_empty_start.then(|| EMPTY_START_TAG.to_owned()));
        tags.extend(snapshot.is_initial.then(|| INITIAL_TAG.to_owned()));
        tags.extend(snapshot.group.iter().map(|name| format!("{GROUP_TAG}{name}")));
        tags.extend(snapshot.created_ms.map(|created| format!("{CREATED_TAG}{created}")));
        tags.extend(snapshot.cluster.as_ref().map(|id| format!("{CLUSTER_TAG}{id}")));
        tags.extend(snapshot.incarnation.map(|own| format!("{INCARNATION_TAG}{own}")));
        tags.extend(self.owner.tags());
        let path = format!("/{}", self.owner.directory(volume));
        let file = json!({
            "time": base::time::format_rfc3339_ns(time_ms * 1_000_000), "tree": tree,
            "paths": [path], "hostname": TAG, "username": "root", "tags": tags,
            "summary": { "total_bytes_processed": size_bytes, "data_added_packed": added_bytes },
        });
        let id = self.put_document(SNAPSHOTS, &file)?;
        self.document::<SnapshotFile>(SNAPSHOTS, id)?;
        Ok(BackupSnapshot { id, ..snapshot })
    }
}

#[cfg(test)]
impl BackupSnapshot {
    pub(crate) fn example(time_ms: u64, is_after_empty_start: bool, group: &[&str]) -> Self {
        let id = ContentId::of(&time_ms.to_le_bytes());
        let group = group.iter().map(|name| (*name).to_owned()).collect();
        Self {
            id,
            time_ms,
            size_bytes: 0,
            added_bytes: 0,
            is_after_empty_start,
            is_initial: false,
            group,
            created_ms: None,
            is_foreign: false,
            is_unrelated: false,
            is_own: true,
            cluster: None,
            record: None,
            incarnation: None,
            tree: id,
        }
    }
}

pub(crate) fn path(id: ContentId) -> String {
    format!("{SNAPSHOTS}/{id}")
}

const SNAPSHOTS: &str = "snapshots";
const TAG: &str = "shoal";
const EMPTY_START_TAG: &str = "shoal-after-empty-start";
const INITIAL_TAG: &str = "shoal-initial";
const GROUP_TAG: &str = "shoal-with=";
const CLUSTER_TAG: &str = "shoal-cluster=";
const INCARNATION_TAG: &str = "shoal-incarnation=";
const CREATED_TAG: &str = "shoal-created=";
