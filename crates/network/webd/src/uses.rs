//! Combines the proxy's requests with the node's other uses of services that may sleep.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use types::ServiceId;
use types::delivery::ServiceUse;

#[derive(Default)]
pub(crate) struct Uses {
    sources: Mutex<Sources>,
    combined: watch::Sender<ServiceUse>,
}

#[derive(Default)]
struct Sources {
    proxied: ServiceUse,
    guards: BTreeMap<ServiceId, usize>,
}

/// A service counts as used until this is dropped.
pub struct AwakeGuard {
    uses: Arc<Uses>,
    service: ServiceId,
}

impl Uses {
    pub(crate) fn subscribe(&self) -> watch::Receiver<ServiceUse> {
        self.combined.subscribe()
    }

    pub(crate) fn set_proxied(&self, proxied: ServiceUse) {
        self.edit(|sources| sources.proxied = proxied);
    }

    pub(crate) fn keep_awake(self: Arc<Self>, service: ServiceId) -> AwakeGuard {
        self.edit(|sources| *sources.guards.entry(service).or_default() += 1);
        AwakeGuard { uses: self, service }
    }

    fn edit(&self, edit: impl FnOnce(&mut Sources)) {
        let mut sources = self.sources.lock();
        edit(&mut sources);
        sources.guards.retain(|_, count| *count > 0);

        let mut current = sources.proxied.clone();
        for (service, is_used) in &mut current {
            *is_used |= sources.guards.contains_key(service);
        }
        self.combined.send_if_modified(|known| std::mem::replace(known, current) != *known);
    }
}

impl Drop for AwakeGuard {
    fn drop(&mut self) {
        self.uses.edit(|sources| _ = sources.guards.entry(self.service).and_modify(|it| *it -= 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_used_until_its_last_guard_is_dropped() {
        let uses = Arc::new(Uses::default());
        let is_used = || uses.subscribe().borrow()[&ServiceId::MAX];
        let [first, second] = [(); 2].map(|()| Arc::clone(&uses).keep_awake(ServiceId::MAX));
        uses.set_proxied([(ServiceId::MAX, false)].into());

        drop(first);
        assert!(is_used());
        drop(second);
        assert!(!is_used());
    }
}
