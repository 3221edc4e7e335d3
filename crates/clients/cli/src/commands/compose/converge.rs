//! Creates, replaces and removes containers until they match the Compose files.
//!
//! A replacement is created before the old container is removed, and inherits its anonymous
//! volumes. An interrupted replacement is finished by the next run.

use compose::container::{self, ServiceContainer, label};
use compose::{DeployTarget, YamlNode};
use docker_api::percent_encode;
use serde_json::{Value as Json, json};

use super::context::{ComposeContext, Container, Order, for_each_concurrent};
use super::resources::ImagePolicy;
use crate::compose_files::{read_file, reject_unsupported};
use crate::error::CliError;

#[derive(clap::Args, Debug, Default)]
pub(super) struct Policy {
    /// Recreate containers even if nothing has changed
    #[arg(long)]
    force_recreate: bool,
    /// Also recreate the containers of the named services' dependencies
    #[arg(long, conflicts_with = "no_recreate")]
    always_recreate_deps: bool,
    /// Do not recreate existing containers
    #[arg(long, conflicts_with_all = ["force_recreate", "renew_anon_volumes"])]
    pub(super) no_recreate: bool,
    /// Recreate containers with empty anonymous volumes
    #[arg(short = 'V', long)]
    renew_anon_volumes: bool,
    /// Remove containers of services that are no longer in the Compose files
    #[arg(long)]
    pub(super) remove_orphans: bool,
    #[command(flatten)]
    pub(super) images: ImagePolicy,
    /// Number of containers to run for a service
    #[arg(long, value_name = "SERVICE=NUMBER", value_parser = parse_scale)]
    pub(super) scale: Vec<(String, u64)>,
    /// Seconds to wait for a container to stop before killing it
    #[arg(short, long, value_name = "SECONDS")]
    pub(super) timeout: Option<i64>,
    /// Accepted for compatibility; Shoal asks no questions, and never recreates a volume
    #[arg(short, long)]
    yes: bool,
}

pub(super) fn parse_scale(text: &str) -> Result<(String, u64), &'static str> {
    let pair =
        text.split_once('=').and_then(|(name, count)| Some((name.into(), count.parse().ok()?)));
    pair.ok_or("use SERVICE=NUMBER")
}

/// A service with the ids of the containers and the image that it refers to.
pub(super) struct Template<'a> {
    name: &'a str,
    pub(super) service: YamlNode,
    image_id: String,
    links: Vec<String>,
}

