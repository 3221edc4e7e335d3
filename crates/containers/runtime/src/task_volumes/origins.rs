//! Writes into each anonymous volume's record which slot and target it was created for.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use local_volumes::{TaskOrigin, Volume};
use registry::ImageConfig;
use types::Labels;

use super::layout::Layout;
use crate::Inner;
use crate::container::Container;
use crate::record::ContainerRecord;
use crate::spec::mounts::clean_path;

/// Returns the service and the slot of a container that is named `SERVICE.SLOT.ID`.
pub(super) fn slot_of(name: &str, labels: &Labels) -> (String, String) {
    let service = labels.get("com.docker.swarm.service.name").map_or(name, String::as_str);
    let slot = name.strip_prefix(service).and_then(|rest| rest.split('.').nth(1));
    (service.to_owned(), slot.unwrap_or_default().to_owned())
}

impl Inner {
    /// Records the origins of a new container's anonymous volumes. Call this once the container is
    /// registered, because a volume with an origin and without a container counts as left behind.
    pub(crate) fn record_origins(&self, record: &ContainerRecord, mounts: &[types::Mount]) {
        for (volume, mut origin) in self.origins(record, &record.own_volumes) {
            // The user has asked for a volume that belongs to one task.
            let is_explicit =
                |mount: &types::Mount| clean_path(mount.target.as_ref()) == origin.target;
            if mounts.iter().any(is_explicit) {
                origin.overlap = None;
            }
            self.store_origin(&volume, origin);
        }
    }

    /// Indexes the recorded origins, and adds those that are missing, as for a container of release
    /// 0.5. Each of a slot's old containers has its own volume, and only one can be its data:
    /// that of the running task, or else the newest that was written to.
    pub(crate) fn adopt_task_volumes(&self, containers: &[Arc<Container>]) {
        let all = self.volumes.list().unwrap_or_default();
        let overlapping = all.iter().filter(|it| it.overlaps_mount());
        self.task_volumes.overlapping.lock().extend(overlapping.map(|it| it.name.clone()));

        containers.iter().for_each(|it| self.record_container_origins(&it.record));

        let unknown = all.iter().filter(|volume| volume.anonymous && volume.task.is_none());
        let unknown: BTreeSet<&String> = unknown.map(|volume| &volume.name).collect();
        let mut containers = containers.to_vec();
        containers.retain(|it| it.record.own_volumes.iter().any(|name| unknown.contains(name)));
        containers.sort_by_key(|it| (it.phase().is_alive(), it.record.created_at_ms));

        let mut taken = BTreeSet::new();
        for container in containers.iter().rev() {
            let declared = self.declared_volumes(&container.record);
            for (volume, mut origin) in
                self.origins(&container.record, &container.record.own_volumes)
            {
                let described = Volume { task: Some(origin.clone()), ..volume.clone() };
                let is_chosen = origin.overlap.is_some()
                    && declared.as_ref().is_none_or(|all| all.contains(&origin.target))
                    && (container.phase().is_alive() || self.volumes.is_written(&described))
                    && taken.insert((
                        origin.service.clone(),
                        origin.slot.clone(),
                        origin.target.clone(),
                    ));
                origin.overlap.take_if(|_| !is_chosen);
                if volume.task.is_none() {
                    self.store_origin(&volume, origin);
                }
            }
        }
    }

    /// Returns the `VOLUME` paths of the container's image, if the node still has that.
    fn declared_volumes(&self, record: &ContainerRecord) -> Option<Vec<PathBuf>> {
        let image = self.images.get(&record.image_id).ok()?;
        let config = ImageConfig::parse(image.config_json.as_bytes()).ok()?;
        let volumes = config.config.unwrap_or_default().volumes.into_iter().flatten();
        Some(volumes.map(|(path, _)| clean_path(&path)).collect())
    }

    /// Describes those of the container's volumes that are anonymous, and on this node's disk.
    pub(super) fn origins(
        &self,
        record: &ContainerRecord,
        names: &[String],
    ) -> Vec<(Volume, TaskOrigin)> {
        let volumes = names.iter().filter_map(|name| self.volumes.find(name).ok()?);
        let volumes: Vec<Volume> = volumes.filter(|it| it.anonymous && it.is_plain()).collect();
        if volumes.is_empty() {
            return Vec::new();
        }

        let layout = Layout::read(self, &self.container_dir(&record.id)).unwrap_or_default();
        let describe = |volume: Volume| {
            let mut origin = basic_origin(record, &volume.name);
            if let Some(target) = layout.target_of(&self.volumes.path(&volume.name)) {
                origin.target = target.to_owned();
                origin.mount_points = layout.below(target).map(|(_, path)| path.into()).collect();
                origin.overlap = layout.overlap(target);
                origin.has_data_directory = layout.has_data_directory(target);
            }
            (volume, origin)
        };
        volumes.into_iter().map(describe).collect()
    }

    pub(super) fn store_origin(&self, volume: &Volume, mut origin: TaskOrigin) {
        // A slot's data stays that, even if the mount inside it has become read-only.
        let earlier = volume.task.as_ref().filter(|earlier| earlier.is_known_as_slot_data());
        origin.overlap = origin.overlap.or_else(|| earlier?.overlap.clone());
        let is_overlapping = origin.overlap.is_some();
        let stored = self.volumes.update_origin(&volume.name, |task| {
            // The task of a rollback needs what an earlier version has written.
            if let Some(earlier) = task {
                origin.was_slot_data = earlier.was_slot_data;
                origin.has_data_directory |= earlier.has_data_directory;
            }
            *task = Some(origin);
        });
        if let Err(error) = stored {
            tracing::warn!(volume = volume.name, %error, "cannot record a volume's task");
        }
        if is_overlapping {
            self.task_volumes.overlapping.lock().insert(volume.name.clone());
        }
    }
}

/// Returns what the container's record alone says about one of its volumes.
pub(super) fn basic_origin(record: &ContainerRecord, volume: &str) -> TaskOrigin {
    let (service, slot) = slot_of(&record.name, &record.shown.labels);
    let mount = record.shown.task_volumes.iter().find(|mount| mount.name == volume);
    let target = mount.map(|mount| clean_path(mount.target.as_ref())).unwrap_or_default();
    TaskOrigin { service, slot, target, ..TaskOrigin::default() }
}
