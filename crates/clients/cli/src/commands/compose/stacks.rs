//! Keeps a Compose project away from the volumes and networks of deployed stacks. Both commands
//! derive the same names from one file.
//!
//! A label alone doesn't decide: a volume keeps it after `stack rm`, and has none if Compose
//! created it before the stack was deployed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use compose::container::label;
use docker_api::object::{ContainerSummary, FollowedVolume, Service};
use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use types::MountKind;
use types::labels::{SHARED_DATA, STACK};
use types::writable_data::{Audience, DataName, SharingOrigin, Writer};

use super::context::ComposeContext;
use crate::client::ListFilters;
use crate::error::CliError;

/// The deployed stacks, as far as this node knows them.
#[derive(Default)]
pub(super) struct DeployedStacks {
    /// `false` on a worker, which only knows its own tasks and volumes.
    is_complete: bool,
    names: BTreeSet<String>,
    /// The stacks that mount each volume.
    mounts: BTreeMap<String, BTreeMap<String, Declaration>>,
    /// The stack that has each host directory or share to itself. On another node it may be the
    /// same data, which this node's runtime can't know.
    own_data: BTreeMap<DataName, String>,
    /// For each network, a stack whose task on this node is attached to it.
    task_networks: BTreeMap<String, String>,
    /// On a worker, the volumes that a service follows, even if it has no task here. A standby has
    /// only a copy, which no list of volumes shows.
    followed: Vec<FollowedVolume>,
}

/// The reason why a project can't have a network or volume.
pub(super) enum Owner<'a> {
    Stack(&'a str),
    /// A worker doesn't know the service's stack.
    Service(&'a str),
}

/// A network or volume that a project would use.
struct Resource<'a> {
    /// `networks` or `volumes`.
    kind: &'a str,
    name: &'a str,
    /// The object, or null if this node doesn't have it.
    found: &'a Json,
}

/// How a stack's file declares a volume.
#[derive(Clone, Copy)]
enum Declaration {
    Own,
    External,
    /// A task's container doesn't show it.
    Unknown,
}

impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stack(name) => write!(f, "stack {name}"),
            Self::Service(name) => write!(f, "service {name}"),
        }
    }
}

impl DeployedStacks {
    fn add_service(&mut self, service: &Service) {
        let Some(stack) = service.spec.stack() else { return };
        self.names.insert(stack.to_owned());
        let spec = &service.spec;
        for data in spec.all_writable_data().into_iter().filter(|it| it.may_span_nodes) {
            let sharing = spec.sharing_of(&spec.task.container.mounts[data.mount as usize]);
            let is_own =
                sharing.origin == SharingOrigin::Files && sharing.audience == Audience::Peers;
            if is_own && !Writer::has_label(&spec.labels) && !spec.is_stopped() {
                self.own_data.insert(data.name, stack.to_owned());
            }
        }

        let mounts = service.spec.task.container.mounts.iter();
        for mount in mounts.filter(|it| it.kind == MountKind::Volume) {
            let stacks = self.mounts.entry(mount.source.clone()).or_default();
            let declaration = stacks.entry(stack.to_owned()).or_insert(Declaration::External);
            if mount.volume_labels().contains_key(STACK) {
                *declaration = Declaration::Own;
            }
        }
    }

    fn add_task(&mut self, task: &ContainerSummary) {
        let Some(stack) = task.labels.get(STACK) else { return };
        self.names.insert(stack.clone());
        let networks = task.network_settings["Networks"].as_object().into_iter().flatten();
        self.task_networks.extend(networks.map(|(name, _)| (name.clone(), stack.clone())));

        for name in task.mounts.iter().filter_map(|mount| mount["Name"].as_str()) {
            let stacks = self.mounts.entry(name.to_owned()).or_default();
            stacks.entry(stack.clone()).or_insert(Declaration::Unknown);
        }
    }

    fn owner<'a>(&'a self, project: &str, resource: &Resource<'a>) -> Option<Owner<'a>> {
        let Resource { kind, name, found } = *resource;
        let labelled = found["Labels"][STACK].as_str();
        let deployed = labelled.filter(|stack| self.names.contains(*stack));
        if kind == "networks" {
            // A worker doesn't get the labels of the cluster's networks.
            let is_unlabelled = !self.is_complete && found["Scope"] == "swarm";
            let attached = self.task_networks.get(name).filter(|_| is_unlabelled);
            return deployed.or(attached.map(String::as_str)).map(Owner::Stack);
        }

        let is_projects = found["Labels"][label::PROJECT] == project;
        let mut mounts = self.mounts.get(name).into_iter().flatten();
        let declaring = mounts.find(|(stack, declaration)| match declaration {
            Declaration::Own => true,
            Declaration::External => false,
            // A stack with another name reaches the project's volume only if its file names it.
            Declaration::Unknown => !is_projects || *stack == project,
        });
        if let Some(stack) = declaring.map(|(stack, _)| stack.as_str()).or(deployed) {
            return Some(Owner::Stack(stack));
        }

        let service = self.follower(name)?;
        // A new volume on the standby would take the name that a failover needs.
        let is_taken = found.is_null() || is_scoped(project, service);
        labelled.map(Owner::Stack).or(is_taken.then_some(Owner::Service(service)))
    }

    fn follower(&self, volume: &str) -> Option<&str> {
        let followed = self.followed.iter().find(|it| it.name == volume)?;
        // The records of a cluster that is being upgraded may have no names yet.
        Some(followed.services.last().map_or("of the cluster", String::as_str))
    }

