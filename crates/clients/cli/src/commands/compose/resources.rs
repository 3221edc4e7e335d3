//! Pulls or builds the images, and creates the networks and volumes, that a project's containers
//! need.
//!
//! A volume is never replaced, and nothing of another project is changed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use compose::container::{self, label};
use compose::{Project, YamlNode};
use docker_api::percent_encode;
use serde_json::Value as Json;

use super::build::Selection;
use super::context::{ComposeContext, ProjectLoader, for_each_concurrent};
use crate::build::Overrides;
use crate::commands::image::{self, registry};
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(super) struct Pull {
    /// Continue if an image cannot be pulled
    #[arg(long)]
    ignore_pull_failures: bool,
    /// Skip services that have a `build` section
    #[arg(long)]
    ignore_buildable: bool,
    /// When to pull images
    #[arg(long, default_value = "always", value_parser = ["always", "missing"])]
    policy: String,
    #[command(flatten)]
    selection: Selection,
}

#[derive(clap::Args, Clone, Debug, Default)]
pub(super) struct ImagePolicy {
    /// When to pull images; overrides `pull_policy`
    #[arg(long, value_name = "WHEN", value_parser = ["always", "missing", "never"])]
    pull: Option<String>,
    /// Build images even if they already exist
    #[arg(long)]
    pub(super) build: bool,
    /// Do not build images, even if they are missing
    #[arg(long, conflicts_with = "build")]
    pub(super) no_build: bool,
    /// Accepted for compatibility; the progress of a pull is always a single line
    #[arg(long)]
    quiet_pull: bool,
}

pub(super) async fn pull(at: ProjectLoader<'_>, args: &Pull) -> Result<(), CliError> {
    let mut context = args.selection.load(at)?;
    context.selected.retain(|name| {
        let service = &context.project.root["services"][name];
        let is_built = args.ignore_buildable && service["build"].is_present();
        let is_local = matches!(service["pull_policy"].text(), "never" | "build");
        service["image"].is_set() && !is_built && !is_local
    });
    let policy = ImagePolicy { pull: Some(args.policy.clone()), no_build: true, ..<_>::default() };
    match context.ensure_images(&policy).await {
        Err(error) if args.ignore_pull_failures => context.board.warn(&error.message),
        result => result?,
    }
    Ok(())
}

