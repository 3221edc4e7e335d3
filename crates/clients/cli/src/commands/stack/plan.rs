//! Compares a project with the cluster, to find the objects that a deploy creates, updates and
//! removes.
//!
//! Planning changes nothing, and `diff` and `deploy` use the same plan.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base::Timestamp;
use compose::stack::{self, IMAGE, NAMESPACE};
use compose::{DeployTarget, Project};
use docker_api::{object, percent_encode};
use http::HeaderValue;
use serde_json::{Value as Json, json};
use types::labels::{STACK_RULES, STACK_RULES_COMPOSE, STACK_RULES_SWARM, STOPPED};
use types::web::{HTTP_AUTH, HTTP_CLIENTS};
use types::{Fault, OFF, ServiceMode, ServiceSpec, UpdateState};

use super::differences::{Side, compare, compare_sides};
use super::variable_fields::VariableFields;
use crate::client::Daemon;
use crate::commands::{image, pin_image};
use crate::compose_files::{read_file, reject_unsupported};
use crate::error::CliError;
use crate::object_kind::ObjectKind;

#[derive(clap::Args, Debug)]
pub(super) struct PlanOptions {
    /// Remove services that are no longer in the Compose files
    #[arg(long)]
    pub(super) prune: bool,
    /// Keep the deployed secrets and configs whose files are missing, and fail if any other file or
    /// variable is missing
    #[arg(long)]
    pub(super) keep_missing: bool,
    /// When to query the registry to pin an image tag to a digest
    #[arg(long, value_name = "WHEN", default_value = "always")]
    #[arg(value_parser = ["always", "changed", "never"])]
    resolve_image: String,
}

impl PlanOptions {
    pub(super) fn without_registry(prune: bool) -> Self {
        Self { prune, keep_missing: false, resolve_image: "never".to_owned() }
    }
}

