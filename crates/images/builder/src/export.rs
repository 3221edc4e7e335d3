//! Exports the result of a build as a local image, or as a directory or archive on the client.
//!
//! A named image is on disk and known to the cluster before the client sees the result.

use std::collections::BTreeMap;

use buildkit::proto::Exporter;
use buildkit::{Artifact, BuildError, Vertex, digest};
use runtime::build::{LayerStack, pack_directory};
use types::{ImageName, ImageOrigin};

use crate::artifact::BuildOutput;
use crate::delegation::NAMED_BY_MANAGER;
use crate::{Build, Result};

pub(crate) fn check(exporters: &[Exporter]) -> Result<()> {
    for exporter @ Exporter { kind, attrs } in exporters {
        if !["moby", "image", "local", "tar", "docker", "oci"].contains(&kind.as_str()) {
            return Err(format!(
                "--output type={kind} is not supported: use image, local, tar, docker or oci"
            )
            .into());
        }
        for (key, value) in attrs {
            let is_fine = match key.as_str() {
                "name"
                | "source-date-epoch"
                | "unpack"
                | "buildinfo-attrs"
                | "dangling-name-prefix" => true,
                // With this exporter the client pushes afterwards.
                "push" if kind == "moby" => true,
                "tar" | "load" | "store" => value != "false",
                _ => value == "false",
            };
            if !is_fine {
                return Err(format!("--output {key}={value} is not supported").into());
            }
        }
        names(exporter)?;
    }
    Ok(())
}

/// Returns fully qualified names, each with a tag.
pub(crate) fn names(exporter: &Exporter) -> Result<Vec<String>> {
    let whole = |name: &str| {
        let tagged = ImageName::parse(name).ok().and_then(|name| name.tagged());
        tagged.ok_or_else(|| {
            format!("invalid tag {name:?}: use [registry/]name[:tag], with the name in lowercase")
                .into()
        })
    };
    exporter
        .attrs
        .get("name")
        .map_or("", String::as_str)
        .split(',')
        .filter(|name| !name.is_empty())
        .map(whole)
        .collect()
}

impl Build<'_> {
    pub(crate) async fn export(self, outcome: &BuildOutput) -> Result<BTreeMap<String, String>> {
        let BuildOutput::Image { config_json, snapshot } = outcome else {
            return Ok(outcome.metadata());
        };
        let mut response = BTreeMap::new();
        for (number, exporter) in self.job.exporters.iter().enumerate() {
            let kind = exporter.kind.as_str();
            let names = names(exporter)?;
            if matches!(kind, "local" | "tar") {
                let vertex = self.job.vertex(if kind == "tar" {
                    "exporting to client tarball"
                } else {
                    "exporting to client directory"
                });
                vertex.run(self.send_files(number, kind, snapshot)).await?;
                continue;
            }
            response
                .extend((!names.is_empty()).then(|| ("image.name".to_owned(), names.join(","))));
            response.extend(ID_KEYS.map(|key| (key.to_owned(), digest(config_json.as_bytes()))));
            if matches!(kind, "docker" | "oci") {
                let archive = self
                    .runtime()
                    .images()
                    .save_stack(config_json.clone(), snapshot.clone(), names)
                    .map_err(BuildError::new)?;
                let vertex = self.job.vertex(&format!("exporting to {kind} image format"));
                vertex.run(self.job.session()?.send_file(number, archive)).await?;
            } else {
                let vertex = self.job.vertex("exporting to image");
                vertex.run(self.record(config_json, snapshot, &names, &vertex)).await?;
            }
        }
        Ok(response)
    }

    async fn send_files(self, exporter: usize, kind: &str, snapshot: &LayerStack) -> Result<()> {
        let client = self.job.session()?;
        let workspace =
            self.runtime().mount_workspace(snapshot.clone()).await.map_err(BuildError::new)?;
        match kind {
            "tar" => client.send_file(exporter, pack_directory(&workspace.root())?).await,
            _ => {
                client
                    .send_directory(exporter, crate::tree::Tree::new(workspace.root(), workspace))
                    .await
            }
        }
    }

    async fn record(
        self,
        config_json: &str,
        snapshot: &LayerStack,
        names: &[String],
        vertex: &Vertex,
    ) -> Result<()> {
        let id = digest(config_json.as_bytes());
        let events = &self.builder.host.events;
        let recorded = self.runtime().images().record_image(
            config_json.to_owned(),
            snapshot.clone(),
            names.to_vec(),
        );
        recorded.await.map_err(BuildError::new)?;
        vertex.done("exporting layers", 0);
        vertex.done(&format!("writing image {id}"), 0);
        events.emit("image", "create", &id, &[("name", &id)]);
        for name in names {
            if self.job.attr(NAMED_BY_MANAGER).is_empty()
                && let Err(fault) = self.image_sharing().share_image(name, ImageOrigin::Built).await
            {
                vertex.log(2, format!("WARNING: {name}: {fault}\n"));
            }
            vertex.done(&format!("naming to {name}"), 0);
            events.emit("image", "tag", &id, &[("name", docker_api::object::familiar_name(name))]);
        }
        Ok(())
    }
}

pub(crate) const ID_KEYS: [&str; 2] = ["containerimage.digest", "containerimage.config.digest"];
