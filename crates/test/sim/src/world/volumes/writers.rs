//! Lets the running containers write to their volumes, and checks that they may.

use std::collections::BTreeMap;

use base::Millis;
use interfaces::Clock as _;
use types::{NodeId, ServiceId, Slot, TaskId, VolumePhase};

use super::{STEP, World};

/// The nodes that run a service, each with the time at which its first container is paused.
type Writers = BTreeMap<NodeId, Option<Millis>>;

impl World {
    fn writers(&mut self) -> Result<BTreeMap<ServiceId, Writers>, String> {
        // A container may outlive the record of its task.
        let view = self.group.committed();
        self.task_services.extend(view.tasks_by_service().map(|task| (task.id, task.service)));

        let mut all = BTreeMap::<ServiceId, Writers>::new();
        for state in &self.hosts {
            for (id, pause_at) in state.host.running().iter().zip(state.host.pause_times()) {
                let service = id.parse().ok().and_then(|id: TaskId| self.task_services.get(&id));
                let service = service.ok_or_else(|| format!("container {id} has no task"))?;
                all.entry(*service).or_default().entry(state.node).or_insert(pause_at);
            }
        }
        Ok(all)
    }

    pub(super) fn check_writers(&mut self) -> Result<(), String> {
        let view = self.group.committed();
        for (id, writers) in self.writers()? {
            if writers.len() > 1 && !self.has_backups_only() {
                return Err(format!("two writers at {:?}: {writers:?}", self.clock.monotonic()));
            }

            let service = view.service(id).ok_or("a service has disappeared")?;
            for (name, _) in service.spec.followed_volumes(Slot::Replica(1)) {
                let volume = view.followed_volume(id, &name);
                let volume = volume.ok_or_else(|| format!("a task doesn't follow its {name}"))?;
                // Without a lease, a partitioned task keeps writing to data that is later retained.
                // Its node may even become the primary again before it has stopped that task.
                let owner = volume.primary.filter(|_| volume.phase != VolumePhase::Opening);
                for (node, pause_at) in &writers {
                    if !self.has_backups_only() || owner == Some(*node) {
                        self.disks.write(*node, volume.id, STEP, *pause_at)?;
                        self.disks.check_mount(*node, id, &name)?;
                    }
                }
            }
        }
        Ok(())
    }
}
