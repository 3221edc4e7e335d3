//! Adds to a deploy what its files declare about sharing data, and keeps it away from the data of
//! this node's Compose projects.

use std::collections::BTreeMap;

use compose::Project;
use docker_api::object::ContainerSummary;
use serde_json::Value as Json;
use types::labels::{COMPOSE_PROJECT, SHARED_DATA};
use types::writable_data::{Audience, Claim, DataName, SharingOrigin, Writer};
use types::{Labels, Mount, ServiceSpec};

use super::plan::ServiceChange;
use crate::client::{Daemon, ListFilters};
use crate::error::CliError;

pub(super) fn declare(project: &Project, specs: &mut [(&str, ServiceSpec)]) {
    let mut declared = project.data_sharing(&format!("{}_", project.name));
    for (key, spec) in specs {
        let mut sharing = declared.remove(key).unwrap_or_default();
        sharing.retain(|source, _| data_mounts(spec).any(|mount| mount.source == *source));
        spec.data_sharing = sharing;
    }
}

/// Updates a service whose files newly share data that it has already. A peer that gets the data
/// in this deploy declares that itself, which spares the others an update.
pub(super) fn add_differences(changes: &mut [ServiceChange]) {
    let stored = changes.iter().filter_map(|change| change.old.as_ref());
    let stored = BTreeMap::from_iter(stored.map(|old| (old.spec.name.clone(), old.spec.clone())));
    for ServiceChange { spec, differences, .. } in changes {
        let Some(old) = stored.get(&spec.name) else { continue };
        for mount in data_mounts(old) {
            let source = &mount.source;
            let had = old.sharing_of(mount);
            let Some(new) = spec.data_sharing.get(source) else { continue };
            if had.origin == SharingOrigin::Files && had.audience != new.audience {
                differences.push(format!("DataSharing: {source}: other stacks"));
            }

            let is_kept_apart = |peer: &&String| {
                let Some(peer) = stored.get(*peer) else { return false };
                let [writer, other] = [old, peer].map(|spec| Writer::of_service(spec));
                let mut theirs = data_mounts(peer).filter(|it| it.source == *source);
                theirs.any(|it| !writer.may_share(&had, &other, &peer.sharing_of(it)))
            };
            let added = new.peers.iter().filter(is_kept_apart);
            differences.extend(added.map(|peer| format!("DataSharing: {source}: + {peer}")));
        }
    }
}

/// Fails if a service would get data that a running container of a Compose project has to itself.
/// The managers don't know such containers. One on another node makes the task wait instead.
pub(super) async fn check_projects(
    daemon: &mut Daemon,
    changes: &[ServiceChange],
) -> Result<(), CliError> {
    let mut gained = Vec::new();
    for ServiceChange { spec, old, .. } in changes {
        let had = old.as_ref().map(|old| old.spec.all_writable_data()).unwrap_or_default();
        for data in spec.all_writable_data() {
            let sharing = spec.sharing_of(&spec.task.container.mounts[data.mount as usize]);
            if sharing.audience == Audience::Peers && had.iter().all(|it| it.name != data.name) {
                gained.push((spec, data.name, sharing));
            }
        }
    }
    if gained.is_empty() {
        return Ok(());
    }

    let path = ListFilters::labelled(COMPOSE_PROJECT.to_owned()).append_to("/containers/json");
    let containers: Vec<ContainerSummary> = match daemon.get(&path).await {
        // A deploy token may not list containers.
        Err(error) if error.code.is_some() => return Ok(()),
        listed => listed?,
    };
    for container in &containers {
        for (source, name) in container.mounts.iter().filter_map(data_of) {
            for (spec, _, sharing) in gained.iter().filter(|(_, wanted, _)| *wanted == name) {
                let volume_labels = volume_labels(daemon, &name).await?;
                let data = [(source, &name, &volume_labels)];
                let Some(theirs) = Claim::of_compose_container(&container.labels, data) else {
                    continue;
                };
                let writer = Writer::of_service(spec);
                if !writer.may_share(sharing, &theirs.writer, &theirs.sharing[source]) {
                    return Err(refusal(&spec.name, &name, container));
                }
            }
        }
    }
    Ok(())
}

/// The source and the data of a container's mount, unless it is read-only or a file on this host.
fn data_of(mount: &Json) -> Option<(&str, DataName)> {
    let text = |key: &str| mount[key].as_str().filter(|_| mount["RW"] == true);
    match text("Type")? {
        "volume" => text("Name").map(|name| (name, DataName::of_volume(name, ""))),
        "bind" => {
            let path = text("Source").filter(|path| std::path::Path::new(path).is_dir())?;
            Some((path, DataName::Directory(base::path::clean(path))))
        }
        _ => None,
    }
}

async fn volume_labels(daemon: &mut Daemon, data: &DataName) -> Result<Labels, CliError> {
    let DataName::Volume(name) = data else { return Ok(Labels::new()) };
    let mut volume: Json = daemon.get(&format!("/volumes/{name}")).await?;
    Ok(serde_json::from_value(volume["Labels"].take()).unwrap_or_default())
}

fn refusal(service: &str, data: &DataName, container: &ContainerSummary) -> CliError {
    let project = container.labels.get(COMPOSE_PROJECT).map_or("", String::as_str);
    let name = container.names.first().map_or("", |name| name.trim_start_matches('/'));
    let message = format!(
        "service {service} would write to {data} beside container {name} of the Compose project \
         {project}; nothing was changed"
    );
    CliError::failed(message).hint(format!(
        "run `shoal compose -p {project} down` first; to run both, add {SHARED_DATA}=true to the \
         service's deploy.labels"
    ))
}

fn data_mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.task.container.mounts.iter().filter(|mount| mount.may_be_writable_data())
}
