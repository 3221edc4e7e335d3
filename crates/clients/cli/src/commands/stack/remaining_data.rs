//! Tells the user which data stays after services are removed, and which expires.

use std::collections::BTreeMap;

use docker_api::object::VolumesByNode;
use serde_json::Value as Json;
use types::limits::TASK_VOLUME_RETENTION;

use super::plan;
use crate::client::Daemon;
use crate::commands::print_line;
use crate::error::CliError;
use crate::output::board::ProgressBoard;
use crate::output::printable;

/// What happens to each volume and directory of some services once they are removed.
#[derive(Default)]
pub(in crate::commands) struct RemainingData(BTreeMap<String, String>);

impl RemainingData {
    /// Call this before the services are removed, while their tasks still have their volumes.
    pub(in crate::commands) async fn find(daemon: &mut Daemon, services: &[Json]) -> Self {
        if services.is_empty() {
            return Self::default();
        }
        // Only the nodes know the volumes of an image's `VOLUME`. The removal doesn't need them.
        let nodes = daemon.get("/shoal/overview/volumes").await.ok();
        Self::new(services, nodes)
    }

    fn new(services: &[Json], nodes: Option<VolumesByNode>) -> Self {
        let mut lines = BTreeMap::new();
        let mounts = services.iter().flat_map(|service| {
            service["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"]
                .as_array()
                .into_iter()
                .flatten()
        });
        for mount in mounts.filter(|mount| mount["ReadOnly"] != true) {
            let source = mount["Source"].as_str().unwrap_or_default();
            if !source.is_empty() && matches!(mount["Type"].as_str(), Some("volume" | "cluster")) {
                // One line stands for the volumes of all slots.
                let parts = source.split("{{").map(|part| part.rsplit("}}").next().unwrap_or(part));
                let name = Vec::from_iter(parts).join("*");
                lines.insert(format!("volume {name}"), "Kept until you remove it".to_owned());
            }
        }

        let days = TASK_VOLUME_RETENTION.0 / 86_400_000;
        let expiry = format!("Retained if it was written to, and expires in {days} days");
        if nodes.as_ref().is_none_or(|all| !all.missing.is_empty()) {
            lines.insert("any other anonymous volume".to_owned(), expiry.clone());
        }
        let volumes = nodes.into_iter().flat_map(|all| all.nodes.into_values()).flatten();
        for volume in volumes {
            let Some(task) = volume.task else { continue };
            if !services.iter().any(|service| plan::name_of(service) == task.service) {
                continue;
            }
            let place = format!("{} in {}", task.target, task.service);
            match task.is_slot_data {
                true => lines.insert(
                    format!("volume {}", volume.name),
                    format!("Kept until you remove it; it has the data of {place}"),
                ),
                false => lines.insert(format!("anonymous volume at {place}"), expiry.clone()),
            };
        }
        Self(lines)
    }

    pub(in crate::commands) fn print(&self) -> Result<(), CliError> {
        self.0
            .iter()
            .try_for_each(|(data, outcome)| print_line(printable(&format!("{data}: {outcome}"))))
    }

    pub(super) fn show(&self, board: &ProgressBoard) {
        self.0.iter().for_each(|(data, outcome)| board.done(data, outcome));
    }
}