/// Ids by kind and name.
type Ids = BTreeMap<(&'static str, String), String>;

#[derive(Default)]
pub(super) struct DeployPlan {
    /// Networks, secrets, configs and cluster volumes that are new or differ.
    pub(super) resources: Vec<ResourceChange>,
    /// All services of the project, in their start order.
    pub(super) services: Vec<ServiceChange>,
    /// Names of the stack's services that the files do not define, under any profile.
    pub(super) orphans: Vec<String>,
    /// The services that stay although the deploy leaves them out, each with its new rules.
    relabelled: BTreeMap<String, String>,
    /// The version of each of the stack's services, by name.
    pub(super) planned_from: BTreeMap<String, u64>,
    /// The services whose number of replicas the files set.
    pub(super) scaled: BTreeSet<String>,
    pub(super) fields: Rc<VariableFields>,
    ids: Ids,
    /// The labels that the files set to `off`, by service.
    turned_off: BTreeMap<String, Vec<String>>,
}

pub(super) struct ResourceChange {
    pub(super) kind: &'static str,
    pub(super) body: Json,
    pub(super) is_new: bool,
}

pub(super) struct ServiceChange {
    pub(super) spec: ServiceSpec,
    pub(super) old: Option<object::Service>,
    /// One line for each field that changes.
    pub(super) differences: Vec<String>,
    pub(super) login: Option<HeaderValue>,
}

impl ServiceChange {
    /// `true` if the managers get the spec, which may also be the one that they have.
    pub(super) fn is_sent(&self) -> bool {
        let Some(old) = &self.old else { return true };
        // A login may have been renewed, and no daemon shows the stored one. Deploying the good
        // spec again clears the status, which scripts read as a failed deploy. But a job would run
        // again.
        let needs_refresh = !self.spec.mode.is_job()
            && (self.login.is_some() || update_state(old) == Some(UpdateState::RollbackCompleted));
        self.is_changed() || needs_refresh
    }

    /// Deploying the same spec again retries a paused update, and its pre-deploy command.
    pub(super) fn is_retried(&self) -> bool {
        let state = self.old.as_ref().and_then(update_state);
        self.differences.is_empty() && state.is_some_and(UpdateState::is_paused)
    }

    pub(super) fn is_changed(&self) -> bool {
        self.old.as_ref().is_none_or(|old| {
            !self.differences.is_empty()
                || self.is_retried()
                || starts_creating_sources(old, &self.spec)
        })
    }
}

fn update_state(service: &object::Service) -> Option<UpdateState> {
    UpdateState::from_name(&service.update_status.as_ref()?.state)
}

/// `true` if the deploy newly lets nodes create a bind source. That changes no running task, so it
/// isn't listed as a difference, and is no reason to run a finished job again.
fn starts_creating_sources(old: &object::Service, new: &ServiceSpec) -> bool {
    let is_finished = old.job_status.as_ref().is_some_and(|job| job.completed_at > Timestamp::ZERO);
    !is_finished && created_only_by(new, &old.spec).next().is_some()
}

pub(super) fn id_of(object: &Json) -> &str {
    object["ID"].as_str().or(object["Id"].as_str()).unwrap_or_default()
}

pub(super) fn name_of(object: &Json) -> &str {
    object.get("Spec").unwrap_or(object)["Name"].as_str().unwrap_or_default()
}

/// The checked specs by their names in the files, or every fault that keeps them from a cluster.
pub(super) fn specs(project: &Project) -> Result<Vec<(&str, ServiceSpec)>, CliError> {
    let spec = |name: &str| {
        let wrong = |fault: Fault| project.locate("services", name, &fault);
        let request = stack::service_request(project, name, &read_file)?;
        let spec = docker_api::decode_value::<ServiceSpec>(request);
        let mut spec = spec.map_err(|error| wrong(error.into()))?;
        // Otherwise the spec would never equal the stored one.
        spec.respell_labels(None);
        spec.validate(types::limits::FORMAT_LEVEL).map(|()| spec).map_err(wrong)
    };
    let mut specs = Vec::new();
    let mut faults = Vec::new();
    for name in project.start_order()? {
        match spec(name) {
            Ok(spec) => specs.push((name, spec)),
            Err(fault) => faults.push(fault),
        }
    }
    super::sharing::declare(project, &mut specs);
    reject_unsupported(project, DeployTarget::Stack, faults).map(|()| in_label_order(specs))
}

/// Moves each service behind those in its `shoal.depends-on` label, unless they form a cycle.
fn in_label_order(mut rest: Vec<(&str, ServiceSpec)>) -> Vec<(&str, ServiceSpec)> {
    let mut ordered = Vec::new();
    while !rest.is_empty() {
        let is_pending = |name: String| rest.iter().any(|(_, other)| other.name == name);
        let next = rest.iter().position(|(_, spec)| {
            !spec.dependencies().iter().any(|it| spec.dependency_candidates(it).any(is_pending))
        });
        ordered.push(rest.remove(next.unwrap_or(0)));
    }
    ordered
}

impl DeployPlan {
    /// The images of the services in `built` are always resolved, or their new builds would not
    /// run.
    pub(super) async fn new(
        daemon: &mut Daemon,
        project: &Project,
        options: &PlanOptions,
        built: &[String],
    ) -> Result<Self, CliError> {
        let specs = specs(project)?;
        let fields = Rc::new(VariableFields::find(daemon, project, &specs).await?);
        let mut plan = Self { fields, ..Self::default() };
        let mut old: Vec<object::Service> =
            daemon.list("/services", &super::stack_filter(&project.name)).await?;
        let members = old.iter().filter(|service| !service.spec.is_one_off());
        plan.planned_from = members.map(|it| (it.spec.name.clone(), it.version.index)).collect();
        super::volume_names::check_data_stays(project, &specs, &old)?;
        for kind in ["networks", "secrets", "configs"] {
            let all: Vec<Json> = daemon.get(&format!("/{kind}")).await?;
            let id = |item: &Json| ((kind, name_of(item).to_owned()), id_of(item).to_owned());
            plan.ids.extend(all.iter().map(id));
            for (key, node) in project.root[kind].entries() {
                let old = all.iter().find(|item| name_of(item) == node["name"].text());
                plan.resources.extend(resource(daemon, project, (kind, key), old).await?);
            }
        }
        plan.resources.extend(super::csi_volumes::plan(daemon, project).await?);
        let has_only_jobs = specs.iter().all(|(_, spec)| spec.mode.is_job());
        let keeps_stops = !files_had_stop(daemon, project, &old).await;
        let mut digests = BTreeMap::new();
        for (name, mut spec) in specs {
            plan.turn_labels_off(project, name, &mut spec);
            if sets_replicas(project, name) {
                plan.scaled.insert(spec.name.clone());
            }
            let old = old.extract_if(.., |item| item.spec.name == spec.name).next();
            let old_spec = old.as_ref().map(|old| &*old.spec);
            let login = image::login(&spec.task.container.image).await?;
            let image = &mut spec.task.container.image;
            let known = old_spec.filter(|old| old.labels.get(IMAGE) == Some(image));
            let known = known.map(|old| old.task.container.image.clone());
            let when = options.resolve_image.as_str();
            let resolves = built.iter().any(|service| service == name)
                || when == "always"
                || (when == "changed" && known.is_none());
            if resolves && !digests.contains_key(image) {
                digests
                    .insert(image.clone(), pin_image::resolve(daemon, image, login.as_ref()).await);
            }
            // An unreachable registry is no reason to replace tasks.
            let known = known.filter(|known| is_pin_of(known, image));
            let resolved = digests.get(image).cloned().flatten().filter(|_| resolves);
            *image = resolved.or(known).unwrap_or_else(|| image.clone());
            let mut differences = Vec::new();
            let autoscaled = old.as_ref().and_then(|old| old.delivery.scale.as_ref()?.replicas);
            if let Some(old) = old_spec {
                keep_live_settings(project, name, &mut spec, old, autoscaled)?;
                // An import has its own rules for the services that it has stopped.
                if keeps_stops && old.is_stopped() && !swarm_import::is_stopped_by_import(old) {
                    spec.labels.entry(STOPPED.to_owned()).or_insert_with(|| true.to_string());
                }
                differences = plan.differences(old, &spec, has_only_jobs);
                if plan.is_reordered(project.service(name)?, old, &spec) {
                    differences.push("Networks: order changed".to_owned());
                    spec.task.force_update = old.task.force_update.wrapping_add(1);
                }
            }
            plan.services.push(ServiceChange { spec, old, differences, login });
        }
        plan.add_unlisted(project, options, old);
        super::sharing::add_differences(&mut plan.services);
        Ok(plan)
    }

    /// Plans what happens to the stack's services that its files don't have.
    fn add_unlisted(
        &mut self,
        project: &Project,
        options: &PlanOptions,
        unlisted: Vec<object::Service>,
    ) {
        let prefix = format!("{}_", project.name);
        let is_disabled = |name: &str| project.disabled[name].is_present();
        for object::Service { spec, .. } in unlisted {
            let is_orphan =
                !spec.is_one_off() && !spec.name.strip_prefix(&prefix).is_some_and(is_disabled);
            self.orphans.extend(is_orphan.then(|| spec.name.clone()));

            let rules = spec.labels.get(STACK_RULES).map_or(STACK_RULES_COMPOSE, String::as_str);
            let is_pruned = is_orphan && options.prune;
            if rules != rules_of(project) && !is_pruned && !spec.mode.is_job() {
                self.relabelled.insert(spec.name.clone(), rules_of(project).to_owned());
            }
        }
    }

    /// Two labels name a secret, so `off` only turns them off if no secret has that name.
    fn turn_labels_off(&mut self, project: &Project, name: &str, spec: &mut ServiceSpec) {
        let labels = project.root["services"][name]["deploy"]["labels"].entries();
        let off = labels.filter(|(_, value)| value.text() == OFF).map(|(key, _)| key.to_owned());
        let off = Vec::from_iter(off);

        let is_secret = project.root["secrets"].get(OFF).is_some()
            || self.ids.contains_key(&("secrets", OFF.to_owned()));
        for key in [HTTP_AUTH, HTTP_CLIENTS] {
            if !is_secret && off.iter().any(|it| it == key) {
                spec.labels.remove(key);
            }
        }
        if !off.is_empty() {
            self.turned_off.insert(spec.name.clone(), off);
        }
    }

    /// `true` if the deploy would leave every object as it is.
    pub(super) fn changes_nothing(&self) -> bool {
        let is_same = |it: &ServiceChange| it.old.is_some() && it.differences.is_empty();
        self.resources.is_empty() && self.services.iter().all(is_same)
    }

    /// The plan in the form that the leader tries and commits.
    pub(super) fn steps(&self, options: &PlanOptions) -> object::DeploySteps {
        let refreshed = self.services.iter().filter(|it| it.is_sent() && !it.is_changed());
        object::DeploySteps {
            refreshed: refreshed.map(|change| change.spec.name.clone()).collect(),
            pruned: if options.prune { self.orphans.clone() } else { Vec::new() },
            resources: self
                .resources
                .iter()
                .map(|it| (it.kind.to_owned(), it.body.clone()))
                .collect(),
            services: self.services.iter().map(|it| (it.spec.clone(), it.is_sent())).collect(),
            orphans: self.orphans.clone(),
            turned_off: self.turned_off.clone(),
            relabelled: self.relabelled.clone(),
            ..object::DeploySteps::default()
        }
    }

    /// One line for each field whose meaning changes, with the values as the specs spell them.
    pub(super) fn differences(
        &self,
        old: &ServiceSpec,
        new: &ServiceSpec,
        has_only_jobs: bool,
    ) -> Vec<String> {
        let [mut old, mut new] = [old, new].map(|spec| self.with_names(spec));
        // Only Docker's CLI sends empty privileges. It also adds the platforms that the image has.
        if old.task.container.privileges == Some(types::Privileges::default()) {
            old.task.placement.platforms.clear();
        }
        // An update runs a job again, so the other services remember the rules if they can.
        if new.mode.is_job() && !has_only_jobs {
            old.labels.remove(STACK_RULES);
            new.labels.remove(STACK_RULES);
        }

        let changed = self.compare(&old.normalized(), &new.normalized());
        let mut lines = self.compare(&old, &new);
        let fields: BTreeSet<_> = changed.iter().map(|line| line.split(": ").next()).collect();
        lines.retain(|line| fields.iter().any(|field| *field == line.split(": ").next()));
        // A part that one spec omits has no line of its own.
        if lines.is_empty() {
            lines.clone_from(&changed);
        }

        let strict = created_only_by(&old, &new);
        lines.extend(strict.map(|path| format!("Mounts: {path} is no longer created if missing")));
        lines
    }

    fn compare(&self, old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
        let real = [old, new].map(as_json);
        let Some(shown) = self.fields.hide(old, new) else { return compare(&real[0], &real[1]) };
        let [old, new] = [0, 1].map(|at| Side { real: &real[at], shown: &shown[at] });
        compare_sides(old, new)
    }

    /// `true` if `priority` puts the same networks in another order. The managers disregard the
    /// order of a stack's networks, so the update has to be forced.
    fn is_reordered(
        &self,
        service: &compose::YamlNode,
        old: &ServiceSpec,
        new: &ServiceSpec,
    ) -> bool {
        let [old, new] = [old, new].map(|spec| {
            Vec::from_iter(self.with_names(spec).task.networks.into_iter().map(|it| it.target))
        });
        service["networks"].entries().any(|(_, settings)| settings["priority"].is_present())
            && old != new
            && BTreeSet::from_iter(old) == BTreeSet::from_iter(new)
    }

    /// A spec with names instead of ids.
    fn with_names(&self, spec: &ServiceSpec) -> ServiceSpec {
        let mut spec = spec.clone();
        for network in &mut spec.task.networks {
            if let Some(((_, name), _)) = self.ids.iter().find(|(_, id)| **id == network.target) {
                network.target.clone_from(name);
            }
        }
        let container = &mut spec.task.container;
        let files = container.secrets.iter_mut().chain(&mut container.configs);
        files.for_each(|file| file.id = types::SecretOrConfigId::MAX);
        spec
    }
}

pub(super) fn as_json(spec: &ServiceSpec) -> Json {
    json!(object::ShownSpec::new(spec))
}

/// The value of the label that records the project's rules.
fn rules_of(project: &Project) -> &'static str {
    if project.uses_swarm_rules { STACK_RULES_SWARM } else { STACK_RULES_COMPOSE }
}