    /// Says why `compose down` must keep one of the project's networks or volumes. That includes a
    /// volume that a stack only shares, because its task may be stopped right now.
    pub(super) fn user_of<'a>(
        &'a self,
        project: &str,
        kind: &'a str,
        found: &'a Json,
    ) -> Option<Owner<'a>> {
        let name = found["Name"].as_str()?;
        let sharing = || {
            let stack = self.mounts.get(name).and_then(|stacks| stacks.keys().next());
            stack.map(|it| Owner::Stack(it)).or(self.follower(name).map(Owner::Service))
        };
        let owner = self.owner(project, &Resource { kind, name, found });
        owner.or_else(|| sharing().filter(|_| kind == "volumes"))
    }

    fn check(&self, project: &str, resource: &Resource<'_>) -> Result<(), CliError> {
        let Some(owner) = self.owner(project, resource) else { return Ok(()) };
        let name = resource.name;
        let kind = resource.kind.trim_end_matches('s');
        // `-p` doesn't change a name that the file sets.
        let rename = if is_scoped(project, name) { "" } else { ", and change this name" };

        let message = format!("{kind} {name} belongs to the deployed {owner}");
        Err(CliError::failed(message).hint(format!(
            "to update the stack, run `shoal stack deploy`; to run a separate copy, choose another \
             project name with -p{rename}; to share the {kind}, set `external: true`"
        )))
    }
}

impl ComposeContext<'_> {
    /// Fails if any service of the project would take a network or volume of a deployed stack.
    pub(super) async fn check_stacks(&self) -> Result<(), CliError> {
        self.check_declared(&self.deployed_stacks().await?).await
    }

    /// Like [`Self::check_stacks`], for commands that start the containers as they are. They may be
    /// older than the stack, and the files may be missing or have changed.
    pub(super) async fn check_stacks_for_start(&self) -> Result<(), CliError> {
        let stacks = self.deployed_stacks().await?;
        self.check_declared(&stacks).await?;

        let project = &self.project.name;
        let is_declared_external = |name: &str| {
            let mut declared = self.project.root["volumes"].entries();
            declared.any(|(_, node)| node["external"].is_set() && node["name"].text() == name)
        };
        let containers = self.containers().await?;
        let mounts = containers.iter().flat_map(|container| &container.0.mounts);
        let names: BTreeSet<&str> = mounts.filter_map(|mount| mount["Name"].as_str()).collect();
        for name in names.into_iter().filter(|name| !is_declared_external(name)) {
            let found = &self.find_resource("volumes", name).await?.unwrap_or_default();
            // Any other volume was probably external when the container was created.
            if is_scoped(project, name) || found["Labels"][label::PROJECT] == project.as_str() {
                stacks.check(project, &Resource { kind: "volumes", name, found })?;
            }
        }
        Ok(())
    }

    async fn check_declared(&self, stacks: &DeployedStacks) -> Result<(), CliError> {
        let mut project = self.project.clone();
        project.drop_unused();
        for kind in ["volumes", "networks"] {
            for (_, node) in project.root[kind].entries().filter(|it| !it.1["external"].is_set()) {
                let name = node["name"].text();
                let found = &self.find_resource(kind, name).await?.unwrap_or_default();
                stacks.check(&project.name, &Resource { kind, name, found })?;
            }
        }

        let is_file = |data: &DataName| {
            let DataName::Directory(path) = data else { return false };
            std::fs::metadata(path).is_ok_and(|found| !found.is_dir())
        };
        for data in project.unshared_data().filter(|data| !is_file(data)) {
            if let Some(stack) = stacks.own_data.get(&data) {
                let message = format!("{data} belongs to the deployed stack {stack}");
                return Err(CliError::failed(message).hint(format!(
                    "to update the stack, run `shoal stack deploy`; to run both, add the label \
                     {SHARED_DATA}=true to the service"
                )));
            }
        }
        Ok(())
    }

    pub(super) async fn deployed_stacks(&self) -> Result<DeployedStacks, CliError> {
        let mut stacks = DeployedStacks::default();
        let mut filters = ListFilters::labelled(STACK.to_owned());
        let services: Option<Vec<Service>> = self.try_get(&filters.append_to("/services")).await?;
        stacks.is_complete = services.is_some();
        services.iter().flatten().for_each(|service| stacks.add_service(service));

        // The tasks of a removed stack keep writing until they have stopped.
        filters.add("is-task", "true");
        let tasks: Vec<ContainerSummary> =
            self.get(&filters.append_to("/containers/json?all=1")).await?;
        let live = tasks.iter().filter(|it| !["exited", "removing", "dead"].contains(&&*it.state));
        live.for_each(|task| stacks.add_task(task));

        if !stacks.is_complete {
            let followed = self.try_get("/shoal/node/followed-volumes").await?;
            stacks.followed = followed.unwrap_or_default();
        }
        Ok(stacks)
    }

    /// Returns `None` if the daemon rejects the request, as a worker does for the cluster's routes.
    async fn try_get<T: DeserializeOwned + Default>(
        &self,
        path: &str,
    ) -> Result<Option<T>, CliError> {
        match self.get(path).await {
            Err(error) if error.code.is_some() => Ok(None),
            found => found.map(Some),
        }
    }
}

/// `true` if a project or a stack of this name would derive `name`.
fn is_scoped(project: &str, name: &str) -> bool {
    name.strip_prefix(project).is_some_and(|rest| rest.starts_with('_'))
}
