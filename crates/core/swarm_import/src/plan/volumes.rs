//! Finds a service's data, and everything that would make copying it unsafe.
//!
//! Swarm leaves a volume behind on every node that a task has ever run on. Only the volumes of the
//! running tasks are known to be current.

use serde_json::Value as Json;

use super::{Host, Planner, Replica};
use crate::json::{container_of, id_of, is_docker_id, items, named_source, text};
use crate::{ImportedService, ImportedVolume, ObjectKind, specs};

impl<'a> Planner<'a> {
    pub(super) fn add_mounts(&mut self, service: &mut ImportedService, replicas: &[Replica<'a>]) {
        let mounts = container_of(&service.spec)["Mounts"].clone();
        let name = service.name.clone();
        for mount in items(&mounts) {
            let path = text(&mount["Source"]);
            let is_dockers = |host: &Host<'_>| path.starts_with(&host.inventory.docker_root);
            if let Some(source) = named_source(mount) {
                service.has_data = true;
                self.add_named_mount(service, mount, source, replicas);
            } else if specs::is_docker_socket(mount) {
                self.note(format!("{name} gets Shoal's socket, and no longer sees the Swarm"));
            } else if mount["Type"] == "cluster" {
                self.block(format!(
                    "{name} mounts the cluster volume {path}: move this service by hand"
                ));
            } else if mount["Type"] == "bind" {
                service.has_data |= mount["ReadOnly"] != true;
                if self.hosts.iter().any(is_dockers) {
                    self.note(format!("{name} still mounts Docker's own directory {path}"));
                }
            }
        }

        if service.has_data {
            for (_, host) in replicas {
                pin(service, host);
            }
        }
    }

    fn add_named_mount(
        &mut self,
        service: &mut ImportedService,
        mount: &Json,
        source: &str,
        replicas: &[Replica<'a>],
    ) {
        let name = service.name.clone();
        let wanted = service.spec["Mode"]["Replicated"]["Replicas"].as_u64();
        let is_by_slot = source.contains(".Task.Slot") && wanted.is_some();
        let is_partial =
            service.running > 0 && wanted.is_some_and(|it| it != service.running as u64);
        if is_partial || is_by_slot && service.running == 0 {
            return self.block(format!("start all replicas of {name}, so that its data is found"));
        }

        // A global service uses the volume on every node, even where its task is restarting.
        let places = match replicas.is_empty() || wanted.is_none() && !source.contains("{{") {
            true => self.search(service, source),
            false => replicas.to_vec(),
        };
        for (slot, host) in &places {
            match expand(source, &name, *slot, host) {
                Some(volume) => self.add_volume(mount, volume, host),
                None => self.block(format!("volume {source} of {name} needs a fixed name")),
            }
            pin(service, host);
        }

        if is_by_slot {
            let nodes = service.data_nodes.len();
            let has_gaps = places.iter().zip(1_u64..).any(|((slot, _), number)| *slot != number);
            if has_gaps || nodes > 1 && nodes != places.len() {
                self.block(format!(
                    "{name} has a volume for each replica: number the replicas from 1, and run \
                     them either on one node or each on its own"
                ));
            }
            service.is_placed_by_slot = nodes > 1;
            self.note_unused_slots(&name, source, places.len() as u64);
        }
    }

    /// A service that was scaled down still has the volumes of its former replicas.
    fn note_unused_slots(&mut self, service: &str, source: &str, replicas: u64) {
        let hosts = self.hosts;
        for host in hosts {
            let slot = |name: &str| find_slot(source, service, name, host);
            for name in host.inventory.volumes.keys().filter(|name| slot(name) > Some(replicas)) {
                self.note(format!(
                    "volume {name} on {} stays in Docker, unless you scale {service} up first",
                    host.node.hostname
                ));
            }
        }
    }

    /// Looks for the volume on every node.
    fn search(&mut self, service: &ImportedService, source: &str) -> Vec<Replica<'a>> {
        let input = self.input;
        let hosts = self.hosts;
        for id in input.swarm.nodes.iter().map(id_of) {
            if hosts.iter().all(|host| host.node.swarm != id) {
                self.block_on_node(id);
            }
        }

        let name = &service.name;
        let mut places = Vec::new();
        let mut copies = 0;
        for host in hosts {
            let volume = expand(source, name, 0, host).unwrap_or_default();
            if let Some(found) = host.inventory.volumes.get(&volume) {
                copies += usize::from(!found.has_options && !found.is_from_plugin);
                places.push((0, host));
            }
        }

        let mode = &service.spec["Mode"];
        if copies > 1 && mode["Global"].is_null() && mode["GlobalJob"].is_null() {
            self.block(format!(
                "several nodes have volume {source}: start {name}, or remove the outdated volumes"
            ));
        }
        places
    }

    fn add_volume(&mut self, mount: &Json, name: String, host: &Host<'_>) {
        let node = &host.node.hostname;
        let Some(found) = host.inventory.volumes.get(&name) else {
            return self.block(format!("Docker has no volume {name} on {node}: check its disks"));
        };
        self.check_mount_options(mount, &name, found, host);
        if found.is_from_plugin {
            let names_plugin = mount["VolumeOptions"]["DriverConfig"]["Name"].is_string();
            if !names_plugin && !host.inventory.shoal_volumes.contains(&name) {
                self.block(format!("create volume {name} with its plugin in Shoal on {node}"));
            }
            return self.note(format!("volume {name} needs its plugin to be installed in Shoal"));
        }

        let is_copied = !found.has_options;
        if is_copied && found.has_own_disk {
            self.block(format!("volume {name} on {node} is a mount point: use a bind mount"));
        }
        if let Some(reason) = &found.copy_obstacle {
            self.block(format!(
                "volume {name} on {node} can't be copied, because {reason}: move its service by \
                 hand"
            ));
        }
        // Shoal's tasks would follow a volume with this name to any node.
        let hosts = self.hosts;
        for other in
            hosts.iter().filter(|it| is_copied && it.inventory.shoal_volumes.contains(&name))
        {
            let node = &other.node.hostname;
            self.block(format!("Shoal already has a volume named {name} on {node}: remove it"));
        }

        // After the import, a task would get an empty volume on any node that lacks the share.
        let has_share = |other: &Host<'_>| {
            let volume = other.inventory.volumes.get(&name);
            !is_copied && volume.is_some_and(|it| it.has_options && !it.is_from_plugin)
        };
        for other in hosts.iter().filter(|it| it.node == host.node || has_share(it)) {
            let node = other.node.clone();
            let volume = ImportedVolume { name: name.clone(), node, bytes: found.bytes, is_copied };
            if !self.plan.record.volumes.contains(&volume) {
                self.plan.record.volumes.push(volume);
            }
        }
    }

