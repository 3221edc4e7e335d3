//! Checks a task's bind sources, and reports the missing ones before they are created.
//!
//! From the first reports, the managers decide which sources hold the user's data.

use std::sync::Arc;

use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RuntimeError};
use types::{Mount, MountKind, TaskStatus};

use super::TaskLoop;

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Fails if a required source is missing, and keeps the runtime from creating one.
    pub(super) async fn check_bind_sources(
        &mut self,
        mounts: &mut [Mount],
    ) -> Result<(), RuntimeError> {
        let mut missing = Vec::new();
        for (index, mount) in (0_u32..).zip(mounts.iter_mut()) {
            let is_missing = mount.kind == MountKind::Bind
                && !self.node.runtime.has_bind_source(&mount.source).await;
            missing.extend(is_missing.then_some(index));

            if self.required_binds.contains(&index) {
                if is_missing {
                    return Err(missing_data(&mount.source));
                }
                mount.bind.get_or_insert_default().create_mountpoint = false;
            }
        }

        // After a restart of the daemon, the task would find the sources that it created itself.
        let is_first_check = self.status.missing_binds.is_none();
        if is_first_check && mounts.iter().any(|mount| mount.kind == MountKind::Bind) {
            let missing_binds = Some(Arc::new(missing));
            self.report(TaskStatus { missing_binds, ..self.status.clone() }).await;
        }
        Ok(())
    }
}

fn missing_data(source: &str) -> RuntimeError {
    let problem = format!(
        "{source} (it existed when the stack first used it, so Shoal doesn't create it: mount it, \
         or create it yourself to start without its data)"
    );
    RuntimeError::Failed { step: "bind source path does not exist", problem }
}
