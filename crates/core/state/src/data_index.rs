//! Finds the services whose tasks may write to some data, without reading any others.
//!
//! Revisions are indexed, rather than specs, because tasks outlive their version and their service.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdSet;
use types::writable_data::DataName;
use types::{Revision, ServiceId};

use crate::Snapshot;
use crate::visits::counted;

type Entries = OrdSet<(Arc<str>, ServiceId, u64)>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DataIndex {
    by_name: Entries,
    /// A source with placeholders has a name for each slot, so only its start is known.
    by_prefix: Entries,
}

impl DataIndex {
    fn edit(&mut self, revision: &Revision, edit: impl Fn(&mut Entries, &str)) {
        let container = &revision.spec.container;
        for data in container.writable_data("", 0) {
            let source = container.mounts.get(data.mount as usize).map(|mount| &mount.source);
            if let Some((prefix, _)) = source.and_then(|source| source.split_once("{{")) {
                edit(&mut self.by_prefix, prefix);
            }
            edit(&mut self.by_name, text(&data.name));
        }
    }
}

impl Snapshot {
    /// The services, removed ones too, with a revision that may write to the data. A few of them
    /// may turn out not to.
    #[must_use]
    pub fn services_mounting(&self, name: &DataName) -> BTreeSet<ServiceId> {
        let DataIndex { by_name, by_prefix } = &self.data_index;
        let name = text(name);
        let mut found = BTreeSet::from_iter(services_with(by_name, name));
        if !by_prefix.is_empty() {
            let prefixes = name.char_indices().map(|(end, _)| &name[..end]);
            found.extend(prefixes.flat_map(|prefix| services_with(by_prefix, prefix)));
        }
        found
    }

    pub(crate) fn store_revision(&mut self, revision: Revision) {
        let Revision { service, number, .. } = revision;
        self.drop_revision((service, number));
        self.data_index.edit(&revision, |entries, text| {
            entries.insert((text.into(), service, number));
        });
        self.revisions.insert((service, number), Arc::new(revision));
    }

    pub(crate) fn drop_revision(&mut self, key: (ServiceId, u64)) {
        if let Some(revision) = self.revisions.remove(&key) {
            self.data_index.edit(&revision, |entries, text| {
                entries.remove(&(text.into(), key.0, key.1));
            });
        }
    }
}

fn services_with<'a>(
    entries: &'a Entries,
    text: &str,
) -> impl Iterator<Item = ServiceId> + use<'a> {
    let text: Arc<str> = text.into();
    let range = (Arc::clone(&text), ServiceId::MIN, 0)..=(text, ServiceId::MAX, u64::MAX);
    counted(entries.range(range)).map(|(_, service, _)| *service)
}

fn text(name: &DataName) -> &str {
    let (DataName::Volume(text) | DataName::Directory(text) | DataName::Share(text)) = name;
    text
}