impl ComposeContext<'_> {
    pub(super) async fn image_id(&self, image: &str) -> Result<Option<String>, CliError> {
        let found = self.find(&format!("/images/{}/json", percent_encode(image))).await?;
        Ok(found.and_then(|image| image["Id"].as_str().map(str::to_owned)))
    }

    /// Pulls images, and builds those that are asked for or that no registry gives.
    pub(super) async fn ensure_images(&self, policy: &ImagePolicy) -> Result<(), CliError> {
        let buildable = self.buildable().filter(|_| !policy.no_build);
        let mut builds: Vec<&str> = buildable.collect();
        let is_forced = |name: &str| {
            policy.build
                || policy.pull.is_none() && self.service(name)["pull_policy"].text() == "build"
        };
        let mut images = BTreeMap::new();
        for name in &self.selected {
            let service = self.service(name);
            let policy = policy.pull.as_deref().unwrap_or(service["pull_policy"].text());
            let mounts =
                service["volumes"].items().iter().filter(|item| item["type"].text() == "image");
            let hooks = service["pre_start"].items().iter().map(|hook| &hook["image"]);
            let more =
                mounts.map(|mount| &mount["source"]).chain(hooks).map(|item| item.text().into());
            images.extend(
                more.chain([self.project.image(name)]).map(|item| ((item, policy), service)),
            );
        }
        let wanted = RefCell::new(BTreeSet::new());
        for_each_concurrent(images, async |((image, policy), service)| {
            // Another service may be the one that builds this image.
            let Some(maker) = builds.iter().find(|name| self.project.image(name) == image) else {
                return self.ensure_image(&image, policy, service).await;
            };
            // A wrong policy is an error, and no reason to build.
            should_pull(policy, service, false)?;
            let is_built =
                is_forced(maker) || self.ensure_image(&image, policy, service).await.is_err();
            wanted.borrow_mut().extend(is_built.then_some(*maker));
            Ok(())
        })
        .await?;
        builds.retain(|name| wanted.borrow().contains(name));
        self.build(builds, &Overrides::default()).await.map(drop)
    }

    async fn ensure_image(
        &self,
        name: &str,
        policy: &str,
        service: &YamlNode,
    ) -> Result<(), CliError> {
        let is_there = self.image_id(name).await?.is_some();
        let result = if should_pull(policy, service, is_there)? && service["image"].is_set() {
            let platform = service["platform"].is_set().then(|| service["platform"].text());
            let pulled = async {
                // Whether the registry has the image decides if it would be built instead.
                if self.dry_run.is_some() {
                    self.with_daemon(async |daemon| registry::digest(daemon, name).await).await?;
                }
                self.change(async |daemon| image::fetch(daemon, name, platform, true).await).await
            };
            self.board.step(&format!("image {name}"), ("Pulling", "Pulled"), pulled).await.map(drop)
        } else if is_there {
            Ok(())
        } else {
            Err(service.error(format!("this node has no image {name}")).into())
        };
        let hint = "run `shoal compose build` to build it";
        result.map_err(|error| if service["build"].is_present() { error.hint(hint) } else { error })
    }

    /// Fails if an external network or volume of `used`, a part of the project, doesn't exist.
    pub(super) async fn check_external(&self, used: &Project) -> Result<(), CliError> {
        // A worker knows an overlay only while it has a container there.
        let is_in_swarm = async || {
            let info: docker_api::object::Info = self.get("/info").await.unwrap_or_default();
            info.swarm.local_node_state == "active"
        };
        for kind in ["networks", "volumes"] {
            for (_, node) in used.root[kind].entries().filter(|it| it.1["external"].is_set()) {
                let name = node["name"].text();
                let exists = self.find_resource(kind, name).await?.is_some();
                if !(exists || kind == "networks" && is_in_swarm().await) {
                    let kind = kind.trim_end_matches('s');
                    let problem =
                        format!("{kind} {name} is declared as external but does not exist");
                    let hint = format!(
                        "create it with `shoal {kind} create {name}`, or remove `external` from \
                         the file"
                    );
                    return Err(CliError::from(node.error(problem)).hint(hint));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn find_resource(
        &self,
        kind: &str,
        name: &str,
    ) -> Result<Option<Json>, CliError> {
        let found = self.find(&format!("/{kind}/{}", percent_encode(name))).await?;
        // A network is also found by the beginning of its id.
        Ok(found.filter(|found| found["Name"] == name || found["Id"] == name))
    }

    /// Makes the networks and volumes of `used`, a part of the project.
    pub(super) async fn ensure_resources(&self, used: &Project) -> Result<(), CliError> {
        for kind in ["networks", "volumes"] {
            for (key, _) in used.root[kind].entries().filter(|it| !it.1["external"].is_set()) {
                self.ensure_resource(kind, key).await?;
            }
        }
        Ok(())
    }

    async fn ensure_resource(&self, kind: &str, key: &str) -> Result<(), CliError> {
        let node = &self.project.root[kind][key];
        let body = container::resource_request(&self.project, kind, key);
        let name = node["name"].text();
        let line = format!("{} {name}", kind.trim_end_matches('s'));
        let path = format!("/{kind}/{}", percent_encode(name));
        let old = self.find_resource(kind, name).await?;
        if let Some(labels) = old.as_ref().map(|old| &old["Labels"]) {
            let warn = |text: &str| self.board.warn(&format!("{line} {text}"));
            if labels[label::PROJECT] != self.project.name.as_str() {
                warn("was not created for this project: set `external: true` to share it");
                return Ok(());
            }
            if labels.get(label::HASH).is_none_or(|hash| *hash == body["Labels"][label::HASH]) {
                return Ok(());
            }
            if kind == "volumes" {
                warn("keeps its data and its old settings: remove it to apply the new ones");
                return Ok(());
            }
            let mut on_it = self.all().await?;
            on_it.retain(|item| item.0.network_settings["Networks"].get(name).is_some());
            for_each_concurrent(&on_it, async |item| self.stop_container(item, None).await).await?;
            self.board.step(&line, ("Removing", "Removed"), self.delete(&path)).await?;
        }
        let path = format!("/{kind}/create");
        let locate = |error: CliError| error.locate_by_key(&self.project, kind, key);
        let request = async { self.post(&path, &body).await.map_err(locate) };
        let created = self.board.step(&line, ("Creating", "Created"), request);
        self.board.warn_from_response(&line, &created.await?);
        Ok(())
    }
}

fn should_pull(policy: &str, service: &YamlNode, is_there: bool) -> Result<bool, CliError> {
    Ok(match policy {
        "never" | "build" => false,
        "" | "missing" => !is_there,
        // A node keeps no time of the last pull, and asking for a known image costs little.
        "always" | "refresh" | "daily" | "weekly" => true,
        _ if policy.starts_with("every_") => true,
        _ => return Err(service["pull_policy"].error("use always, missing or never").into()),
    })
}
