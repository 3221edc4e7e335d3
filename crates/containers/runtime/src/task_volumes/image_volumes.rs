//! Decides what a new task gets at each `VOLUME` of its image.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use interfaces::runtime::{ContainerConfig, RuntimeError, StepCause};
use interfaces::runtime_errors::io_failed;
use local_volumes::{MountedDirectory, Overlap, TaskOrigin, Volume};
use shim::launch::InnerDirectory;
use types::labels::LEAVE_DATA;

use super::layout::{Content, Layout};
use super::origins::slot_of;
use crate::Inner;
use crate::spec::mounts::clean_path;
use crate::spec::{MountPlan, MountSources};

/// Adds the image's `VOLUME` paths to a plan that has the service's own mounts. Returns the volumes
/// that the task takes over from its slot.
///
/// A `VOLUME` gets a new anonymous volume, unless the slot has data there or a writable mount
/// covers it. For example, with a volume at `/var/lib/postgresql`, the `VOLUME` at
/// `/var/lib/postgresql/data` is just a directory in it.
pub(crate) fn add_image_volumes(
    inner: &Inner,
    config: &ContainerConfig,
    declared: &[PathBuf],
    plan: &mut MountPlan,
    sources: &dyn MountSources,
) -> Result<Vec<String>, RuntimeError> {
    // A service that mounts an anonymous volume by its name needs it to outlast its tasks.
    for name in &plan.named {
        let step = io_failed("cannot update a volume's record", inner.volumes.dir());
        inner.volumes.make_named(name).map_err(step)?;
    }

    let dir = inner.container_dir(&config.id);
    let mut declared: Vec<PathBuf> =
        declared.iter().filter(|path| path.is_absolute()).map(|path| clean_path(path)).collect();
    declared.sort();
    declared.dedup();
    if declared.is_empty() && inner.task_volumes.overlapping.lock().is_empty() {
        return Ok(Vec::new());
    }

    let layout = Layout::of_plan(inner, &dir, plan);
    let (service, slot) = slot_of(&config.name, &config.labels);
    let task = NewTask { inner, service, slot, layout: &layout, declared: &declared };
    let inherited = task.inherit()?;
    for (target, name) in &inherited {
        plan.add_anonymous(target, Some(name), &dir, sources)?;
    }

    let is_free = |path: &&PathBuf| layout.at(path).is_none() && !inherited.contains_key(*path);
    for path in declared.iter().filter(is_free) {
        let above = layout.above(path);
        let is_in_data =
            above.is_some_and(|(mount, _)| config.data_targets.contains(&mount.target));
        match above.map(|(mount, below)| (&mount.content, below)) {
            Some((Content::Data(outer) | Content::Scratch(outer), below)) => {
                plan.inner_directories.push(InnerDirectory {
                    source: outer.root.clone(),
                    subpath: outer.subpath.clone(),
                    below: below.to_owned(),
                    target: path.clone(),
                });
            }
            // A directory can't be prepared in a tmpfs that doesn't exist yet.
            Some((Content::Memory(options), _)) => plan.add_tmpfs(path, options.clone()),
            // The slot's mount has become read-only, and a volume would hide the data in it.
            Some((Content::Fixed, _)) if is_in_data => {}
            Some((Content::Fixed, _)) | None => plan.add_anonymous(path, None, &dir, sources)?,
        }
    }
    Ok(inherited.into_values().collect())
}

struct NewTask<'a> {
    inner: &'a Inner,
    service: String,
    slot: String,
    layout: &'a Layout,
    declared: &'a [PathBuf],
}

