//! The leader's loop that judges updates, scales services by load, and lets them sleep.
//!
//! It has no timer unless a service uses one of these features. Waking never waits for the timer.

use std::collections::BTreeSet;
use std::time::Duration;

use dispatch::{LiveLoad, LoadMonitor};
use futures::StreamExt as _;
use interfaces::{ChangeBatch, Clock};
use state::{Change, ChangeAuthor, StateEvent, StoredObject};
use tokio::time::{MissedTickBehavior, interval};
use types::ServiceId;

use super::ClusterApi;

const TICK: Duration = Duration::from_secs(1);
const WRITES_AT_ONCE: usize = 64;

type Services = BTreeSet<ServiceId>;

impl ClusterApi {
    /// Runs until the store stops, and works only while this manager leads.
    pub async fn follow_load(&self) {
        let restarts = || self.restarts("load", StoredObject::Cluster);
        self.while_leading(|| restarts().run(|| self.monitor_load())).await;
    }

    /// Returns the current measurements of a service. Only the leader has any.
    #[must_use]
    pub fn live_load(&self, id: ServiceId) -> LiveLoad {
        let view = self.snapshot();
        let Some(service) = view.service(id) else { return LiveLoad::default() };
        self.dispatcher.load.monitor.lock().live(&view, service, self.clock.monotonic())
    }

    async fn monitor_load(&self) {
        let load = &self.dispatcher.load;
        let mut events = self.watch();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut monitored = Services::new();
        let mut due = self.changed_services(&ChangeBatch::Resync);
        loop {
            let changes = self.decide_by_load(due, &mut monitored);
            let store = |(service, change)| self.store_load_decision(service, change);
            futures::stream::iter(changes).for_each_concurrent(WRITES_AT_ONCE, store).await;

            let is_service = |event: &StateEvent| matches!(event, StateEvent::Service(_));
            due = tokio::select! {
                biased;
                _ = ticks.tick(), if !monitored.is_empty() => monitored.clone(),
                () = load.newly_used.notified() => load.monitor.lock().take_newly_used(),
                batch = events.next_matching(is_service) => match batch {
                    ChangeBatch::Closed => return,
                    batch => self.changed_services(&batch),
                },
            };
        }
    }

    fn changed_services(&self, batch: &ChangeBatch) -> Services {
        let ChangeBatch::Events(entries) = batch else {
            return self.snapshot().services().map(|service| service.id).collect();
        };
        let service = |event: &StateEvent| match event {
            StateEvent::Service(id) => Some(*id),
            _ => None,
        };
        entries.iter().flat_map(|entry| entry.iter()).filter_map(service).collect()
    }

    /// Returns each change with its service's name, and keeps `monitored` up to date.
    fn decide_by_load(&self, due: Services, monitored: &mut Services) -> Vec<(String, Change)> {
        let view = self.snapshot();
        let mut changes = Vec::new();
        for id in due {
            view.isolate("load-decision", id, || {
                let mut monitor = self.dispatcher.load.monitor.lock();
                let service = view.service(id).filter(|it| LoadMonitor::is_needed_for(&view, it));
                let Some(service) = service else {
                    monitored.remove(&id);
                    return monitor.forget_service(id);
                };

                monitored.insert(id);
                let change = monitor.decide(&view, service, self.clock.monotonic(), self.now());
                changes.extend(change.map(|change| (service.spec.name.clone(), change)));
            });
        }
        changes
    }

    async fn store_load_decision(&self, service: String, change: Change) {
        let stored = self.store_changes(ChangeAuthor::Orchestrator, "", vec![change]).await;
        if let Err(fault) = stored {
            // Usually a deploy came first. The next tick decides again.
            tracing::debug!(%service, %fault, "cannot store a decision that is based on load");
        }
    }
}
