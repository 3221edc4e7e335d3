//! Finds the mounts that work in Swarm, but would fail or lead to other files in Shoal.

use std::collections::BTreeSet;
use std::path::Path;

use lifecycle::volume_options::{VolumeDriver, check_same_driver};
use serde_json::Value as Json;
use types::Labels;

use super::{Host, Planner};
use crate::json::{container_of, items, name_of, named_source, text, volumes_of};
use crate::{DockerVolume, ImportedService};

impl Planner<'_> {
    /// Docker ignores a mount's driver and options if the volume exists, and Shoal rejects them.
    pub(super) fn check_mount_options(
        &mut self,
        mount: &Json,
        name: &str,
        found: &DockerVolume,
        host: &Host<'_>,
    ) {
        let driver = &mount["VolumeOptions"]["DriverConfig"];
        let options: Labels = serde_json::from_value(driver["Options"].clone()).unwrap_or_default();
        let plugin = types::volume_plugin(text(&driver["Name"])).unwrap_or_default();
        let wanted = VolumeDriver { plugin, options: &options };

        let existing = if found.is_from_plugin {
            // The user creates this volume in Shoal, where its plugin may have another name.
            VolumeDriver { plugin: if plugin.is_empty() { "plugin" } else { plugin }, ..wanted }
        } else if found.has_options {
            // Without the options, `check_data_nodes` blocks the plan.
            VolumeDriver { plugin: "", options: found.options.as_ref().unwrap_or(&options) }
        } else {
            // A copy has no options, even if Docker's volume has a size.
            VolumeDriver { plugin: "", options: &Labels::new() }
        };
        if check_same_driver(wanted, existing).is_err() {
            self.block(format!(
                "volume {name} on {} can't be mounted with the service's driver options: remove \
                 them from the mount in Swarm",
                host.node.hostname
            ));
        }
    }

    /// The nodes resolve the mounts of running containers. The specs cover services without one.
    pub(super) fn check_mounts_into_volumes(&mut self) {
        let input = self.input;
        let record = self.plan.record.clone();
        let all = || input.swarm.services.iter().chain(&input.shoal.services);
        let named: BTreeSet<&str> =
            input.swarm.services.iter().flat_map(|it| volumes_of(&it["Spec"])).collect();

        for host in self.hosts {
            let containers = || host.inventory.containers.iter();
            for (name, volume) in &host.inventory.volumes {
                let mut planned = record.volumes.iter().filter(|it| it.node == host.node);
                let is_own = planned.any(|it| it.is_copied && it.name == *name);
                let is_plain = !volume.has_options && !volume.is_from_plugin;
                if !(is_own || is_plain && named.contains(name.as_str())) {
                    continue;
                }

                // A reader in another group must not move first, or no plan would see it again.
                for service in all().filter(|it| is_own || record.contains(name_of(it))) {
                    let mounts = items(&container_of(&service["Spec"])["Mounts"]);
                    let mut running = containers().filter(|it| it.service == name_of(service));
                    if mounts.iter().any(|mount| leads_into(mount, name, volume, host))
                        || running.any(|container| container.reached_volumes.contains(name))
                    {
                        self.block_on_directory(name_of(service), name);
                    }
                }
            }
        }
    }

    /// The mount would stay on Docker's directory, while the other services use the copy.
    fn block_on_directory(&mut self, service: &str, volume: &str) {
        self.block(format!(
            "{service} mounts the directory of volume {volume}: mount the volume by name"
        ));
    }

    /// A task keeps running without its source, but neither cluster could start the next one.
    pub(super) fn check_bind_sources(&mut self, service: &ImportedService) {
        for host in self.hosts {
            let running = host.inventory.containers.iter().filter(|it| it.service == service.name);
            for source in running.flat_map(|container| &container.missing_sources) {
                self.block(format!(
                    "{} mounts {source}, which no longer exists on {}: create it",
                    service.name, host.node.hostname
                ));
            }
        }
    }

    pub(super) fn check_data_nodes(&mut self, service: &ImportedService) {
        let hosts = self.hosts;
        for host in hosts.iter().filter(|it| service.data_nodes.contains(&it.node)) {
            if host.inventory.is_incomplete() {
                self.block_on_release(
                    host,
                    &format!("check the mounts and file owners of {}", service.name),
                );
            } else if host.inventory.remaps_users == Some(true) {
                self.block(format!(
                    "Docker on {} uses userns-remap, so the files of {} have owners that it can't \
                     use in Shoal: move this service by hand, and shift the owners back",
                    host.node.hostname, service.name
                ));
            }
        }
    }
}

/// `true` if a mount reaches the volume's files without naming it.
fn leads_into(mount: &Json, name: &str, volume: &DockerVolume, host: &Host<'_>) -> bool {
    let source = Path::new(directory_of(mount, host));
    let listed = format!("{}/volumes/{name}", host.inventory.docker_root);
    let is_inside = source.starts_with(listed)
        || !volume.directory.is_empty() && source.starts_with(&volume.directory);
    is_inside && named_source(mount) != Some(name)
}

/// Returns the host's directory that a mount leads to, or an empty string.
fn directory_of<'a>(mount: &'a Json, host: &Host<'a>) -> &'a str {
    let Some(name) = named_source(mount) else { return text(&mount["Source"]) };
    match host.inventory.volumes.get(name) {
        Some(existing) => &existing.directory,
        None => text(&mount["VolumeOptions"]["DriverConfig"]["Options"]["device"]),
    }
}
