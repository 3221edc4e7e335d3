//! Checks that a move back loses nothing that was added in Shoal, before anything is changed.

use swarm_import::json::{hostname_of, id_of, is_live, is_ready};
use swarm_import::{NodePair, NodeRequest, Side, find_changed_mounts, find_left_behind};

use super::migration::{Migration, report};
use crate::error::CliError;
use crate::output::printable;

impl Migration<'_> {
    pub(super) async fn check_way_back(&self) -> Result<(), CliError> {
        let record = &self.journal.record;
        let services = self.clusters.list(Side::Shoal, "/services").await?;
        let networks = self.clusters.list(Side::Shoal, "/networks").await?;
        let in_swarm = self.clusters.list(Side::Swarm, "/services").await?;
        let left = find_left_behind(record, &services, &networks);
        if let Some(reason) = left.or_else(|| find_changed_mounts(record, &in_swarm)) {
            return Err(CliError::failed(printable(&reason)));
        }

        // This fails if a share has been pruned, which Docker could replace with an empty volume.
        for volume in record.volumes.iter().filter(|volume| !volume.is_copied) {
            if record.services.iter().any(|service| service.data_nodes.contains(&volume.node)) {
                let request = NodeRequest::DefineVolume(volume.name.clone());
                self.clusters.ask::<()>(&volume.node, &request, None).await?;
            }
        }
        self.check_reachable_volumes(Side::Shoal).await?;
        if !self.args.drop_anonymous_volumes {
            self.check_anonymous_volumes().await?;
        }

        report("Swarm uses its own service definitions, without any changes made in Shoal.");
        Ok(())
    }

    async fn check_anonymous_volumes(&self) -> Result<(), CliError> {
        let mut tasks = Vec::new();
        for service in &self.journal.record.services {
            tasks.extend(self.clusters.tasks(Side::Shoal, &service.name).await?);
        }
        tasks.retain(is_live);

        for node in self.clusters.list(Side::Shoal, "/nodes").await? {
            if !is_ready(&node) || tasks.iter().all(|task| task["NodeID"] != node["ID"]) {
                continue;
            }

            let pair = NodePair {
                hostname: hostname_of(&node).to_owned(),
                shoal: id_of(&node).to_owned(),
                ..NodePair::default()
            };
            let found: Vec<String> =
                self.clusters.ask(&pair, &NodeRequest::FindAnonymousData, None).await?;
            if let Some(id) = found.iter().find(|id| tasks.iter().any(|task| id_of(task) == *id)) {
                let host = printable(&pair.hostname);
                return Err(CliError::failed(format!(
                    "task {id} on {host} has an anonymous volume, which would be deleted"
                ))
                .hint("save its files, and add --drop-anonymous-volumes"));
            }
        }
        Ok(())
    }
}
