//! Waits for a task's CSI volumes, and turns their mounts into bind mounts or devices.

use std::sync::Arc;

use base::Millis;
use interfaces::Clock;
use interfaces::csi::CsiMount;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RuntimeError};
use interfaces::runtime_errors::{faulted, refused};
use types::{BindOptions, ContainerSpec, DeviceMapping, Mount, MountKind, TaskStatus};

use super::{StepOutcome, TaskLoop, is_wanted};

/// Long enough for a cloud to detach a disk from another node and attach it here, with retries.
const MOUNT_WAIT_MAX: Millis = Millis::from_secs(600);
const STEP: &str = "cannot mount a cluster volume";

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Returns the volumes in the order of their mounts. They stay mounted while the result exists.
    pub(super) async fn mount_csi_volumes(&mut self) -> Result<Vec<CsiMount>, RuntimeError> {
        let node = Arc::clone(&self.node);
        let spec = Arc::clone(&self.spec);
        let mut mounted = Vec::new();
        for (index, mount) in spec.container.csi_mounts() {
            let mounter = node.csi.as_ref().ok_or_else(|| refused(STEP, "it is not supported"))?;
            if self.status.state < types::TaskState::Ready {
                let message = Some(format!("waiting for cluster volume {}", mount.source).into());
                self.report(TaskStatus { message, ..self.status.clone() }).await;
            }

            let deadline = Millis(node.clock.monotonic().0 + MOUNT_WAIT_MAX.0);
            tokio::select! {
                biased;
                result = mounter.mount(self.identity.id, index, !mount.read_only) => {
                    mounted.push(result.map_err(|fault| faulted(STEP, fault))?);
                }
                () = node.clock.sleep_until(deadline) => {
                    let problem = format!("{} was not ready within 10 minutes", mount.source);
                    return Err(refused(STEP, problem));
                }
            }
        }
        Ok(mounted)
    }

    /// Checks that the task may still use its volumes, and keeps them mounted until it has started.
    pub(super) async fn hold_csi_volumes(&mut self) -> Result<Vec<CsiMount>, StepOutcome> {
        let mut wanted = self.wanted.clone();
        tokio::select! {
            biased;
            mounted = self.mount_csi_volumes() => mounted.map_err(StepOutcome::Failed),
            _ = wanted.wait_for(|wanted| !is_wanted(*wanted)) => Err(StepOutcome::Cancelled),
        }
    }
}

/// Replaces each mount of type `cluster` with its entry in `mounted`.
pub(super) fn substitute(spec: &mut ContainerSpec, mounted: &[CsiMount]) {
    let wanted: Vec<Mount> =
        spec.mounts.extract_if(.., |it| it.kind == MountKind::Cluster).collect();
    for (mount, volume) in wanted.into_iter().zip(mounted) {
        let source = volume.path.display().to_string();
        if volume.is_block {
            spec.host.devices.push(DeviceMapping {
                path_on_host: source,
                path_in_container: mount.target,
                cgroup_permissions: if mount.read_only { "r" } else { "rw" }.to_owned(),
            });
        } else {
            let bind = Some(BindOptions { propagation: "rprivate".into(), ..Default::default() });
            spec.mounts.push(Mount { kind: MountKind::Bind, source, bind, ..mount });
        }
    }
}
