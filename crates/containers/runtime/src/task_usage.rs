//! Reads the resource usage of all tasks on the node at once, for the metrics.

use crate::ContainerRuntime;
use crate::container::{Container, Phase};
use crate::usage::{CgroupDirs, ContainerUsage};

#[derive(Clone, Debug)]
pub struct TaskUsage {
    pub task: String,
    pub service: String,
    /// Empty unless the task is running.
    pub usage: ContainerUsage,
    pub oom_kills: u64,
}

impl ContainerRuntime {
    /// Includes the tasks that have ended, and whose containers are still there. This blocks.
    #[must_use]
    pub fn task_usage(&self) -> Vec<TaskUsage> {
        let cgroups = &self.inner.cgroups;
        let measure = |container: &Container| {
            let record = &container.record;
            let task = record.task().filter(|_| !crate::one_off::is_one_off(record))?;
            let service = record.shown.labels.get("com.docker.swarm.service.name")?.clone();
            let (usage, oom_kills) = match container.phase() {
                Phase::Running { .. } => {
                    (CgroupDirs::usage(cgroups, &record.cgroup), cgroups.oom_kills(&record.cgroup))
                }
                Phase::Exited(exit) => (ContainerUsage::default(), exit.oom.into()),
                _ => (ContainerUsage::default(), 0),
            };
            Some(TaskUsage { task: task.id.to_string(), service, usage, oom_kills })
        };
        self.inner.all_containers().iter().filter_map(|it| measure(it)).collect()
    }
}
