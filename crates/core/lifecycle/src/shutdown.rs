//! Orders a node's tasks for a shutdown of the host, so that an application stops before the
//! database that it depends on.

use std::collections::BTreeSet;

use types::{ServiceSpec, TaskId};

/// A task that has not stopped yet.
#[derive(Clone, Debug)]
pub struct LiveTask {
    pub id: TaskId,
    /// Only the service's name and labels are read.
    pub service: ServiceSpec,
}

/// Returns the tasks that no other live task depends on. If the dependencies form a cycle, that is
/// all of them.
#[must_use]
pub fn tasks_to_stop(live: &[LiveTask]) -> Vec<TaskId> {
    let mut needed = BTreeSet::new();
    for task in live {
        for dependency in task.service.dependencies() {
            needed.extend(task.service.dependency_candidates(&dependency));
        }
    }
    let free = live.iter().filter(|task| !needed.contains(&task.service.name));
    let free: Vec<TaskId> = free.map(|task| task.id).collect();
    if free.is_empty() { live.iter().map(|task| task.id).collect() } else { free }
}

#[cfg(test)]
mod tests {
    use types::labels;

    use super::*;

    fn task(number: u128, name: &str, depends_on: &str) -> LiveTask {
        let labels = [(labels::STACK, "shop"), (labels::DEPENDS_ON, depends_on)];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let service = ServiceSpec { name: name.into(), labels, ..ServiceSpec::default() };
        LiveTask { id: TaskId(base::Id::from_u128(number).unwrap()), service }
    }

    #[test]
    fn a_task_stops_before_those_it_depends_on() {
        let live = [task(1, "shop_web", "api"), task(2, "shop_api", "db"), task(3, "shop_db", "")];
        for first in 0..live.len() {
            assert_eq!(tasks_to_stop(&live[first..]), [live[first].id]);
        }
    }

    #[test]
    fn a_cycle_stops_at_once() {
        let live = [task(1, "shop_a", "b"), task(2, "shop_b", "a")];
        assert_eq!(tasks_to_stop(&live), [live[0].id, live[1].id]);
    }
}
