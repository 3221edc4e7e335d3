//! Watches which containers run on which data, and lets them write to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use types::{NodeId, Revision, ServiceId, TaskId, Volume, VolumeId, VolumePhase};

use super::stack_file::{DATA_PATH, DATABASE_IMAGE, StackFile};
use crate::world::World;
use crate::world::volumes::STEP;

#[derive(Default)]
pub(super) struct Observer {
    /// A container may outlive the record of its task.
    templates: BTreeMap<TaskId, (Arc<Revision>, u32)>,
    /// The data that the user expects the database to have. `None` until it has run on some.
    rows: Option<VolumeId>,
    last_node: Option<NodeId>,
    is_database_running: bool,
    /// Since a scale-up, containers without the data may be running.
    has_extra_replicas: bool,
}

struct Container {
    node: NodeId,
    service: ServiceId,
    is_database: bool,
    volume: String,
    /// `None` for a volume that a container has created on its node.
    data: Option<VolumeId>,
}

impl Observer {
    /// The node where the database last ran on its data.
    pub(super) fn last_node(&self) -> Option<NodeId> {
        self.last_node
    }

    pub(super) fn is_database_running(&self) -> bool {
        self.is_database_running
    }

    /// Only a label that names the data gives it up.
    pub(super) fn note_deploy(&mut self, old: &StackFile, new: &StackFile) {
        if new.left.contains(&old.volume) {
            self.rows = None;
        }
        self.has_extra_replicas |= new.replicas > 1;
        self.is_database_running = false;
    }

    pub(super) fn look(&mut self, world: &mut World, file: &StackFile) -> Result<(), String> {
        let containers = self.run_containers(world)?;
        let databases = || containers.iter().filter(|it| it.is_database);

        // Guarantee 9.
        for (first, second) in databases().flat_map(|a| databases().map(move |b| (a, b))) {
            if first.service != second.service && first.data.is_some() && first.data == second.data
            {
                return Err(format!("two databases write to {}", first.volume));
            }
        }

        // Guarantee 10. The containers of an earlier file are on their way out.
        let current = || containers.iter().filter(|it| it.volume == file.volume);
        let database = || current().filter(|it| it.is_database);
        self.rows = self.rows.or_else(|| database().find_map(|it| it.data));
        let has_rows = |it: &&Container| it.data.is_some() && it.data == self.rows;
        let may_be_empty = |it: &&Container| match it.is_database {
            true => self.has_extra_replicas,
            // After a rename, the job may be the first to run on the new volume.
            false => self.rows.is_none() && it.data.is_some(),
        };
        if let Some(stray) = current().find(|it| !has_rows(it) && !may_be_empty(it)) {
            let what = if stray.is_database { "the database" } else { "the job" };
            return Err(format!("{what} runs without its data"));
        }

        let running = database().find(has_rows);
        self.last_node = running.map(|it| it.node).or(self.last_node);
        self.is_database_running = running.is_some() && databases().count() == 1;
        self.has_extra_replicas &= file.replicas > 1 || !self.is_database_running;
        Ok(())
    }

    /// Lists the running containers, and lets each of them write to its data.
    fn run_containers(&mut self, world: &mut World) -> Result<Vec<Container>, String> {
        let view = world.group.committed();
        for task in view.tasks_by_service() {
            let revision = view.revision(task.service, task.revision);
            let slot = task.slot.number();
            self.templates.extend(revision.map(|revision| (task.id, (Arc::clone(revision), slot))));
        }

        let mut containers = Vec::<Container>::new();
        for host in &world.hosts {
            for (id, pause_at) in host.host.running().iter().zip(host.host.pause_times()) {
                let template = id.parse().ok().and_then(|id: TaskId| self.templates.get(&id));
                let (template, slot) =
                    template.ok_or_else(|| format!("container {id} has no task"))?;
                let spec = &template.spec.container;
                let mount = spec.mounts.iter().find(|mount| mount.target == DATA_PATH);
                let source = &mount.ok_or("a container has no volume")?.source;
                let volume = source.replace("{{.Task.Slot}}", &slot.to_string());

                // A further replica may find what a finished move has left behind on its node.
                let has_moved_on = |it: &Arc<Volume>| {
                    it.phase == VolumePhase::Open && it.primary != Some(host.node)
                };
                let is_leftover =
                    self.has_extra_replicas && view.volumes_named(&volume).all(has_moved_on);
                let data = world.disks.mount(host.node, &volume).filter(|_| !is_leftover);
                let is_first = containers.iter().all(|it| (it.node, it.data) != (host.node, data));
                if let Some(data) = data.filter(|_| is_first) {
                    world.disks.write(host.node, data, STEP, pause_at)?;
                }
                let is_database = spec.image == DATABASE_IMAGE;
                let service = template.service;
                containers.push(Container { node: host.node, service, is_database, volume, data });
            }
        }
        Ok(containers)
    }
}
