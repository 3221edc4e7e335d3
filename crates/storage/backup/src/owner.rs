//! Tells a volume's backups from those of other volumes with the same name in one repository.
//!
//! Volumes that exist at the same time have different paths, so that an earlier release never sees
//! a namesake's backups. A later volume can get the same path, so tags also name the owner.

use types::Volume;

use crate::BackupSnapshot;

const VOLUME_TAG: &str = "shoal-volume=";
const SERVICE_TAG: &str = "shoal-service=";

/// The volume record on whose behalf backups are written, listed and expired.
#[derive(Clone, Debug, Default)]
pub struct BackupOwner {
    pub(crate) id: Option<String>,
    qualifier: String,
    services: Vec<String>,
}

/// What a backup has to do with the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    Own,
    /// It has the owner's path, and is from a release that didn't name owners.
    Untagged,
    /// It is of a volume that this one may have replaced, but which may still need the backup.
    Earlier,
    /// Another service's volume had the same path.
    Unrelated,
}

impl BackupOwner {
    #[must_use]
    pub fn of(volume: &Volume) -> Self {
        Self {
            id: Some(volume.id.to_string()),
            qualifier: volume.qualifier.clone(),
            services: volume.owners.clone(),
        }
    }

    /// The name of the top directory in its backups.
    pub(crate) fn directory(&self, volume: &str) -> String {
        Volume::key_of(volume, &self.qualifier)
    }

    pub(crate) fn tags(&self) -> impl Iterator<Item = String> {
        let services = self.services.iter().map(|name| format!("{SERVICE_TAG}{name}"));
        self.id.iter().map(|id| format!("{VOLUME_TAG}{id}")).chain(services)
    }

    /// `None` for a backup that the owner doesn't list.
    pub(crate) fn relation(&self, volume: &str, path: &str, tags: &[String]) -> Option<Relation> {
        let directory = path.strip_prefix('/')?;
        let values = |key: &'static str| tags.iter().filter_map(move |tag| tag.strip_prefix(key));
        let is_owner = |name: &str| self.services.iter().any(|own| own == name);
        let has_services = values(SERVICE_TAG).next().is_some();

        if directory != self.directory(volume) {
            let is_namesake = directory.split(Volume::KEY_SEPARATOR).next() == Some(volume);
            let is_earlier = is_namesake && has_services && values(SERVICE_TAG).all(is_owner);
            return is_earlier.then_some(Relation::Earlier);
        }

        let is_same_record = self.id.is_some() && record_in(tags) == self.id;
        Some(if is_same_record || values(SERVICE_TAG).any(is_owner) {
            Relation::Own
        } else if !has_services {
            Relation::Untagged
        } else if self.services.is_empty() {
            Relation::Earlier
        } else {
            Relation::Unrelated
        })
    }
}

/// Returns the ID of the volume record that a backup's tags name.
pub(crate) fn record_in(tags: &[String]) -> Option<String> {
    tags.iter().find_map(|tag| Some(tag.strip_prefix(VOLUME_TAG)?.to_owned()))
}

/// Decides which backups the owner may restore by default, and which it may remove. `latest_ms` is
/// the time of the last backup in its record.
pub(crate) fn resolve(
    found: Vec<(BackupSnapshot, Relation)>,
    latest_ms: Option<u64>,
) -> Vec<BackupSnapshot> {
    let times = |wanted: Relation| {
        found.iter().filter(move |(_, relation)| *relation == wanted).map(|(it, _)| it.time_ms)
    };
    // If its services had another path, the untagged backups are of the volume that had this one.
    let owns_untagged = times(Relation::Earlier).next().is_none()
        || times(Relation::Untagged).any(|time| Some(time) == latest_ms);
    let is_own = |relation: Relation| {
        relation == Relation::Own || relation == Relation::Untagged && owns_untagged
    };
    // The backups of an earlier volume stand in only until this one has a regular backup.
    let has_regular =
        found.iter().any(|(it, relation)| is_own(*relation) && !it.is_after_empty_start);

    let mark = |(snapshot, relation): (BackupSnapshot, Relation)| BackupSnapshot {
        is_own: is_own(relation),
        is_unrelated: !is_own(relation) && (has_regular || relation != Relation::Earlier),
        ..snapshot
    };
    found.into_iter().map(mark).collect()
}
