//! Warns about settings that a replicated or backed-up volume overrides, or can't serve.

use state::Snapshot;
use types::{ServiceMode, ServiceSpec, UpdateOrder};

#[must_use]
pub fn writer_warnings(view: &Snapshot, spec: &ServiceSpec) -> Vec<String> {
    let mounts = spec.task.container.mounts.iter();
    let protected =
        mounts.filter(|it| it.may_be_writable_data() && view.is_protected_mount(spec, it, 1));

    let mut warnings = Vec::new();
    let mut configs = spec.update.iter().chain(&spec.rollback);
    if !spec.mode.is_job() && configs.any(|config| config.order == UpdateOrder::StartFirst) {
        warnings.extend(protected.clone().next().map(|mount| {
            format!(
                "volume {} is replicated or backed up and can have only one writer, so its task is \
                 replaced stop-first instead of start-first",
                spec.volume_name(mount, 1).as_ref().unwrap_or(&mount.source)
            )
        }));
    }
    if matches!(spec.mode, ServiceMode::Replicated(2..)) {
        warnings.extend(protected.filter(|mount| !mount.source.contains("{{")).map(|mount| {
            format!(
                "volume {} is replicated or backed up, but replicas on its node all write to it, \
                 and the others get an empty volume: use one replica",
                mount.source
            )
        }));
    }
    warnings
}
