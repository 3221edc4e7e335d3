//! The volumes that a command can name: those that have a record, and those that only a node
//! reports, such as retained volumes and the volumes of standalone containers.
//!
//! Moves and restores are steps in a record, so such a command first gives the volume one.

use std::sync::Arc;

use types::{Feature, NodeId, Service, Task, Volume, VolumeId, VolumePhase};

use crate::VolumeInput;

/// A row of `volume ls --cluster`.
#[derive(Clone, Debug)]
pub enum ListedVolume {
    Recorded(Arc<Volume>),
    Unrecorded { name: String, node: NodeId },
}

impl ListedVolume {
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Recorded(volume) => &volume.name,
            Self::Unrecorded { name, .. } => name,
        }
    }

    /// `None` until the first task that mounts it is placed.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Recorded(volume) => volume.primary,
            Self::Unrecorded { node, .. } => Some(*node),
        }
    }

    #[must_use]
    pub fn record(&self) -> Option<&Arc<Volume>> {
        match self {
            Self::Recorded(volume) => Some(volume),
            Self::Unrecorded { .. } => None,
        }
    }
}

/// The different volumes with this name.
#[must_use]
pub fn listed(input: VolumeInput<'_>, name: &str) -> Vec<ListedVolume> {
    let records = || input.view.volumes_named(name);
    let nodes = input.facts.reports.keys().copied().filter(|node| {
        input.local(name, Some(*node)).is_some()
            && records().all(|volume| volume.primary != Some(*node))
            && !is_left_behind(input, name, *node)
    });
    let unrecorded = nodes.map(|node| ListedVolume::Unrecorded { name: name.to_owned(), node });
    records().cloned().map(ListedVolume::Recorded).chain(unrecorded).collect()
}

/// `true` if the node's directory belongs to a volume that has since got another primary.
fn is_left_behind(input: VolumeInput<'_>, name: &str, node: NodeId) -> bool {
    input.view.volumes_named(name).any(|volume| {
        volume.primary != Some(node)
            && input.replica(volume, Some(node)).is_some_and(|data| !data.state.is_copy())
    })
}

/// The record for a volume that only `node` reports.
///
/// # Errors
/// The reason why the volume can be neither moved nor restored.
pub fn new_record(
    input: VolumeInput<'_>,
    name: &str,
    node: NodeId,
    id: VolumeId,
) -> Result<Volume, String> {
    let host = input.view.node_name(node);
    let report = input.report(node).ok_or_else(|| format!("{host} is unreachable"))?;
    let local = report.volumes.named(name).ok_or_else(|| format!("{host} no longer has it"))?;
    types::validate_volume_name("name", name).map_err(|fault| fault.message)?;
    if local.is_external {
        return Err("its data is on a share or a device, or belongs to a plugin".to_owned());
    }
    // Only the tasks that follow a record are stopped for it.
    if let Some(service) = service_with_task(input, name, node) {
        let service = &service.spec.name;
        return Err(format!(
            "service {service} uses it as that node's own volume: run `shoal service stop \
             {service}` first"
        ));
    }
    if local.retained_reason.is_some() {
        check_transfers(input, node)?;
    }

    let is_free =
        |qualifier: &String| input.view.volume(&Volume::key_of(name, qualifier)).is_none();
    let mut qualifiers = [String::new()].into_iter().chain((2..).map(|it: u32| it.to_string()));
    let mut volume = Volume {
        qualifier: qualifiers.find(is_free).unwrap_or_default(),
        primary: Some(node),
        retained: local.retained_reason.clone(),
        ..Volume::new(id, name.to_owned(), input.now)
    };
    // The directory may be marked with a record that a forced or restored cluster has lost.
    let mut marks = report.volumes.replicas.iter();
    if let Some(mark) = marks.find(|data| data.name == name && !data.state.is_copy()) {
        volume.id = mark.id;
        volume.generation = mark.generation;
    }
    Ok(volume)
}

/// Checks that the managers and the node have [`Feature::VolumeTransfers`].
pub(crate) fn check_transfers(input: VolumeInput<'_>, node: NodeId) -> Result<(), String> {
    if !input.view.supports(Feature::VolumeTransfers) {
        return Err("a manager runs an older release: upgrade all managers first".to_owned());
    }
    match has_transfers(input, node) {
        true => Ok(()),
        false => Err(format!("{} runs an older release: upgrade it", input.view.node_name(node))),
    }
}

pub(crate) fn has_transfers(input: VolumeInput<'_>, node: NodeId) -> bool {
    let level = input.view.node(node).map(|node| node.description.format_level);
    level.is_some_and(|level| Feature::VolumeTransfers.is_in(level))
}

/// Checks what only the managers know before a node removes its volume. The node itself refuses a
/// volume that has a container.
///
/// A service's data is in use even while the service has no container. For example, a database that
/// is stopped for the night keeps its volume.
///
/// # Errors
/// The reason why the volume is in use.
pub fn check_removal(input: VolumeInput<'_>, name: &str, node: NodeId) -> Result<(), String> {
    let view = input.view;
    let record = view.volumes_named(name).find(|volume| volume.primary == Some(node));
    let follower = record.and_then(|volume| {
        let keeps_it =
            |service: &&Arc<Service>| view.kept_volumes(service).any(|(it, _)| it.id == volume.id);
        let mut owners = volume.owners.iter().filter_map(|name| view.service_by_name(name));
        volume.services.iter().find_map(|id| view.service(*id)).or_else(|| owners.find(keeps_it))
    });
    if let Some(service) = follower.or_else(|| service_with_task(input, name, node)) {
        return Err(format!("service {} mounts it", service.spec.name));
    }

    let is_busy = |volume: &Arc<Volume>| {
        volume.job.is_some() || volume.target.is_some() || volume.phase == VolumePhase::Opening
    };
    if record.is_some_and(is_busy) || is_left_behind(input, name, node) {
        return Err("a move, failover, backup or restore has not finished".to_owned());
    }
    Ok(())
}

/// A service whose unfinished task on the node mounts the volume.
fn service_with_task<'a>(
    input: VolumeInput<'a>,
    name: &str,
    node: NodeId,
) -> Option<&'a Arc<Service>> {
    let view = input.view;
    let mounts_it = |task: &Task| {
        let revision = view.revision(task.service, task.revision);
        let mut mounts = revision.iter().flat_map(|it| &it.spec.container.mounts);
        mounts.any(|mount| mount.is_named_volume() && mount.source == name)
    };
    let tasks = view.tasks_on_node(node).filter(|task| !task.status.state.is_terminal());
    tasks.filter(|task| mounts_it(task)).find_map(|task| view.service(task.service))
}
