//! Ends an import by removing the services from one of the clusters. No volume is deleted.

use serde_json::Value as Json;
use swarm_import::json::id_of;
use swarm_import::{ImportedObject, NodeRequest, ObjectKind, Side, specs};
use types::{ErrorCode, labels};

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
        self.check_volumes(Side::Shoal).await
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

        self.release_objects().await?;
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
            self.remove_unless_needed(object).await?;
        }

        self.release_objects().await?;
        self.end_volumes(NodeRequest::RetireVolume).await?;
        self.clusters.remove(Side::Shoal, "config", &self.journal.id).await?;
        report(&format!("{} is running in Swarm.", record.name()));
        Ok(())
    }

    /// Another group may have started to use the object, or it may have content that Swarm lacks.
    async fn remove_unless_needed(&self, object: &ImportedObject) -> Result<(), CliError> {
        let kind = object.kind.name();
        let Some(found) = self.clusters.find(Side::Shoal, kind, &object.name).await? else {
            return Ok(());
        };

        let is_unchanged = self.journal.owns(&found) && found["UpdatedAt"] == found["CreatedAt"];
        if object.kind != ObjectKind::Network && !is_unchanged {
            report(&format!(
                "Keeping {kind} {}, which was changed in Shoal. Swarm uses its original.",
                object.name
            ));
            return Ok(());
        }

        self.journal.check(self.clusters).await?;
        let in_use = [ErrorCode::Conflict, ErrorCode::FailedPrecondition, ErrorCode::Invalid];
        match self.clusters.remove(Side::Shoal, kind, id_of(&found)).await {
            Err(error) if error.code.is_some_and(|code| in_use.contains(&code)) => Ok(()),
            removed => removed,
        }
    }

    /// Removes the import's label from the secrets and configs that stay in Shoal.
    async fn release_objects(&self) -> Result<(), CliError> {
        for object in &self.journal.record.objects {
            let kind = object.kind.name();
            let found = self.clusters.find(Side::Shoal, kind, &object.name).await?;
            let Some(own) = found.filter(|it| self.journal.owns(it)) else { continue };

            let mut spec = own["Spec"].clone();
            if let Some(names) = spec["Labels"].as_object_mut() {
                names.remove(labels::IMPORT);
            }
            self.clusters.update(Side::Shoal, kind, &own, &spec).await?;
        }
        Ok(())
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
