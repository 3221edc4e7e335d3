//! Maps task IDs to the 64-digit container IDs that Docker's clients expect, and back.
//!
//! The mapping is reversible, so any manager can find the task from a container ID.

use base::Id;

use crate::{NetworkId, TaskId};

/// The id of a task's container.
#[must_use]
pub fn container_id(task: TaskId) -> String {
    format!("{0:032x}{0:032x}", task.0.as_u128())
}

/// The first 12 characters of [`container_id`].
#[must_use]
pub fn short_container_id(task: TaskId) -> String {
    hex::encode(&task.0.to_bytes()[..6])
}

/// Like [`container_id`], from the node's internal name for the container. That is the task ID if
/// there is a task.
#[must_use]
pub fn container_id_for_name(name: &str) -> String {
    name.parse().map_or_else(|_| name.to_owned(), container_id)
}

/// The id of a container's endpoint on a network, by a node's own name for the container.
#[must_use]
pub fn endpoint_id(name: &str, network: NetworkId) -> String {
    // Multiplying by an odd factor is reversible, and makes the short ID differ from the
    // container's.
    const FACTOR: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let container = name.parse::<TaskId>().map_or(0, |task| task.0.as_u128());
    let first = (container ^ network.0.as_u128()).wrapping_mul(FACTOR);
    format!("{first:032x}{:032x}", container.wrapping_mul(FACTOR))
}

/// Returns the task for a container ID or a prefix of one.
#[must_use]
pub fn task_of_container(id: &str) -> Option<TaskId> {
    let digits =
        id.get(..32).filter(|digits| id.len() <= 64 && id[32..] == digits[..id.len() - 32])?;
    let number = u128::from_str_radix(digits, 16).ok()?;
    Id::from_u128(number).map(TaskId)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_found_by_its_containers_id() {
        let id = container_id(TaskId::MAX);
        assert_eq!((id.len(), task_of_container(&id)), (64, Some(TaskId::MAX)));
        assert_eq!(task_of_container(&id[..40]), Some(TaskId::MAX));
        assert_eq!(container_id_for_name(&TaskId::MAX.to_string()), id);
        assert_eq!(
            (container_id_for_name("own"), task_of_container("own")),
            ("own".to_owned(), None)
        );
    }
}
