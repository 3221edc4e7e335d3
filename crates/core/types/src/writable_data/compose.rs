//! Makes the claim of a Compose project's container from its labels.

use std::path::Path;

use super::{Audience, Claim, DataName, DataSharing, Sharing, Writer, WriterGroup};
use crate::Labels;
use crate::labels::{
    COMPOSE_DIR, COMPOSE_HASH, COMPOSE_NUMBER, COMPOSE_PROJECT, COMPOSE_SERVICE, DATA_SHARING,
    STACK,
};

impl Claim {
    /// `mounts` has the source of each writable mount, its data, and the labels of its volume.
    /// Returns `None` if the container belongs to no project.
    ///
    /// Docker Compose declares nothing. But it labels the volumes that it creates, and resolves
    /// relative paths against the project's directory, so these count as the project's own. So do
    /// the volumes of a stack with the project's name, which come from the same file.
    #[must_use]
    pub fn of_compose_container<'a>(
        labels: &Labels,
        mounts: impl IntoIterator<Item = (&'a str, &'a DataName, &'a Labels)>,
    ) -> Option<Self> {
        // An image that Compose has built passes on the project and the service, but has no hash.
        let project = labels.get(COMPOSE_PROJECT).filter(|_| labels.contains_key(COMPOSE_HASH))?;
        let service = labels.get(COMPOSE_SERVICE)?;

        let declared = labels.get(DATA_SHARING).and_then(|it| serde_json::from_str(it).ok());
        let mut sharing: DataSharing = declared.unwrap_or_default();
        for (source, name, volume_labels) in mounts {
            let is_own = match name {
                DataName::Directory(path) => {
                    labels.get(COMPOSE_DIR).is_some_and(|dir| Path::new(path).starts_with(dir))
                }
                _ => [COMPOSE_PROJECT, STACK]
                    .iter()
                    .any(|key| volume_labels.get(*key) == Some(project)),
            };
            let audience = if is_own { Audience::Peers } else { Audience::Outsiders };
            sharing.entry(source.to_owned()).or_insert(Sharing { audience, ..Sharing::default() });
        }

        let group = Some(WriterGroup::Project(project.clone()));
        Some(Self {
            owner: format!("{project}/{service}"),
            writer: Writer { name: service.clone(), group, shares_all: Writer::has_label(labels) },
            slot: labels.get(COMPOSE_NUMBER).and_then(|it| it.parse().ok()).unwrap_or(0),
            sharing,
            ..Self::default()
        })
    }
}
