//! Remembers which services containers have lately looked up.
//!
//! In a large cluster, the managers send a service's changes first to the nodes that use it. The
//! list only grows until it expires, which bounds how often it is reported.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use types::ServiceId;

const SERVICES_MAX: usize = 64;
const LIFETIME: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(crate) struct UsedServices {
    list: watch::Sender<Vec<ServiceId>>,
    expires: Instant,
}

impl Default for UsedServices {
    fn default() -> Self {
        Self { list: watch::Sender::default(), expires: Instant::now() + LIFETIME }
    }
}

impl UsedServices {
    pub(crate) fn record(&mut self, service: ServiceId) {
        let now = Instant::now();
        if now >= self.expires {
            self.expires = now + LIFETIME;
            self.list.send_replace(Vec::new());
        }

        self.list.send_if_modified(|list| {
            let is_new = list.len() < SERVICES_MAX && !list.contains(&service);
            list.extend(is_new.then_some(service));
            is_new
        });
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
    async fn only_new_services_are_reported_and_only_up_to_a_limit() {
        let service = |number: usize| testkit::service_id(&format!("s{number}"));
        let mut used = UsedServices::default();
        let mut reports = used.subscribe();
        let mut is_reported = |number| {
            used.record(service(number));
            reports.borrow_and_update().has_changed()
        };

        assert!((0..SERVICES_MAX).all(&mut is_reported));
        assert!(!is_reported(0) && !is_reported(SERVICES_MAX));
        tokio::time::advance(LIFETIME).await;
        assert!(is_reported(SERVICES_MAX));
        assert_eq!(*reports.borrow(), [service(SERVICES_MAX)]);
    }
}
