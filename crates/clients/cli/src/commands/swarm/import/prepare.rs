//! Creates everything that a group needs in Shoal, while its services keep running in Swarm.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use docker_api::object::Created;
use serde_json::{Value as Json, json};
use swarm_import::json::{id_of, image_of};
use swarm_import::{
    ImageSource, ImportedImage, ImportedObject, ImportedService, NodeRequest, ObjectKind, Side,
    specs,
};
use types::{ErrorCode, labels};

use super::migration::{Migration, report};
use crate::commands::print_warnings;
use crate::error::CliError;

impl Migration<'_> {
    pub(super) async fn prepare(&self) -> Result<(), CliError> {
        let record = &self.journal.record;
        report("Copying node labels, networks, secrets and configs");
        self.copy_node_labels().await?;
        let mut ids = BTreeMap::new();
        for object in &record.objects {
            self.journal.check(self.clusters).await?;
            ids.insert(object.swarm_id.clone(), self.copy_object(object).await?);
        }
        for volume in record.volumes.iter().filter(|volume| !volume.is_copied) {
            let request = NodeRequest::DefineVolume(volume.name.clone());
            self.clusters.ask::<()>(&volume.node, &request, None).await?;
        }

        report("Fetching the images");
        for image in &record.images {
            self.fetch_image(image).await?;
        }

        report("Creating the services in Shoal");
        for service in &record.services {
            self.create_service(service, specs::translate(record, service, &ids)).await?;
        }
        Ok(())
    }

    async fn fetch_image(&self, image: &ImportedImage) -> Result<(), CliError> {
        let name = image.name.clone();
        let request = match &image.source {
            ImageSource::DockerId(id) => NodeRequest::LoadImageAs { id: id.clone(), name },
            ImageSource::DockerName => NodeRequest::LoadImage(name),
            ImageSource::Registry => {
                let login = self.args.login(&name).await?;
                let request = NodeRequest::PullImage(name);
                let pulled = self.clusters.ask::<()>(&image.node, &request, login.as_ref()).await;
                let hint = "for a private image, run `shoal login` and add --with-registry-auth";
                return pulled.map_err(|error| error.hint(hint));
            }
        };
        self.clusters.ask::<()>(&image.node, &request, None).await
    }

    async fn copy_node_labels(&self) -> Result<(), CliError> {
        for pair in self.journal.record.nodes.iter().filter(|it| !it.new_labels.is_empty()) {
            let node = self.clusters.get(Side::Shoal, &format!("/nodes/{}", pair.shoal)).await?;
            let mut spec = node["Spec"].clone();
            for (key, value) in &pair.new_labels {
                spec["Labels"][key] = json!(value);
            }
            self.clusters.update(Side::Shoal, "node", &node, &spec).await?;
        }
        Ok(())
    }

    /// Returns the object's ID in Shoal.
    async fn copy_object(&self, object: &ImportedObject) -> Result<String, CliError> {
        if object.is_predefined() {
            return Ok(object.name.clone());
        }

        let kind = object.kind.name();
        let mut original =
            self.clusters.get(Side::Swarm, &format!("/{kind}s/{}", object.swarm_id)).await?;
        if object.kind != ObjectKind::Network {
            // The label tells the copy from an object that a user creates under the same name.
            original["Spec"]["Labels"][labels::IMPORT] = json!(self.journal.mark());
        }

        let existing = self.clusters.find(Side::Shoal, kind, &object.name).await?;
        match (object.kind, existing) {
            (ObjectKind::Secret, existing) => self.copy_secret(object, &original, existing).await?,
            (ObjectKind::Network, None) => self.create_network(&object.name, &original).await?,
            (ObjectKind::Config, None) => {
                self.clusters.post(Side::Shoal, "/configs/create", &original["Spec"]).await?;
            }
            (_, Some(_)) => {}
        }
        Ok(id_of(&self.clusters.require(Side::Shoal, kind, &object.name).await?).to_owned())
    }

    async fn create_network(&self, name: &str, original: &Json) -> Result<(), CliError> {
        let mut request = specs::network_request(original);
        let created = self.clusters.post(Side::Shoal, "/networks/create", &request).await;
        match created {
            Err(error) if error.code == Some(ErrorCode::Conflict) && error.field == "--subnet" => {
                eprintln!("WARNING: network {name} gets a new subnet. {}", error.message);
                request["IPAM"] = Json::Null;
                self.clusters.post(Side::Shoal, "/networks/create", &request).await.map(drop)
            }
            created => created.map(drop),
        }
    }

    async fn copy_secret(
        &self,
        secret: &ImportedObject,
        original: &Json,
        existing: Option<Json>,
    ) -> Result<(), CliError> {
        let name = &secret.name;
        let mut spec = existing.as_ref().unwrap_or(original)["Spec"].clone();
        spec["Driver"] = Json::Null;

        let Some(content) = self.secrets.get(name) else {
            return match &secret.source {
                Some(node) => {
                    let request = NodeRequest::CopySecret { id: secret.swarm_id.clone(), spec };
                    self.clusters.ask::<()>(node, &request, None).await
                }
                None if existing.is_some() => Ok(()),
                None => Err(CliError::usage("--secret", format!("{name}=FILE is required"))),
            };
        };

        spec["Data"] = json!(STANDARD.encode(&content.0));
        let Some(existing) = existing else {
            return self.clusters.post(Side::Shoal, "/secrets/create", &spec).await.map(drop);
        };
        let path = format!("/shoal/secrets/{}/compare", id_of(&existing));
        match docker_api::decode_value(self.clusters.post(Side::Shoal, &path, &spec).await?) {
            Ok(docker_api::object::ContentComparison { equal: true }) => Ok(()),
            _ => Err(CliError::failed(format!(
                "Shoal has a different secret named {name}: remove it"
            ))),
        }
    }

    async fn create_service(
        &self,
        service: &ImportedService,
        mut spec: Json,
    ) -> Result<(), CliError> {
        let name = &service.name;
        match self.clusters.find(Side::Shoal, "service", name).await? {
            Some(existing) if self.journal.owns(&existing) => return Ok(()),
            Some(_) => {
                return Err(CliError::failed(format!("Shoal already has a service named {name}")));
            }
            None => {}
        }

        let mark = self.journal.mark();
        // Even a stopped service is pinned, or it could follow another node's volume of that name.
        spec = specs::start_in_shoal(service, &spec, service.data_nodes.len(), &mark);
        if service.is_finished {
            spec = specs::await_next_run(&spec);
        } else {
            spec = specs::park(Side::Shoal, &spec, &mark);
        }

        let login = self.args.login(image_of(&spec)).await?;
        self.journal.check(self.clusters).await?;
        let mut shoal = self.clusters.open(Side::Shoal).await?;
        let created: Created =
            shoal.post_with_login("/services/create", &spec, login.as_ref()).await?;
        print_warnings(&created);
        Ok(())
    }
}
