//! Ends an import by removing the services from one of the clusters. No volume is deleted.

use serde_json::Value as Json;
use swarm_import::json::id_of;
use swarm_import::{ImportedObject, NodeRequest, Side, specs};
use types::ErrorCode;

use super::handover::shortfall;
use super::migration::{Migration, report};
use crate::error::CliError;
use crate::output::printable;

impl Migration<'_> {
    pub(super) async fn check_finish(&self) -> Result<(), CliError> {
        for service in self.journal.record.moving_services() {
            let name = &service.name;
            let old = self.clusters.find(Side::Swarm, "service", name).await?;
            if old.is_some_and(|old| !specs::is_parked(Side::Swarm, &old["Spec"])) {
                return Err(CliError::failed(format!("{name} is not stopped in Swarm"))
                    .hint("use --apply to stop it; its writes there are not copied to Shoal"));
            }

            let current = self.clusters.require(Side::Shoal, "service", name).await?;
            if specs::has_saved_ports(&current["Spec"]) {
                return Err(CliError::failed(format!("{name} has been rolled back in Shoal"))
                    .hint("use --apply to restore it"));
            }

            let tasks = self.clusters.tasks(Side::Shoal, name).await?;
            if let Some(problem) = shortfall(Side::Shoal, service, &current, &tasks) {
                return Err(CliError::failed(printable(&problem)).hint("fix it, or use --back"));
            }
        }
        Ok(())
    }

    pub(super) async fn finish(&self) -> Result<(), CliError> {
        let record = &self.journal.record;
        report("Removing the services from Swarm");
        for service in &record.services {
            if let Some(old) = self.clusters.find(Side::Swarm, "service", &service.name).await? {
                self.clusters.remove(Side::Swarm, "service", id_of(&old)).await?;
            }
            let release =
                |spec: &Json| specs::is_marked(spec).then(|| specs::release(service, spec));
            self.rewrite(Side::Shoal, &service.name, &release).await?;
        }

        self.end_volumes(NodeRequest::ReleaseVolume).await?;
        self.clusters.remove(Side::Shoal, "config", &self.journal.id).await?;
        report(&format!("The import of {} is finished. Docker's volumes remain.", record.name()));
        Ok(())
    }

    pub(super) async fn discard(&self) -> Result<(), CliError> {
        let record = &self.journal.record;
        report("Removing the services from Shoal");
        for service in &record.services {
            let found = self.clusters.find(Side::Shoal, "service", &service.name).await?;
            if let Some(own) = found.filter(|it| self.journal.owns(it)) {
                self.wait_until_stopped(Side::Shoal, service).await?;
                self.clusters.remove(Side::Shoal, "service", id_of(&own)).await?;
            }
        }
        for object in record.objects.iter().filter(|it| it.is_new && !it.is_predefined()) {
            self.remove_unless_used(object).await?;
        }

        self.end_volumes(NodeRequest::RetireVolume).await?;
        self.clusters.remove(Side::Shoal, "config", &self.journal.id).await?;
        report(&format!("{} is running in Swarm.", record.name()));
        Ok(())
    }

    /// Another group may have started to use the object.
    async fn remove_unless_used(&self, object: &ImportedObject) -> Result<(), CliError> {
        let kind = object.kind.name();
        let Some(found) = self.clusters.find(Side::Shoal, kind, &object.name).await? else {
            return Ok(());
        };

        self.journal.check(self.clusters).await?;
        let in_use = [ErrorCode::Conflict, ErrorCode::FailedPrecondition, ErrorCode::Invalid];
        match self.clusters.remove(Side::Shoal, kind, id_of(&found)).await {
            Err(error) if error.code.is_some_and(|code| in_use.contains(&code)) => Ok(()),
            removed => removed,
        }
    }

    async fn end_volumes(
        &self,
        request: fn(swarm_import::VolumeRequest) -> NodeRequest,
    ) -> Result<(), CliError> {
        for volume in self.journal.record.volumes.iter().filter(|volume| volume.is_copied) {
            self.journal.check(self.clusters).await?;
            match self.send_volume_request(volume, request(self.volume_request(volume))).await {
                // The node has been removed from the cluster.
                Err(error) if error.is_not_found() => {}
                ended => ended?,
            }
        }
        Ok(())
    }
}
