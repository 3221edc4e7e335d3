//! Watches every process in the cluster, whoever owns it. Data has a second writer only if the
//! user has said so (guarantee 9), and only an order stops a container (guarantee 20).
//!
//! What the user has declared is worked out from the commands alone, never from the store.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use base::Timestamp;
use types::{ServiceId, ServiceMode, TaskState};

use super::Observer;
use crate::checker::cluster::Cluster;
use crate::checker::company::{Arrival, Company, ContainerKind, Orphan};
use crate::checker::host::{Assignment, Happening, Host, LocalTask, Power};
use crate::checker::setup::{Data, Origin};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Service(ServiceId),
    Container(u32),
}

/// How an owner came to mount the data.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Source {
    Service(Origin),
    Container(ContainerKind),
}

#[derive(Clone, Default)]
pub(super) struct Declarations {
    sources: BTreeMap<Owner, Source>,
    /// Each pair is stored in both orders.
    pairs: BTreeSet<(Owner, Owner)>,
    /// The services that have had several replicas.
    replicated: BTreeSet<ServiceId>,
}

impl Declarations {
    pub(super) fn hash(&self, cluster: &Cluster, hasher: &mut impl Hasher) {
        let main = Owner::Service(cluster.main);
        for owner in owners(cluster) {
            (self.sources.get(&owner), self.allows(main, owner)).hash(hasher);
        }
    }

    /// A newcomer shares the data with the owners that exist when it arrives, and only if a command
    /// or a file says so. For example, a new `db` never shares with the `db` that was just removed.
    fn add(&mut self, cluster: &Cluster, newcomer: Owner, source: Source) {
        let is_open = |source| match source {
            Source::Service(Origin::Command | Origin::OtherStackAsExternal)
            | Source::Container(ContainerKind::Run) => true,
            Source::Service(Origin::Files | Origin::OtherStack)
            | Source::Container(ContainerKind::ComposeProject) => {
                cluster.setup.data == Data::SharedDirectory
            }
        };
        let in_files = Source::Service(Origin::Files);
        let present = owners(cluster).chain(unaware_neighbors(cluster, newcomer));
        for other in present.filter(|other| *other != newcomer) {
            let other_source = self.sources[&other];
            let has_left_files =
                cluster.second.is_some_and(|(id, it)| Owner::Service(id) == other && it.is_none());
            let is_declared = match source == in_files && other_source == in_files {
                true => !has_left_files,
                false => is_open(source) || is_open(other_source),
            };
            if is_declared {
                self.pairs.extend([(newcomer, other), (other, newcomer)]);
            }
        }
        self.sources.insert(newcomer, source);
    }

    fn allows(&self, one: Owner, other: Owner) -> bool {
        self.pairs.contains(&(one, other))
    }
}

impl Observer {
    pub(crate) fn see_arrival(&mut self, cluster: &Cluster, arrival: &Arrival) {
        let (owner, source) = match *arrival {
            Arrival::Nothing => return,
            Arrival::Main => (Owner::Service(cluster.main), Source::Service(cluster.setup.origin)),
            Arrival::Second(id, origin) => (Owner::Service(id), Source::Service(origin)),
            Arrival::Container(number, kind) => (Owner::Container(number), Source::Container(kind)),
        };
        self.declarations.add(cluster, owner, source);
        self.see_replicas(cluster);
    }

    /// Only a deploy that would give the data an undeclared writer may be refused.
    pub(crate) fn see_refusal(&mut self, cluster: &Cluster, company: Company, refusal: &str) {
        let is_undeclared = match company {
            Company::Rename(Orphan::Kept) => true,
            Company::Add(Origin::OtherStack) => cluster.setup.data != Data::SharedDirectory,
            // The new service would meet the second one, unless that is in its files.
            Company::Recreate | Company::Rename(_) => match cluster.second {
                Some((_, None)) => true,
                Some((_, Some(Origin::OtherStack))) => cluster.setup.data != Data::SharedDirectory,
                _ => false,
            },
            _ => false,
        };
        if !is_undeclared {
            self.report(cluster, 9, "declared sharing is refused", refusal.to_owned());
        }
    }