/// The bind sources of both specs that nodes may create for `spec`, but not for `other`.
fn created_only_by(spec: &ServiceSpec, other: &ServiceSpec) -> impl Iterator<Item = String> {
    let [mut ours, theirs] = [spec, other].map(|spec| {
        let mut creates = BTreeMap::<String, bool>::new();
        for (_, path, mount) in spec.task.container.bind_sources() {
            *creates.entry(path).or_default() |= mount.creates_source();
        }
        creates
    });
    ours.retain(|path, creates| *creates && theirs.get(path) == Some(&false));
    ours.into_keys()
}

/// `true` if `pinned` is `image`, with or without a digest.
fn is_pin_of(pinned: &str, image: &str) -> bool {
    let name = |text| types::ImageName::parse(text).ok();
    name(pinned.split('@').next().unwrap_or_default()) == name(image)
}

/// Keeps the settings that commands have changed and that the files don't mention.
fn keep_live_settings(
    project: &Project,
    name: &str,
    spec: &mut ServiceSpec,
    old: &ServiceSpec,
    autoscaled: Option<u64>,
) -> Result<(), CliError> {
    if spec.mode.name() != old.mode.name() {
        let text = format!("service {name} is {}, and its mode cannot be changed", old.mode.name());
        let hint = format!("keep the mode, or remove it first: shoal service rm {}", spec.name);
        return Err(project
            .locate("services", name, &Fault::invalid("--mode", text).hint(hint))
            .into());
    }
    spec.task.force_update = old.task.force_update;
    // The managers keep this label unless an update gives it another value.
    if old.labels.contains_key(STACK_RULES) {
        spec.labels.insert(STACK_RULES.to_owned(), rules_of(project).to_owned());
    }
    // A deploy token can't read an import's phase, but the spec shows if a move has stopped it.
    swarm_import::keep_import_settings(old, spec, Some(swarm_import::Phase::Moved))
        .map_err(CliError::from_daemon)?;
    if matches!(old.mode, ServiceMode::Replicated(_)) && !sets_replicas(project, name) {
        let last_count = autoscaled.filter(|_| spec.scale_policy().is_none());
        spec.mode = last_count.map_or(old.mode, ServiceMode::Replicated);
    }
    Ok(())
}