impl ComposeContext<'_> {
    /// Checks the chosen services, and gets all that their containers need.
    pub(super) async fn prepare(&self, policy: &Policy) -> Result<(), CliError> {
        let mut used = self.project.clone();
        used.select(&self.selected);
        used.drop_unused();
        let fault = |(name, service): (&str, &YamlNode)| {
            let replica =
                ServiceContainer { service: name, name, number: None, image_id: "", links: &[] };
            let request = container::create_request(&used, service, replica, &read_file);
            request.and(container::inline_files(&used, service)).and(self.count(name, policy)).err()
        };
        let unknown = policy.scale.iter().filter_map(|(name, _)| used.service(name).err());
        crate::compose_files::warn_of_fields(&used, DeployTarget::Containers);
        reject_unsupported(
            &used,
            DeployTarget::Containers,
            used.services().filter_map(fault).chain(unknown).collect(),
        )?;
        self.check_stacks().await?;
        self.check_external(&used).await?;

        self.ensure_images(&policy.images).await?;
        self.ensure_resources(&used).await?;
        let orphans = self.orphans().await?;
        if policy.remove_orphans {
            for_each_concurrent(&orphans, async |item| {
                self.remove_container(item, policy.timeout, "").await
            })
            .await?;
        } else if !orphans.is_empty() {
            let names = orphans.iter().map(Container::name).collect::<Vec<_>>().join(", ");
            self.board.warn(&format!(
                "found orphan containers: {names}; use --remove-orphans to remove them"
            ));
        }
        Ok(())
    }

    /// Containers of services that the files do not have, and those of `run` that have ended.
    pub(super) async fn orphans(&self) -> Result<Vec<Container>, CliError> {
        let is_known = |name: &str| {
            self.service(name).is_present() || self.project.disabled[name].is_present()
        };
        let mut all = self.all().await?;
        all.retain(|item| {
            !is_known(item.service()) || (item.is_one_off() && item.0.state == "exited")
        });
        Ok(all)
    }

    fn count(&self, name: &str, policy: &Policy) -> Result<u64, compose::ComposeError> {
        let requested =
            policy.scale.iter().rfind(|(service, _)| service == name).map(|(_, count)| *count);
        let count = requested.or(self.project.replicas(name)).unwrap_or(1);
        let service = self.service(name);
        if count > 1 && service["container_name"].is_set() {
            return Err(service["container_name"].error("several replicas cannot share one name"));
        }
        if count > REPLICAS_MAX {
            return Err(
                service.error(format!("at most {REPLICAS_MAX} replicas can run on one node"))
            );
        }
        Ok(count)
    }

    /// `named` are the services of the command line: only they are replaced by force.
    pub(super) async fn converge(&self, policy: &Policy, named: &[String]) -> Result<(), CliError> {
        let service = async |name: &str| {
            let count = self.count(name, policy)? as usize;
            let mut old = self.finish_replacements(name).await?;
            let surplus = old.split_off(count.min(old.len()));
            for_each_concurrent(&surplus, async |item| {
                self.remove_container(item, policy.timeout, "").await
            })
            .await?;
            if count == 0 {
                return Ok(());
            }
            let template = self.template(name).await?;
            let next = old.last().map_or(1, |last| last.number() + 1);
            let new = (next..).take(count - old.len());
            let is_named = named.is_empty() || named.iter().any(|item| item == name);
            let is_forced = match is_named {
                true => policy.force_recreate || policy.renew_anon_volumes,
                false => policy.always_recreate_deps,
            };
            old.retain(|item| {
                !policy.no_recreate && (is_forced || self.has_changed(&template, item))
            });
            if !old.is_empty() {
                self.stop_dependents(name, policy.timeout).await?;
            }
            let inherits = !(is_named && policy.renew_anon_volumes);
            let replace = async |item: &Container| {
                let mut body =
                    self.body(&template, &self.name_of(name, item.number()), Some(item.number()))?;
                if inherits {
                    inherit_volumes(&mut body, item);
                }
                let replaced = self.replace(item, &body, policy.timeout);
                self.board.step(&item.progress_label(), ("Recreating", "Recreated"), replaced).await
            };
            for_each_concurrent(&old, replace).await?;
            let create = async |number| {
                let container = self.name_of(name, number);
                let body = self.body(&template, &container, Some(number))?;
                let line = format!("container {container}");
                let created = self.create(name, &container, &body);
                self.board.step(&line, ("Creating", "Created"), created).await.map(drop)
            };
            for_each_concurrent(new, create).await
        };
        self.in_order(Order::DependenciesFirst, service).await
    }

    fn name_of(&self, service: &str, number: u64) -> String {
        match self.service(service)["container_name"].text() {
            "" => self.project.scoped_name(&[service, &number.to_string()]),
            name => name.to_owned(),
        }
    }

    /// Returns the replicas, after removing or renaming those that still have a replacement's
    /// temporary name.
    async fn finish_replacements(&self, service: &str) -> Result<Vec<Container>, CliError> {
        let all = self.replicas(service).await?;
        let mut is_changed = false;
        for item in &all {
            let name = self.name_of(service, item.number());
            let Some((old, _)) =
                item.name().split_once('_').filter(|(id, rest)| id.len() == 12 && *rest == name)
            else {
                continue;
            };
            match all.iter().any(|other| other.0.id.starts_with(old) || other.name() == name) {
                true => self.remove_container(item, None, "").await?,
                false => {
                    self.execute(&item.path(&format!("/rename?name={}", percent_encode(&name))))
                        .await?
                }
            }
            is_changed = true;
        }
        if is_changed { self.replicas(service).await } else { Ok(all) }
    }

    pub(super) async fn template<'a>(&self, name: &'a str) -> Result<Template<'a>, CliError> {
        let mut service = self.service(name).clone();
        let mut links = Vec::new();
        let first_of = async |other: &str| {
            let first = self.replicas(other).await?.into_iter().next().map(|item| item.0.id);
            first.ok_or_else(|| {
                CliError::failed(format!("{name} needs a container of service {other}"))
            })
        };
        for key in ["network_mode", "ipc", "pid"] {
            if let Some(other) = service[key].text().strip_prefix("service:") {
                service.set(key, format!("container:{}", first_of(other).await?));
            }
        }
        for source in service.entry("volumes_from").children_mut() {
            let text = source.text();
            let (other, mode) = text.split_at(text.find(':').unwrap_or(text.len()));
            source.value = match text.strip_prefix("container:") {
                Some(container) => container.into(),
                None => (first_of(other).await? + mode).into(),
            };
        }
        for link in service["links"].texts() {
            let (other, alias) = link.split_once(':').unwrap_or((link, link));
            links.extend(
                self.replicas(other).await?.iter().map(|item| format!("{}:{alias}", item.name())),
            );
        }
        let image_id = self.image_id(&self.project.image(name)).await?.unwrap_or_default();
        Ok(Template { name, service, image_id, links })
    }

    pub(super) fn body(
        &self,
        template: &Template<'_>,
        name: &str,
        number: Option<u64>,
    ) -> Result<Json, CliError> {
        let Template { image_id, links, .. } = template;
        let replica = ServiceContainer { service: template.name, name, number, image_id, links };
        Ok(container::create_request(&self.project, &template.service, replica, &read_file)?)
    }

    fn has_changed(
        &self,
        Template { service, image_id, .. }: &Template<'_>,
        old: &Container,
    ) -> bool {
        let name = |kind: &str, key: &str| self.project.root[kind][key]["name"].text();
        let has_network =
            |key| old.0.network_settings["Networks"].get(name("networks", key)).is_some();
        let volumes =
            service["volumes"].items().iter().filter(|item| item["type"].text() == "volume");
        let mut volumes = volumes.map(|item| name("volumes", item["source"].text()));
        old.label(label::HASH) != container::config_hash(service)
            || old.0.image_id != *image_id
            || !service["networks"].keys().all(has_network)
            || !volumes
                .all(|name| name.is_empty() || old.0.mounts.iter().any(|item| item["Name"] == name))
    }

    /// Stops the services that say `restart: true` of this one; `up` starts them again.
    async fn stop_dependents(&self, name: &str, timeout: Option<i64>) -> Result<(), CliError> {
        let mut all = self.containers().await?;
        all.retain(|item| self.service(item.service())["depends_on"][name]["restart"].is_set());
        for_each_concurrent(&all, async |item| self.stop_container(item, timeout).await).await
    }

    /// Returns the new container's path in the API.
    pub(super) async fn create(
        &self,
        service: &str,
        name: &str,
        body: &Json,
    ) -> Result<String, CliError> {
        self.dry_run.iter().for_each(|changes| changes.create(name, body));
        let platform = percent_encode(self.service(service)["platform"].text());
        let path = format!("/containers/create?name={}&platform={platform}", percent_encode(name));
        let created = self.post(&path, body).await;
        let created = created.map_err(|it| it.locate_by_key(&self.project, "services", service))?;
        let created: docker_api::object::Created =
            docker_api::decode_value(created).map_err(|it| CliError::invalid_response(&it))?;
        let warnings = created.warnings.iter().flatten();
        warnings.for_each(|text| self.board.warn(&format!("{service}: {text}")));
        Ok(format!("/containers/{}", created.id))
    }

    async fn replace(
        &self,
        old: &Container,
        body: &Json,
        timeout: Option<i64>,
    ) -> Result<(), CliError> {
        let name = self.name_of(old.service(), old.number());
        if let Some(changes) = &self.dry_run {
            changes.remove(old);
            changes.create(&name, body);
            return Ok(());
        }
        let new = self.create(old.service(), &format!("{:.12}_{name}", old.0.id), body).await?;
        self.stop_container(old, timeout).await?;
        self.delete(&old.path("?force=1")).await?;
        self.execute(&format!("{new}/rename?name={}", percent_encode(&name))).await
    }
}

/// Mounts the old container's anonymous volumes, the image's too, where the service names no other.
fn inherit_volumes(body: &mut Json, old: &Container) {
    let host = &mut body["HostConfig"];
    let mut mounts = host["Mounts"].as_array().cloned().unwrap_or_default();
    for volume in old.0.mounts.iter().filter(|item| item["Type"] == "volume") {
        let [name, target] =
            ["Name", "Destination"].map(|key| volume[key].as_str().unwrap_or_default());
        let is_anonymous = name.len() == 64 && name.bytes().all(|digit| digit.is_ascii_hexdigit());
        match mounts.iter_mut().find(|mount| mount["Target"] == target) {
            Some(mount) if mount["Type"] == "volume" && mount["Source"].is_null() => {
                mount["Source"] = json!(name);
            }
            None if is_anonymous && host["Tmpfs"].get(target).is_none() => {
                let read_only = volume["RW"] == false;
                mounts.push(json!({ "Source": name, "Target": target, "ReadOnly": read_only }));
            }
            _ => {}
        }
    }
    host["Mounts"] = json!(mounts);
}

/// The addresses of a network that gets its subnet by default.
const REPLICAS_MAX: u64 = 4_000;