    /// Finds the containers that stay behind with the group's volumes or networks, and the
    /// anonymous volumes that Swarm deletes along with a task.
    pub(super) fn check_other_containers(&mut self) {
        let record = self.plan.record.clone();
        let hosts = self.hosts;
        let containers = hosts
            .iter()
            .flat_map(|host| host.inventory.containers.iter().map(move |it| (host, it)));
        for (host, container) in containers {
            let user = format!("container {} on {}", container.name, host.node.hostname);
            let is_member = record.services.iter().any(|it| it.name == container.service);
            for name in &container.volumes {
                let planned =
                    record.volumes.iter().find(|it| it.name == *name && it.node == host.node);
                // An empty volume counts too, because a program may save its data when it stops.
                let is_lost = is_member && planned.is_none() && is_docker_id(name);
                if is_lost && !self.input.drops_anonymous_volumes {
                    self.block(format!(
                        "{user} has an anonymous volume, which Swarm deletes: save its files, \
                         and add --drop-anonymous-volumes"
                    ));
                }
                let is_copied = planned.is_some_and(|volume| volume.is_copied);
                if is_copied && !is_member {
                    self.block(format!("{user} also uses volume {name}: stop it"));
                }
            }

            for object in record.objects.iter().filter(|it| it.kind == ObjectKind::Network) {
                if !is_member
                    && !object.is_predefined()
                    && container.networks.contains(&object.name)
                {
                    self.note(format!("{user} stays on Swarm's network {}", object.name));
                }
            }
        }
    }

    pub(super) fn check_disk_space(&mut self) {
        let hosts = self.hosts;
        for host in hosts {
            let volumes = self.plan.record.volumes.iter().filter(|it| it.node == host.node);
            let bytes = volumes.map(|volume| volume.bytes).fold(0, u64::saturating_add);
            let node = &host.node.hostname;
            if bytes > host.inventory.shoal_free_bytes {
                self.block(format!("the volumes don't fit on Shoal's disk on {node}: free space"));
            } else if bytes > host.inventory.docker_free_bytes / 2 {
                self.note(format!("{node} may not have enough disk space to move back"));
            }
        }
    }
}

fn pin(service: &mut ImportedService, host: &Host<'_>) {
    if !service.data_nodes.contains(&host.node) {
        service.data_nodes.push(host.node.clone());
    }
}

/// Returns the slot for which `source` expands to `volume`.
fn find_slot(source: &str, service: &str, volume: &str, host: &Host<'_>) -> Option<u64> {
    let (prefix, _) = source.split_once(".Task.Slot")?.0.rsplit_once("{{")?;
    let rest = volume.strip_prefix(expand(prefix, service, 0, host)?.as_str())?;

    // The text after the slot may start with a digit too.
    let mut slots = (1..=rest.len()).map_while(|end| rest.get(..end)?.parse::<u64>().ok());
    slots.find(|slot| expand(source, service, *slot, host).as_deref() == Some(volume))
}

/// Returns `None` if the name has a placeholder whose value differs between the clusters.
fn expand(source: &str, service: &str, slot: u64, host: &Host<'_>) -> Option<String> {
    let mut parts = source.split("{{");
    let mut name = parts.next()?.to_owned();
    for part in parts {
        let (placeholder, rest) = part.split_once("}}")?;
        match placeholder.trim() {
            ".Service.Name" => name += service,
            ".Node.Hostname" => name += &host.node.hostname,
            ".Task.Slot" if slot > 0 => name += &slot.to_string(),
            _ => return None,
        }
        name += rest;
    }
    Some(name)
}
