//! Checks that during any change, a service keeps as many containers running as its update settings
//! promise.

use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::{ServiceId, ServiceMode, ServiceSpec, SlotKey, TaskState, UpdateConfig, UpdateOrder};

/// The number of desired containers that each service has had running.
#[derive(Default)]
pub(crate) struct AvailabilityCheck(BTreeMap<ServiceId, u64>);

impl AvailabilityCheck {
    pub(crate) fn check(
        &mut self,
        view: &Snapshot,
        running: &[(usize, String)],
    ) -> Result<(), String> {
        // Ignore tasks on a node that has been silent for a while.
        if view.nodes().any(|node| node.is_lost()) {
            self.0.clear();
            return Ok(());
        }
        // A slot counts once, even while its task is being replaced. Tasks that should stop don't
        // count.
        let mut slots: BTreeMap<ServiceId, BTreeSet<SlotKey>> = BTreeMap::new();
        for (_, id) in running {
            let task = id.parse().ok().and_then(|id| view.task(id));
            if let Some(task) = task.filter(|task| task.desired == TaskState::Running) {
                slots.entry(task.service).or_default().extend(task.slot_key());
            }
        }
        for service in view.services() {
            let ServiceMode::Replicated(replicas) = service.spec.mode else { continue };
            let runs = slots.get(&service.id).map_or(0, BTreeSet::len) as u64;
            let had = self.0.entry(service.id).or_default();
            *had = if runs >= replicas { replicas } else { (*had).min(replicas) };
            let floor = had.saturating_sub(max_unavailable(&service.spec));
            if runs < floor {
                let name = &service.spec.name;
                return Err(format!("service {name} runs {runs} slots, fewer than {floor}"));
            }
        }
        Ok(())
    }
}

/// The number of tasks that may be down at the same time.
fn max_unavailable(spec: &ServiceSpec) -> u64 {
    let of = |config: &Option<UpdateConfig>| {
        let config = config.clone().unwrap_or_default();
        match (config.order, config.parallelism) {
            (UpdateOrder::StartFirst, _) => 0,
            (UpdateOrder::StopFirst | UpdateOrder::Auto, 0) => u64::MAX,
            (UpdateOrder::StopFirst | UpdateOrder::Auto, parallelism) => parallelism,
        }
    };
    of(&spec.update).max(of(&spec.rollback))
}
