//! The table of all services, with the indexes that spare the managers a scan of it.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use types::{Service, ServiceId, labels};

use crate::Snapshot;
use crate::visits::counted;

/// A property that few services have, and that some loop looks for.
///
/// Membership is decided in `apply`, so it never involves parsing a label. A class may therefore
/// include services whose label turns out to be invalid or switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceClass {
    /// It is global or rebalances, so it may want a task on any node.
    WatchesNodes,
    HasReasons,
    /// It waits for a task that may belong to another service.
    AwaitsOtherTask,
    HasMounts,
    FollowsTag,
    OneOff,
    /// Its update is held.
    Held,
    /// Its update is held, in progress or paused.
    Updating,
}

impl ServiceClass {
    const ALL: [Self; 8] = [
        Self::WatchesNodes,
        Self::HasReasons,
        Self::AwaitsOtherTask,
        Self::HasMounts,
        Self::FollowsTag,
        Self::OneOff,
        Self::Held,
        Self::Updating,
    ];

    fn includes(self, service: &Service) -> bool {
        let spec = &service.spec;
        match self {
            Self::WatchesNodes => {
                spec.mode.is_global()
                    || spec.labels.contains_key(labels::REBALANCE)
                    || service.rebalance.is_some_and(|balance| balance.moves > 0)
            }
            Self::HasReasons => !service.reasons.is_empty(),
            Self::AwaitsOtherTask => service.reasons.iter().any(|it| it.code.awaits_other_task()),
            Self::HasMounts => !spec.task.container.mounts.is_empty(),
            Self::FollowsTag => spec.labels.contains_key(labels::FOLLOW_TAG),
            Self::OneOff => spec.is_one_off(),
            Self::Held => service.hold().is_some(),
            Self::Updating => service.has_unfinished_update(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ServiceTable {
    pub(crate) by_id: OrdMap<ServiceId, Arc<Service>>,
    by_class: OrdSet<(ServiceClass, ServiceId)>,
    by_stack: OrdSet<(Arc<str>, ServiceId)>,
}

impl ServiceTable {
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn contains_key(&self, id: &ServiceId) -> bool {
        self.by_id.contains_key(id)
    }

    pub(crate) fn get(&self, id: &ServiceId) -> Option<&Arc<Service>> {
        self.by_id.get(id)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Arc<Service>> {
        counted(self.by_id.values())
    }

    /// Adds or replaces a service.
    pub(crate) fn insert(&mut self, service: Service) {
        let new = Arc::new(service);
        let old = self.by_id.insert(new.id, Arc::clone(&new));
        self.reindex(new.id, old.as_deref(), Some(&new));
    }

    pub(crate) fn remove(&mut self, id: &ServiceId) -> Option<Arc<Service>> {
        let old = self.by_id.remove(id)?;
        self.reindex(*id, Some(&old), None);
        Some(old)
    }

    fn reindex(&mut self, id: ServiceId, old: Option<&Service>, new: Option<&Service>) {
        for class in ServiceClass::ALL {
            let key = |service: &Service| class.includes(service).then_some((class, id));
            crate::index::rekey(&mut self.by_class, old.and_then(key), new.and_then(key));
        }

        let key = |service: &Service| Some((Arc::from(service.spec.stack()?), id));
        crate::index::rekey(&mut self.by_stack, old.and_then(key), new.and_then(key));
    }
}

impl Snapshot {
    /// The services of a class, ordered by ID.
    pub fn services_in(&self, class: ServiceClass) -> impl Iterator<Item = &Arc<Service>> {
        let range = (class, ServiceId::MIN)..=(class, ServiceId::MAX);
        counted(self.services.by_class.range(range)).filter_map(|(_, id)| self.service(*id))
    }

    /// The services of a stack, ordered by ID.
    pub fn services_of_stack(&self, name: &str) -> impl Iterator<Item = &Arc<Service>> + use<'_> {
        let name: Arc<str> = name.into();
        let range = (Arc::clone(&name), ServiceId::MIN)..=(name, ServiceId::MAX);
        counted(self.services.by_stack.range(range)).filter_map(|(_, id)| self.service(*id))
    }
}
