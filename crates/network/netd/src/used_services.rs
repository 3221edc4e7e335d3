//! Remembers which services containers have lately looked up.
//!
//! In a large cluster, the managers send a service's changes first to the nodes that use it. Each
//! change of the list causes a heartbeat, so a service only gives way once it has been idle.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use types::ServiceId;

const SERVICES_MAX: usize = 64;
const IDLE_MIN: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct UsedServices {
    last_used: BTreeMap<ServiceId, Instant>,
    list: watch::Sender<Vec<ServiceId>>,
}

impl UsedServices {
    pub(crate) fn record(&mut self, service: ServiceId) {
        let now = Instant::now();
        if let Some(last_used) = self.last_used.get_mut(&service) {
            *last_used = now;
            return;
        }

        if self.last_used.len() >= SERVICES_MAX {
            let oldest = self.last_used.iter().min_by_key(|(_, at)| **at);
            let Some((&idle, _)) = oldest.filter(|(_, at)| now >= **at + IDLE_MIN) else { return };
            self.last_used.remove(&idle);
        }
        self.last_used.insert(service, now);
        self.list.send_replace(self.last_used.keys().copied().collect());
    }

    /// A list that isn't empty counts as a change at once.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Vec<ServiceId>> {
        let mut receiver = self.list.subscribe();
        if !receiver.borrow().is_empty() {
            receiver.mark_changed();
        }
        receiver
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_service_only_displaces_an_idle_one() {
        let service = |number: usize| testkit::service_id(&format!("s{number}"));
        let mut used = UsedServices::default();
        let mut reports = used.subscribe();
        let mut is_reported = |number| {
            used.record(service(number));
            reports.borrow_and_update().has_changed()
        };

        assert!((0..SERVICES_MAX).all(&mut is_reported));
        assert!(!is_reported(0) && !is_reported(SERVICES_MAX));

        tokio::time::advance(Duration::from_secs(10)).await;
        assert!(!(1..SERVICES_MAX).any(&mut is_reported));
        assert!(is_reported(SERVICES_MAX));
        assert!(!is_reported(SERVICES_MAX + 1));

        let mut expected = Vec::from_iter((1..=SERVICES_MAX).map(service));
        expected.sort();
        assert_eq!(*reports.borrow(), expected);
    }
}
