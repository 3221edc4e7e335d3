//! Finds what users and issuers have changed between two snapshots, without any events.
//!
//! Two snapshots share the parts of their tables that are the same, so comparing them takes time in
//! proportion to the changes. They can be in either order, or from a dry run.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use types::{Record, RecordKey, SecretOrConfig, SecretOrConfigId, Service, ServiceId};

use crate::Snapshot;
use crate::visits::counted;

/// The services, secrets, configs and records of a snapshot. Unlike the snapshot, this keeps no
/// tasks in memory.
#[derive(Clone, Debug, Default)]
pub struct Definitions {
    services: OrdMap<ServiceId, Arc<Service>>,
    files: OrdMap<SecretOrConfigId, Arc<SecretOrConfig>>,
    records: OrdMap<RecordKey, Arc<Record>>,
}

impl Snapshot {
    #[must_use]
    pub fn definitions(&self) -> Definitions {
        Definitions {
            services: self.services.by_id.clone(),
            files: self.data.clone(),
            records: self.records.clone(),
        }
    }
}

/// Each method returns both versions of the objects that differ, and the only version of those that
/// one side lacks.
impl Definitions {
    pub fn changed_services<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Service> {
        differences(&self.services, &other.services)
    }

    pub fn changed_files<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = &'a SecretOrConfig> {
        differences(&self.files, &other.files)
    }

    pub fn changed_records<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Record> {
        differences(&self.records, &other.records)
    }
}

fn differences<'a, K: Ord, V: PartialEq>(
    one: &'a OrdMap<K, Arc<V>>,
    other: &'a OrdMap<K, Arc<V>>,
) -> impl Iterator<Item = &'a V> {
    let versions = counted(one.diff(other)).flat_map(|difference| match difference {
        DiffItem::Add(_, only) | DiffItem::Remove(_, only) => [Some(only), None],
        DiffItem::Update { old, new } => [Some(old.1), Some(new.1)],
    });
    versions.flatten().map(|version| &**version)
}
