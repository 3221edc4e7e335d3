//! A scenario without host failures, in which services are updated and the leader changes all the
//! time. It checks that no service ever has fewer containers than its settings allow.

use std::sync::Arc;

use base::Millis;
use interfaces::Clock as _;
use state::Change;
use tokio::time::{Duration, sleep};
use types::{ServiceId, UpdateOrder};

use super::World;
use super::users::{for_rollback, spec};

const STEPS: u64 = 8;
const STEP_MAX: Millis = Millis::from_secs(12);
/// Containers start and stop within tens of milliseconds.
const CHECK_PERIOD: Duration = Duration::from_millis(20);

impl World {
    pub(super) async fn maintain(&mut self) -> Result<(), String> {
        for _ in 0..3 {
            self.create_replicated().await;
        }
        for _ in 0..STEPS {
            match self.random.random_below(9) {
                0..=3 => self.update_image().await,
                4 => self.roll_back().await,
                5 => self.rebalance().await,
                _ => self.set_availability().await,
            }
            let end = self.clock.monotonic().0 + self.random.random_below(STEP_MAX.0);
            while self.clock.monotonic().0 < end {
                sleep(CHECK_PERIOD).await;
                self.replace_leader_when_due().await;
                if self.looks.is_multiple_of(10) {
                    self.check(true)?;
                }
                self.looks += 1;
                self.floors.check(&self.group.committed(), &self.seen().0)?;
            }
        }
        self.settle().await
    }

    async fn create_replicated(&mut self) {
        self.names += 1;
        let mut spec = spec(format!("s{}", self.names), 1 + self.random.random_below(5), "app:1");
        let mut config = self.random_update_config();
        if self.random.random_below(3) > 0 {
            config.order = UpdateOrder::StartFirst;
        }
        spec.update = Some(config.clone());
        spec.rollback = Some(for_rollback(config));
        let id = ServiceId(self.random.generate());
        while !self.write(Change::CreateService { id, spec: Arc::new(spec.clone()) }).await
            && self.group.committed().service(id).is_none()
        {}
        self.known.insert(id);
    }

    /// Updates to another image. Where the old task keeps running until the new one starts, the
    /// image may be broken.
    async fn update_image(&mut self) {
        let Some(id) = self.any_service() else { return };
        let Some(service) = self.group.committed().service(id).cloned() else { return };
        let mut spec = (*service.spec).clone();
        let starts_first =
            spec.update.as_ref().is_some_and(|config| config.order == UpdateOrder::StartFirst);
        let is_bad = starts_first && self.random.random_below(4) == 0;
        spec.task.container.args = if is_bad { vec!["exit 1".into()] } else { Vec::new() };
        spec.task.container.image = format!("app:{}", self.random.random_below(100));
        let expect = service.meta.spec_version;
        self.write(Change::UpdateService { id, expect, spec: Arc::new(spec) }).await;
    }

    /// Replaces the leader occasionally, or at the log entry that the plan specifies.
    async fn replace_leader_when_due(&mut self) {
        let is_due = match self.plan.leader_lost_at {
            Some(entry) => self.faults == 0 && self.group.committed().index() >= entry,
            None => self.random.random_below(150) == 0,
        };
        let Some(leader) = self.group.leader().filter(|_| is_due) else { return };
        self.faults += 1;
        self.stop_manager(leader);
        sleep(Duration::from_millis(self.random.random_below(1_500))).await;
        self.start_manager(leader);
    }
}
