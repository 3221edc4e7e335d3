//! What users do that gives the service's data another writer: they remove, rename and add
//! services, and run containers.
//!
//! The world has at most two services. The main one gets all updates. A service that a deploy has
//! left behind becomes the second.

use std::sync::Arc;

use base::Millis;
use state::{Change, ChangeAuthor};
use testkit::service_id;
use types::{ServiceId, ServiceMode, ServiceSpec, labels};
use volumes::{ServiceEdit, VolumeInput, VolumeReports};

use super::cluster::Cluster;
use super::host::Standalone;
use super::setup::{Behavior, Data, NODES, OTHER_STACK, Origin, SECOND, SERVICE, STACK, Version};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Company {
    Remove,
    /// The removed service is created again, under the same name.
    Recreate,
    /// A deploy gives the service another name and another image.
    Rename(Orphan),
    Add(Origin),
    RemoveSecond,
    StartContainer(usize, ContainerKind),
    StopContainer(usize),
    /// A new cluster is forced from a manager that has missed the second service.
    ForgetSecond,
}

/// What a deploy does with a service that has left its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Orphan {
    Pruned,
    Kept,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ContainerKind {
    Run,
    ComposeProject,
}

/// What a command has brought about.
pub(super) enum Arrival {
    Nothing,
    Main,
    Second(ServiceId, Origin),
    Container(u32, ContainerKind),
}

impl Company {
    pub(super) fn possible(cluster: &Cluster) -> Vec<Self> {
        let mut events = Vec::new();
        if cluster.election_ends.is_none() {
            events.extend(Self::about_services(cluster));
        }

        let setup = &cluster.setup;
        let has_container = cluster.hosts.iter().any(|host| host.standalone.is_some());
        for (node, host) in cluster.hosts.iter().enumerate().filter(|(_, it)| it.is_well()) {
            if host.standalone.as_ref().is_some_and(|it| !it.is_exiting()) {
                events.push(Self::StopContainer(node));
            } else if !has_container {
                events.push(Self::StartContainer(node, ContainerKind::Run));
                // No node knows about another node's containers.
                if setup.data != Data::NfsVolume || setup.nodes == 1 {
                    events.push(Self::StartContainer(node, ContainerKind::ComposeProject));
                }
            }
        }
        events
    }

    fn about_services(cluster: &Cluster) -> Vec<Self> {
        let mut events = Vec::from_iter(cluster.second.map(|_| Self::RemoveSecond));
        events.extend(cluster.outdated_manager().map(|_| Self::ForgetSecond));
        // The managers would adopt the unknown tasks first, which isn't modelled.
        if cluster.forgotten.is_some() {
            return events;
        }
        if !cluster.has_service() {
            events.push(Self::Recreate);
            return events;
        }

        events.push(Self::Remove);
        let has_files = cluster.setup.origin == Origin::Files;
        events.extend(has_files.then_some(Self::Rename(Orphan::Pruned)));
        if cluster.second.is_none() {
            events.extend(has_files.then_some(Self::Rename(Orphan::Kept)));
            events.extend(has_files.then_some(Self::Add(Origin::Files)));
            events.extend([Origin::Command, Origin::OtherStack].map(Self::Add));
            let is_volume = cluster.setup.data != Data::SharedDirectory;
            events.extend(is_volume.then_some(Self::Add(Origin::OtherStackAsExternal)));
        }
        events
    }

    /// `number` is the tag that a new service would get.
    pub(super) fn describe(self, cluster: &Cluster, number: u32) -> String {
        let name = cluster.name(cluster.main);
        let mount = cluster.setup.data.option();
        let deploy = "shoal stack deploy";
        match self {
            Self::Remove => format!("shoal service rm {name}"),
            Self::Recreate if cluster.setup.origin == Origin::Files => {
                format!("{deploy} {STACK}  # creates {name} again")
            }
            Self::Recreate => format!("shoal service create --name {name} …  # as before"),
            Self::Rename(orphan) => {
                let prune = if orphan == Orphan::Pruned { " --prune" } else { "" };
                format!("{deploy}{prune} {STACK}  # {name} is now called {SERVICE}{number}")
            }
            Self::Add(Origin::Files) => format!("{deploy} {STACK}  # adds {SECOND}, on that data"),
            Self::Add(Origin::Command) => format!("shoal service create --name {SECOND} {mount} …"),
            Self::Add(Origin::OtherStack) => {
                format!("{deploy} {OTHER_STACK}  # has {SECOND}, on that data")
            }
            Self::Add(Origin::OtherStackAsExternal) => {
                format!("{deploy} {OTHER_STACK}  # has {SECOND}, on that volume as external")
            }
            Self::RemoveSecond => {
                format!("shoal service rm {}", cluster.name(cluster.second.unwrap().0))
            }
            Self::StartContainer(node, ContainerKind::Run) => {
                format!("shoal run -d {mount} …  # on {}", NODES[node])
            }
            Self::StartContainer(node, ContainerKind::ComposeProject) => {
                format!("shoal compose up -d  # on {}, on that data", NODES[node])
            }
            Self::ForgetSecond => {
                format!("shoal swarm init --force-new-cluster  # on a manager without {SECOND}")
            }
            Self::StopContainer(node) => format!("shoal stop …  # on {}", NODES[node]),
        }
    }