impl NewTask<'_> {
    /// Returns the names of the slot's volumes by target.
    fn inherit(&self) -> Result<BTreeMap<PathBuf, String>, RuntimeError> {
        let store = &self.inner.volumes;
        let all = self.inner.overlapping_volumes();
        let of_slot = all.iter().filter_map(|volume| Some((volume, volume.task.as_ref()?)));
        // The replica that is left after scaling down may have any number, and returns as slot 1.
        let (own, others): (Vec<_>, Vec<_>) = of_slot
            .filter(|(_, task)| task.slot == self.slot || self.slot == "1")
            .partition(|(_, task)| task.service == self.service && task.slot == self.slot);

        let mut inherited = BTreeMap::new();
        for (volume, task) in &own {
            if !inherited.contains_key(&task.target) && self.takes(volume, task)? {
                inherited.insert(task.target.clone(), volume.name.clone());
            }
        }

        // A service that was renamed finds its data by the mount that the data was meant for.
        for (volume, task) in others {
            if self.has_moved_mount_onto(task) && store.is_slot_data(volume) {
                return Err(would_hide(&volume.name, &task.target, WayOut::Removal));
            }
            let has_own = own.iter().any(|(_, own)| own.target == task.target);
            if self.has_place_of(task) && !has_own && store.is_slot_data(volume) {
                inherited.entry(task.target.clone()).or_insert_with(|| volume.name.clone());
            }
        }
        self.check_container_data(&all, &inherited)?;
        Ok(inherited)
    }

    /// Fails if a standalone container has left the data of one of the task's mounts elsewhere.
    fn check_container_data(
        &self,
        all: &[Volume],
        inherited: &BTreeMap<PathBuf, String>,
    ) -> Result<(), RuntimeError> {
        let origins = all.iter().filter_map(|volume| Some((volume, volume.container_origin()?)));
        let missed = Vec::from_iter(origins.filter(|(volume, origin)| {
            (self.has_place_of(origin) || self.has_moved_mount_onto(origin))
                && !inherited.contains_key(&origin.target)
                && self.inner.volumes.has_container_data(volume)
        }));
        let Some((newest, origin)) = missed.first() else { return Ok(()) };

        let mut names = Vec::from_iter(missed.iter().map(|(volume, _)| volume.name.clone()));
        // The managers refuse to move a mount up to the `VOLUME` unless the label names it too.
        if let Some(Overlap::Around(mounts)) = &origin.overlap {
            names.extend(mounts.iter().map(|MountedDirectory { root, .. }| {
                self.inner.volumes.name_of(root).unwrap_or_else(|| root.display().to_string())
            }));
        }
        let target = origin.target.display();
        Err(without_data(format!(
            "container {} has left the data in {target} in its anonymous volume {}, and not in the \
             mount: while neither runs, copy the files so that a mount provides them at \
             {target}; then, or to start empty, add the label {LEAVE_DATA}={}",
            origin.service,
            newest.name,
            names.join(",")
        )))
    }

    /// `true` if the image has a `VOLUME` at that target, next to the same mounts.
    fn has_place_of(&self, origin: &TaskOrigin) -> bool {
        self.declared.contains(&origin.target)
            && self.layout.at(&origin.target).is_none()
            && self.layout.overlap(&origin.target) == origin.overlap
    }

    /// `true` if a mount that the volume's data was meant for is now at that volume's target.
    fn has_moved_mount_onto(&self, task: &TaskOrigin) -> bool {
        let mount = self.layout.at(&task.target).map(|mount| &mount.content);
        let Some(Content::Data(own)) = mount else { return false };
        match &task.overlap {
            Some(Overlap::Around(inner)) => inner.contains(own),
            Some(Overlap::Inside(hidden)) => {
                hidden.root == own.root && hidden.subpath.starts_with(&own.subpath)
            }
            None => false,
        }
    }

    /// `true` if the task gets this volume of its slot. Fails if a mount would take the volume's
    /// place, since only the user knows whether that has a complete copy.
    fn takes(&self, volume: &Volume, task: &TaskOrigin) -> Result<bool, RuntimeError> {
        let store = &self.inner.volumes;
        if !store.is_slot_data(volume) {
            return Ok(false);
        }
        let is_superseded_by = |overlap: &Overlap| store.supersedes(overlap, volume) == Some(true);

        match self.layout.at(&task.target).map(|mount| &mount.content) {
            None => Ok(match self.layout.overlap(&task.target) {
                Some(overlap) => !is_superseded_by(&overlap),
                // The mount inside it has become read-only.
                None => self.layout.below(&task.target).next().is_some(),
            }),
            Some(Content::Data(_)) => Err(would_hide(&volume.name, &task.target, WayOut::Label)),
            Some(_) => {
                self.inner.release_from_slot(&volume.name);
                Ok(false)
            }
        }
    }
}

/// A label only gives up the data of its own service.
#[derive(Clone, Copy)]
enum WayOut {
    Label,
    Removal,
}

fn would_hide(volume: &str, target: &Path, way_out: WayOut) -> RuntimeError {
    let last_step = match way_out {
        WayOut::Label => format!("add the label {LEAVE_DATA}={volume}"),
        WayOut::Removal => format!("run `shoal volume rm {volume}` on this node"),
    };
    let problem = format!(
        "the data in {} is in the anonymous volume {volume}, and not in the new mount there: scale \
         the service to 0, copy the files over, and {last_step}",
        target.display()
    );
    without_data(problem)
}

fn without_data(problem: String) -> RuntimeError {
    let step = "cannot start without the slot's data";
    RuntimeError::Classified { step, problem, cause: StepCause::WithoutData }
}