/// A deploy doesn't undo `service stop`. But if the files have stopped a service, removing their
/// label starts it.
async fn files_had_stop(daemon: &mut Daemon, project: &Project, old: &[object::Service]) -> bool {
    if old.iter().all(|service| !service.spec.is_stopped()) {
        return false;
    }
    // A view token can't read the files, and can't deploy either.
    let stored = super::record::files(daemon, &project.name, false).await.ok().flatten();
    stored.is_some_and(|it| it.source.files.iter().any(|file| file.content.0.contains(STOPPED)))
}

/// Under Swarm's rules, a service without a number goes back to one replica.
fn sets_replicas(project: &Project, name: &str) -> bool {
    project.replicas(name).is_some() || project.uses_swarm_rules
}

async fn resource(
    daemon: &mut Daemon,
    project: &Project,
    (kind, key): (&'static str, &str),
    old: Option<&Json>,
) -> Result<Option<ResourceChange>, CliError> {
    let node = &project.root[kind][key];
    let name = node["name"].text();
    let refuse = |reason: &str| Err(node.error(format!("{kind}.{key}: {name} {reason}")).into());
    let is_local = old.is_some_and(|old| old["Scope"] == "local");
    if is_local && types::NetworkId::from_predefined_name(name).is_none() {
        return refuse(
            "is a local network of this node: remove it first, for example with `shoal compose \
             down`",
        );
    }
    if node["external"].is_set() {
        let missing = match kind {
            "networks" => ObjectKind::Network,
            "secrets" => ObjectKind::Secret,
            _ => ObjectKind::Config,
        };
        return match old {
            Some(_) => Ok(None),
            None => refuse("is declared as external but does not exist")
                .map_err(|error: CliError| error.missing(missing, name)),
        };
    }
    let body = stack::resource_request(project, kind, key, &read_file)?;
    let Some(old) = old else { return Ok(Some(ResourceChange { kind, body, is_new: true })) };
    if old.get("Spec").unwrap_or(old)["Labels"][NAMESPACE] != project.name.as_str() {
        return refuse(
            "already exists outside this stack: set `external: true`, or use another `name`",
        );
    }
    if kind == "networks" {
        let is_same = |flag: &str| (old[flag] == true) == (body[flag] == true);
        return match is_superset(old, &body) && is_same("Internal") && is_same("Attachable") {
            true => Ok(None),
            false => refuse(
                "exists with different settings, and networks cannot be changed: give it a new \
                 `name`",
            ),
        };
    }
    let id = percent_encode(id_of(old));
    let content: object::ContentComparison =
        daemon.post(&format!("/shoal/{kind}/{id}/compare"), &body).await?;
    Ok((!content.equal).then_some(ResourceChange { kind, body, is_new: false }))
}

/// `true` if `whole` contains everything in `part`.
fn is_superset(whole: &Json, part: &Json) -> bool {
    match (whole, part) {
        (_, Json::Object(part)) => part.iter().all(|(key, item)| is_superset(&whole[key], item)),
        (Json::Array(all), Json::Array(part)) => {
            part.iter().all(|item| all.iter().any(|other| is_superset(other, item)))
        }
        _ => whole == part,
    }
}