    pub(super) fn see_replicas(&mut self, cluster: &Cluster) {
        let services = cluster.view().services();
        let several = services.filter(|it| !matches!(it.spec.mode, ServiceMode::Replicated(0 | 1)));
        self.declarations.replicated.extend(several.map(|service| service.id));
    }

    /// `true` if the service has to wait until the user removes another owner of its data.
    pub(super) fn has_rival(&self, cluster: &Cluster, service: ServiceId) -> bool {
        let own = Owner::Service(service);
        owners(cluster).any(|other| other != own && !self.declarations.allows(own, other))
    }

    /// `true` if the user has allowed two tasks of one slot to write to the data together.
    pub(super) fn may_share_in_slot(&self, cluster: &Cluster, service: ServiceId) -> bool {
        cluster.setup.starts_first() || self.declarations.replicated.contains(&service)
    }

    /// No node knows about another node's containers, so a container is only compared on its own.
    pub(crate) fn see_container(
        &mut self,
        cluster: &Cluster,
        host: &Host,
        number: u32,
        happening: Happening,
    ) {
        let own = Owner::Container(number);
        let rival = host.processes().find(|it| !self.declarations.allows(own, owner_of(it)));
        match (happening, rival) {
            (Happening::Started, Some(other)) => {
                let summary = format!("a container writes beside {}", describe(cluster, other));
                let name = cluster.task_name(other.assignment);
                self.report(cluster, 9, &summary, format!("{name} still runs on {}", host.name));
            }
            (Happening::Rejected(error), None) => {
                self.report(cluster, 9, "a container that may share is refused", error.to_owned());
            }
            _ => {}
        }
    }

    pub(super) fn check_writers(&mut self, cluster: &Cluster, host: &Host, task: Assignment) {
        let data = cluster.setup.data;
        if data == Data::None {
            return;
        }

        let own = Owner::Service(task.service);
        let name = cluster.task_name(task);
        let container = host.standalone.as_ref().filter(|it| it.is_live());
        if container.is_some_and(|it| !self.declarations.allows(own, Owner::Container(it.number))) {
            let detail = format!("{name} starts on {}", host.name);
            self.report(cluster, 9, "a task writes beside a container", detail);
        }

        let released = host.tasks[&task.id].released.unwrap_or(cluster.now());
        for (other_host, other) in cluster.all_processes() {
            let is_declared = match other.assignment {
                it if it.id == task.id => true,
                it if it.service != task.service => self.declarations.allows(own, owner_of(other)),
                it => it.slot != task.slot || self.may_share_in_slot(cluster, task.service),
            };
            let is_elsewhere = other_host.id != host.id;
            if is_declared || is_elsewhere && !data.is_share() {
                continue;
            }
            if is_elsewhere && (was_down(other_host, released) || was_down(host, released)) {
                continue;
            }

            let place = if is_elsewhere { "to a share " } else { "" };
            let summary = format!("a task writes {place}beside {}", relation(cluster, task, other));
            let other_name = cluster.task_name(other.assignment);
            let detail = format!(
                "{name} starts on {}, and {other_name} runs on {}",
                host.name, other_host.name
            );
            self.report(cluster, 9, &summary, detail);
        }
    }

    /// The orders are those that a user can see in `service ps`, a shutdown and a health check.
    pub(super) fn check_order(&mut self, cluster: &Cluster, host: &Host, task: Assignment) {
        let is_unwanted = match cluster.view().task(task.id) {
            Some(listed) => {
                listed.desired > TaskState::Running
                    || listed.status.state.is_terminal()
                    || cluster.view().service(task.service).is_none()
            }
            None => cluster.forgotten != Some(task.service),
        };
        if !is_unwanted && host.power == Power::On {
            let detail = format!("{} is stopped on {}", cluster.task_name(task), host.name);
            self.report(cluster, 20, "a task is stopped without an order", detail);
        }
    }

