//! Plans a service's networks, secrets and configs.

use serde_json::Value as Json;

use super::Planner;
use crate::json::{container_of, id_of, is_running, items, name_of, networks_of, text};
use crate::{ImportedObject, ImportedService, NodePair, ObjectKind};

impl Planner<'_> {
    pub(super) fn add_networks(&mut self, service: &mut ImportedService) {
        let input = self.input;
        for attachment in networks_of(&service.spec) {
            let id = text(&attachment["Target"]);
            let Some(network) = input.swarm.networks.iter().find(|it| id_of(it) == id) else {
                let name = &service.name;
                self.block_before_trial(format!("{name} uses the missing network {id}: update it"));
                continue;
            };

            let name = name_of(network);
            let driver = text(&network["Driver"]);
            let existing = input.shoal.networks.iter().find(|it| name_of(it) == name);
            let object = imported(ObjectKind::Network, network, existing);
            match existing {
                _ if object.is_predefined() => {}
                Some(own) if own["Driver"] != driver || own["Scope"] != "swarm" => {
                    self.block_before_trial(format!(
                        "Shoal has a different network named {name}: remove it"
                    ));
                }
                Some(_) => self.note(format!("Shoal's existing network {name} is used")),
                None if driver == "overlay" => {}
                None => self.block_before_trial(format!(
                    "create the {driver} network {name} in Shoal first"
                )),
            }

            service.uses_host |= driver != "overlay";
            self.add_object(object);
        }
    }

    pub(super) fn add_files(&mut self, service: &ImportedService) {
        let input = self.input;
        let container = container_of(&service.spec);
        for config in input.swarm.configs.iter().filter(|it| mounts(container, "Config", it)) {
            let name = name_of(config);
            let existing = input.shoal.configs.iter().find(|it| name_of(it) == name);
            if existing.is_some_and(|own| own["Spec"]["Data"] != config["Spec"]["Data"]) {
                self.block(format!("Shoal has a different config named {name}: remove it"));
            }
            self.add_object(imported(ObjectKind::Config, config, existing));
        }

        for secret in input.swarm.secrets.iter().filter(|it| mounts(container, "Secret", it)) {
            let name = name_of(secret);
            let existing = input.shoal.secrets.iter().find(|it| name_of(it) == name);
            let is_supplied = input.supplied_secrets.contains(name);
            let source = self.source_of(secret).filter(|_| !is_supplied);
            match &source {
                Some(node) if node.is_manager => {}
                Some(node) => {
                    self.note(format!("secret {name} is read on worker {}", node.hostname))
                }
                None if is_supplied => {}
                None if existing.is_some() => {
                    self.note(format!("Shoal's existing secret {name} is used"));
                }
                None if secret["Spec"]["Driver"].is_object() => self.block(format!(
                    "secret {name} has a driver: create it in Shoal with `shoal secret create \
                     --driver {}` and the same labels, or add --secret {name}=FILE",
                    text(&secret["Spec"]["Driver"]["Name"])
                )),
                None => {
                    self.block(format!("secret {name} can't be read: add --secret {name}=FILE"))
                }
            }
            let object = imported(ObjectKind::Secret, secret, existing);
            self.add_object(ImportedObject { source, ..object });
        }
    }

    /// A node's own report isn't enough: Swarm must have given it the secret.
    fn source_of(&self, secret: &Json) -> Option<NodePair> {
        // Their files hold the value for one task, not the secret itself.
        if secret["Spec"]["Templating"].is_object() || secret["Spec"]["Driver"].is_object() {
            return None;
        }

        let has_task = |node: &NodePair| {
            self.input.swarm.tasks.iter().any(|task| {
                is_running(task)
                    && text(&task["NodeID"]) == node.swarm
                    && mounts(&task["Spec"]["ContainerSpec"], "Secret", secret)
            })
        };
        let mut hosts = self.hosts.iter().filter(|it| it.inventory.secrets.contains(id_of(secret)));
        hosts.find(|host| has_task(&host.node)).map(|host| host.node.clone())
    }

    fn add_object(&mut self, object: ImportedObject) {
        let objects = &mut self.plan.record.objects;
        if objects.iter().all(|known| known.swarm_id != object.swarm_id) {
            objects.push(object);
        }
    }
}

fn imported(kind: ObjectKind, object: &Json, existing: Option<&Json>) -> ImportedObject {
    ImportedObject {
        kind,
        name: name_of(object).to_owned(),
        swarm_id: id_of(object).to_owned(),
        is_new: existing.is_none(),
        source: None,
    }
}

/// `kind` is `Secret` or `Config`.
fn mounts(container: &Json, kind: &str, file: &Json) -> bool {
    items(&container[format!("{kind}s")]).iter().any(|it| it[format!("{kind}ID")] == file["ID"])
}