    /// An error is a refusal that the user sees.
    pub(super) fn perform(self, cluster: &mut Cluster, number: u32) -> Result<Arrival, String> {
        match self {
            Self::Remove => remove(cluster, cluster.main),
            Self::Recreate => {
                let name = cluster.name(cluster.main).to_owned();
                cluster.main = Deploy::of_main(cluster, name, number).send(cluster)?;
                return Ok(Arrival::Main);
            }
            Self::Rename(orphan) => {
                let old = cluster.main;
                let mut deploy = Deploy::of_main(cluster, format!("{SERVICE}{number}"), number);
                deploy.orphans.push((old, orphan));
                cluster.main = deploy.send(cluster)?;
                if orphan == Orphan::Kept {
                    cluster.second = Some((old, None));
                }
                return Ok(Arrival::Main);
            }
            Self::Add(origin) => {
                let before = cluster.view().clone();
                let id = Deploy::of_second(cluster, origin, number).send(cluster)?;
                cluster.before_second = Some(before);
                cluster.second = Some((id, Some(origin)));
                return Ok(Arrival::Second(id, origin));
            }
            Self::ForgetSecond => cluster.force_from_outdated_manager(),
            Self::RemoveSecond => {
                let (id, _) = cluster.second.take().unwrap();
                remove(cluster, id);
            }
            Self::StartContainer(node, kind) => {
                let mount = cluster.setup.data.mount(None).unwrap();
                cluster.hosts[node].standalone = Some(Standalone::new(number, kind, mount));
                return Ok(Arrival::Container(number, kind));
            }
            Self::StopContainer(node) => {
                let now = cluster.now();
                cluster.hosts[node].stop_standalone(now);
            }
        }
        Ok(Arrival::Nothing)
    }
}

/// A service of another stack never has the name of one in the main stack.
fn second_name(origin: Origin) -> String {
    match origin {
        Origin::Files | Origin::Command => SECOND.to_owned(),
        Origin::OtherStack | Origin::OtherStackAsExternal => format!("{OTHER_STACK}_{SECOND}"),
    }
}

fn remove(cluster: &mut Cluster, id: ServiceId) {
    cluster.board.submit(ChangeAuthor::Api, Change::RemoveService(id)).unwrap();
}

/// A `stack deploy` or `service create` that creates one service.
struct Deploy {
    id: ServiceId,
    spec: ServiceSpec,
    /// The unchanged service that the files also have.
    peer: Option<ServiceId>,
    orphans: Vec<(ServiceId, Orphan)>,
}

impl Deploy {
    fn of_main(cluster: &Cluster, name: String, number: u32) -> Self {
        let mut deploy = Self::new(cluster, name, number, cluster.setup.origin);
        deploy.spec.task.container.image =
            Version { number, behavior: cluster.setup.first }.to_string();
        match cluster.second {
            Some((id, Some(Origin::Files))) => deploy.peer = Some(id),
            Some((id, None)) => deploy.orphans.push((id, Orphan::Kept)),
            _ => {}
        }
        deploy
    }

    fn of_second(cluster: &Cluster, origin: Origin, number: u32) -> Self {
        let mut deploy = Self::new(cluster, second_name(origin), number, origin);
        deploy.peer = (origin == Origin::Files).then_some(cluster.main);

        let spec = &mut deploy.spec;
        spec.task.container.image = Version { number, behavior: Behavior::StopsSlowly }.to_string();
        spec.endpoint = None;
        if origin == Origin::Command {
            spec.labels.remove(labels::STACK);
        }
        spec.labels.remove(labels::SCHEDULE);
        spec.task.restart = types::RestartPolicy::default();
        if spec.mode.is_job() {
            let setup = &cluster.setup;
            spec.mode = ServiceMode::Replicated(if setup.has_pinned_volume() { 1 } else { 2 });
        }
        deploy
    }

    fn new(cluster: &Cluster, name: String, number: u32, origin: Origin) -> Self {
        let id = service_id(&format!("{name}-{number}"));
        let spec = ServiceSpec { name, ..cluster.setup.spec(origin) };
        Self { id, spec, peer: None, orphans: Vec::new() }
    }

    /// Has the managers check the whole deploy, and then makes its changes.
    fn send(mut self, cluster: &mut Cluster) -> Result<ServiceId, String> {
        let name = |id: ServiceId| cluster.name(id).to_owned();
        let services =
            Vec::from_iter(self.peer.map(name).into_iter().chain([self.spec.name.clone()]));
        let orphans = Vec::from_iter(self.orphans.iter().map(|(id, _)| name(*id)));

        let mut after = cluster.board.clone();
        let pruned = self.orphans.iter().filter(|(_, orphan)| *orphan == Orphan::Pruned);
        for (id, _) in pruned {
            after.submit(ChangeAuthor::Api, Change::RemoveService(*id))?;
        }
        for sharing in self.spec.data_sharing.values_mut() {
            sharing.peers.extend(self.peer.map(name));
        }
        after.view.declare_sharing(&mut self.spec);
        let spec = Arc::new(self.spec.clone());
        after.submit(ChangeAuthor::Api, Change::CreateService { id: self.id, spec })?;

        let facts = VolumeReports::default();
        let now = cluster.now();
        let input = VolumeInput { view: &after.view, facts: &facts, now, monotonic: Millis(now.0) };
        let edit = ServiceEdit { before: cluster.view(), services: &services, orphans: &orphans };
        volumes::check_edit(input, edit).map_err(|fault| fault.message)?;

        cluster.board = after;
        cluster.names.insert(self.id, self.spec.name);
        Ok(self.id)
    }
}