    /// Without these checks, a product that never starts a second writer would pass.
    pub(super) fn check_company(&mut self, cluster: &Cluster) {
        // A history with a schedule or a crash loop ends while processes still come and go.
        let mut containers = cluster.hosts.iter().flat_map(|host| &host.standalone);
        if cluster.all_processes().any(|(_, task)| task.is_exiting())
            || containers.any(|it| it.is_exiting())
        {
            return;
        }

        let removed = cluster.all_processes().map(|(_, task)| task.assignment);
        let removed = removed.filter(|task| cluster.forgotten != Some(task.service));
        for task in removed.filter(|task| cluster.view().service(task.service).is_none()) {
            let detail = format!("{} still runs", cluster.task_name(task));
            self.report(cluster, 1, "a removed service keeps its process", detail);
        }

        if self.awaits_second(cluster) {
            let detail = "the second service has no process".to_owned();
            self.report(cluster, 1, "a service that may share the data never starts", detail);
        }
    }

    /// `true` if the second service has no process, although nothing keeps it from starting.
    pub(crate) fn awaits_second(&self, cluster: &Cluster) -> bool {
        let Some((second, Some(_))) = cluster.second else { return false };
        let mut running = cluster.all_processes().map(|(_, task)| task.assignment.service);
        !running.any(|service| service == second) && !self.has_rival(cluster, second)
    }
}

/// The services and containers that the user hasn't removed or stopped.
fn owners(cluster: &Cluster) -> impl Iterator<Item = Owner> {
    let main = cluster.has_service().then_some(cluster.main);
    let services =
        main.into_iter().chain(cluster.second.map(|(id, _)| id)).chain(cluster.forgotten);
    let containers = cluster.hosts.iter().filter_map(|host| host.standalone.as_ref());
    let containers = containers.filter(|it| !it.is_exiting());
    services.map(Owner::Service).chain(containers.map(|it| Owner::Container(it.number)))
}

/// The services that a new container's node still runs. Without managers it can't learn of a
/// removal, and keeps sharing the data as the service has declared (guarantee 16).
fn unaware_neighbors(cluster: &Cluster, newcomer: Owner) -> impl Iterator<Item = Owner> {
    let has_it = move |host: &&Host| {
        host.standalone.as_ref().is_some_and(|it| Owner::Container(it.number) == newcomer)
            && (host.is_cut_off || cluster.election_ends.is_some())
    };
    let tasks = cluster.hosts.iter().filter(has_it).flat_map(|host| host.tasks.values());
    tasks.filter(|task| task.is_wanted()).map(owner_of)
}

fn owner_of(task: &LocalTask) -> Owner {
    Owner::Service(task.assignment.service)
}

/// A task on a node that is down only stops with `--isolation-stop`.
fn was_down(host: &Host, since: Timestamp) -> bool {
    host.last_down >= since
}

fn relation(cluster: &Cluster, task: Assignment, other: &LocalTask) -> String {
    let service = other.assignment.service;
    match service == task.service {
        true => format!("its {} predecessor", condition(cluster, other)),
        false if cluster.name(service) == cluster.name(task.service) => {
            format!("the {} task of a removed service of that name", condition(cluster, other))
        }
        false => describe(cluster, other),
    }
}

fn describe(cluster: &Cluster, task: &LocalTask) -> String {
    let exists = cluster.view().service(task.assignment.service).is_some();
    let service = if exists { "another service" } else { "a removed service" };
    format!("the {} task of {service}", condition(cluster, task))
}

fn condition(cluster: &Cluster, task: &LocalTask) -> &'static str {
    match task.is_exiting() {
        _ if task.is_unhealthy(cluster.now()) => "unhealthy",
        true => "exiting",
        false => "running",
    }
}
