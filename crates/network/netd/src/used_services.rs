//! Remembers the services that containers have looked up most recently.
//!
//! In a large cluster, the managers send a service's changes first to the nodes that use it. Each
//! change of the list causes a heartbeat, so a full list can only change at a limited rate.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use types::ServiceId;

const SERVICES_MAX: usize = 64;
/// One service is replaced in this time on average.
const REPLACEMENT_PERIOD: Duration = Duration::from_secs(1);
/// After a quiet time, the whole list can be replaced at once.
const REPLACEMENT_BURST: u32 = SERVICES_MAX as u32;

#[derive(Debug, Default)]
pub(crate) struct UsedServices {
    last_used: BTreeMap<ServiceId, Instant>,
    /// When the replacements so far would have ended at the average rate.
    paid_until: Option<Instant>,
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
            let paid_until = self.paid_until.map_or(now, |at| at.max(now));
            if paid_until >= now + REPLACEMENT_PERIOD * REPLACEMENT_BURST {
                return;
            }
            self.paid_until = Some(paid_until + REPLACEMENT_PERIOD);

            if let Some((&oldest, _)) = self.last_used.iter().min_by_key(|(_, at)| **at) {
                self.last_used.remove(&oldest);
            }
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

    fn service(number: usize) -> ServiceId {
        testkit::service_id(&format!("s{number}"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_service_displaces_the_one_that_has_been_idle_longest() {
        let mut used = UsedServices::default();
        let mut reports = used.subscribe();
        let mut is_reported = |number| {
            used.record(service(number));
            reports.borrow_and_update().has_changed()
        };

        assert!((0..SERVICES_MAX).all(&mut is_reported));
        assert!(!is_reported(0));

        tokio::time::advance(Duration::from_secs(10)).await;
        assert!(!(1..SERVICES_MAX).any(&mut is_reported));
        assert!(is_reported(SERVICES_MAX));

        let mut expected = Vec::from_iter((1..=SERVICES_MAX).map(service));
        expected.sort();
        assert_eq!(*reports.borrow(), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn looking_up_many_services_in_turn_causes_one_report_a_second() {
        let mut used = UsedServices::default();
        let mut reports = used.subscribe();
        let mut reports_per_minute = [0; 2];
        for lookup in 0..1_200 {
            used.record(service(lookup % 200));
            let is_reported = reports.borrow_and_update().has_changed();
            reports_per_minute[lookup / 600] += u32::from(is_reported);
            tokio::time::advance(Duration::from_millis(100)).await;
        }

        assert_eq!(reports_per_minute[1], 60);
    }
}
