//! Decides which of the records with one name has each service's data.
//!
//! A service stays with its record. A new service shares a record if it may run on that record's
//! node, as it would share the directory in Docker. Otherwise it gets a record of its own. A job
//! joins a record without owning it.

use std::cmp::Reverse;

use base::IdGenerator;
use types::backup_target::requested_by;
use types::{
    Feature, Labels, LossGuard, NodeId, Service, ServiceId, Task, Volume, VolumeId, VolumePolicy,
};

use crate::records::{MountingService, allowed_nodes, allows, is_spread, running_on, tasks};
use crate::{VolumeInput, discovery, namesakes};

/// A record keeps this many names of services, unless more follow it at once.
const OWNERS_MAX: usize = 16;

/// The records with one name, while services are being assigned to them.
struct Bindings<'a> {
    input: VolumeInput<'a>,
    name: &'a str,
    records: Vec<Record<'a>>,
}

struct Record<'a> {
    volume: Volume,
    /// The services whose data this is.
    users: Vec<MountingService<'a>>,
    jobs: Vec<MountingService<'a>>,
}

/// Returns the records with this name, given all services that mount it, the oldest first.
pub(crate) fn update<'a>(
    input: VolumeInput<'a>,
    ids: &mut IdGenerator,
    name: &'a str,
    users: &[MountingService<'a>],
) -> Vec<Volume> {
    let view = input.view;
    let stored = view.volumes_named(name).map(|volume| Record::new(Volume::clone(volume)));
    let mut bindings = Bindings { input, name, records: stored.collect() };
    // A volume's own labels ask for a record, even without a service.
    if users.is_empty() && bindings.records.is_empty() {
        bindings.create(ids, "");
    }

    let (jobs, services): (Vec<&MountingService<'a>>, Vec<_>) =
        users.iter().partition(|it| it.0.spec.mode.is_job());
    let mut unbound = Vec::new();
    for user in services {
        let own = bindings.followed_by(user.0).or_else(|| bindings.bound_to(user.0));
        match own.or_else(|| bindings.owned_by(user.0)) {
            Some(at) => bindings.records[at].users.push(*user),
            None if is_spread(view, user.0, name) || bindings.stays_unfollowed(user) => {}
            None => unbound.push(*user),
        }
    }
    (0..bindings.records.len()).for_each(|at| bindings.find_primary(at));

    // Running tasks show where the data is, and the other services may want to share that.
    unbound.sort_by_key(|(service, _)| running_on(view, service, name).is_none());
    for user in unbound {
        bindings.bind(ids, user);
    }
    for job in jobs {
        bindings.bind_job(ids, *job);
    }
    bindings.finish(users)
}

impl<'a> Bindings<'a> {
    /// The position of the record that the service already follows, and is to stay with.
    fn followed_by(&self, service: &Service) -> Option<usize> {
        let view = self.input.view;
        let own = self.records.iter().enumerate();
        let (at, record) = own
            .filter(|(_, record)| record.volume.services.contains(&service.id))
            .min_by_key(|(_, record)| record.volume.primary.is_none())?;
        if record.volume.primary.is_some() {
            return Some(at);
        }

        // It has no data yet, so it shares a namesake if its tasks can only run on that node.
        let is_taken = |node: NodeId| self.with_primary(node).is_some();
        let nodes: Vec<NodeId> = match running_on(view, service, self.name) {
            Some(node) => vec![node],
            None => allowed_nodes(view, service).collect(),
        };
        (nodes.is_empty() || !nodes.into_iter().all(is_taken)).then_some(at)
    }

    /// The position of the record that the service's slot is bound to, whatever has become of its
    /// node.
    fn bound_to(&self, service: &Service) -> Option<usize> {
        let bound = self.input.view.bound_volume(service, self.name)?;
        self.position(|record| record.volume.id == bound.id)
    }

    /// The position of the record that the service has followed before. One that is scaled back to
    /// a single replica returns to that data, wherever its replicas have run in between.
    fn owned_by(&self, service: &Service) -> Option<usize> {
        let view = self.input.view;
        let is_own = |Record { volume, .. }: &Record<'_>| {
            volume.owners.contains(&service.spec.name)
                && volume.primary.is_some_and(|primary| allows(view, service, primary))
        };
        self.position(is_own).filter(|_| self.unfollowed_by(service).next().is_none())
    }

    fn bind_job(&mut self, ids: &mut IdGenerator, user: MountingService<'a>) {
        let (job, _) = user;
        let view = self.input.view;
        let chosen = match view.volume_for_job(job, self.name) {
            Some(stored) => self.position(|record| record.volume.qualifier == stored.qualifier),
            None if self.records.is_empty() => self.create(ids, &job.spec.name),
            None => None,
        };
        let Some(at) = chosen else { return };

        // Tasks that have already started elsewhere may finish there. The next ones wait for that.
        let volume = &self.records[at].volume;
        let is_elsewhere = |task: &Task| task.is_active() && task.node != volume.primary;
        if volume.services.contains(&job.id) || !tasks(view, job, self.name).any(is_elsewhere) {
            self.records[at].jobs.push(user);
            self.find_primary(at);
        }
    }

    /// `true` if the service mounts a share or a volume that opts out of being followed, and so
    /// gets that name's volume on whichever node it runs. If it has a plain volume on its own node,
    /// another node's share doesn't count.
    fn stays_unfollowed(&self, (service, labels): &MountingService<'a>) -> bool {
        let input = self.input;
        let is_share = |node: Option<NodeId>| Some(input.local(self.name, node)?.is_external);
        let has_plain_volume = || is_share(self.last_node(service)) == Some(false);
        let has_no_followers = |volume: &Volume| {
            let is_unreported = volume.primary.is_some_and(|node| {
                input.view.node(node).is_some() && !input.facts.reports.contains_key(&node)
            });
            let may_be_share =
                is_share(volume.primary).unwrap_or(is_unreported && volume.services.is_empty());
            may_be_share && !(input.view.supports(Feature::SlotData) && has_plain_volume())
                || !volume.policy().follows
        };
        let asks_to_follow =
            || labels.keys().any(|label| VolumePolicy::is_known_label(label)) && has_plain_volume();
        self.unfollowed_by(service).any(has_no_followers) && !asks_to_follow()
    }

    /// The records that the service mounts without following them.
    fn unfollowed_by(&self, service: &Service) -> impl Iterator<Item = &Volume> {
        let volumes = self.records.iter().map(|record| &record.volume);
        volumes.filter(|volume| volume.unrelated_services.contains(&service.id))
    }

    /// The node where the service runs with this volume, or last did.
    fn last_node(&self, service: &Service) -> Option<NodeId> {
        let view = self.input.view;
        running_on(view, service, self.name).or_else(|| view.last_node_with(service.id, self.name))
    }

    fn position(&self, is_meant: impl Fn(&Record<'a>) -> bool) -> Option<usize> {
        self.records.iter().position(is_meant)
    }

    fn with_primary(&self, node: NodeId) -> Option<usize> {
        self.position(|record| record.volume.primary == Some(node))
    }

    fn bind(&mut self, ids: &mut IdGenerator, user: MountingService<'a>) {
        let (service, labels) = user;
        let was_unfollowed = self.unfollowed_by(service).next().is_some();
        let existing = match running_on(self.input.view, service, self.name) {
            Some(node) => self.record_on(node),
            None if was_unfollowed => self.last_node(service).and_then(|node| self.record_on(node)),
            None => self.record_for_new(service),
        };

        let Some(at) = existing.or_else(|| self.create(ids, &service.spec.name)) else {
            // Until it can have a record, the scheduler keeps it on the node of its last task.
            return;
        };
        self.records[at].users.push(user);
        self.find_primary(at);

        let policy = VolumePolicy::parse(labels).unwrap_or_default();
        let was_unprotected = was_unfollowed && existing.is_none() && policy.protection().is_some();
        if was_unprotected {
            self.records[at].volume.unprotected_until = Some(self.input.now);
        }
    }

    /// The record for a service whose data is on this node.
    fn record_on(&self, node: NodeId) -> Option<usize> {
        self.with_primary(node).or_else(|| {
            self.position(|it| it.volume.primary.is_none() && it.allows(self.input, node))
        })
    }

    /// The record for a service that has no task yet.
    fn record_for_new(&self, service: &Service) -> Option<usize> {
        let Self { input, name, .. } = *self;
        let view = input.view;
        let nodes = || allowed_nodes(view, service);
        let has_volume = |node: NodeId| input.local(name, Some(node)).is_some();

        let is_owner = |record: &Record<'_>| record.volume.owners.contains(&service.spec.name);
        let is_allowed = |record: &Record<'_>| {
            record.volume.primary.is_some_and(|primary| allows(view, service, primary))
        };
        let can_move = |record: &Record<'_>| {
            nodes().next().is_none()
                || nodes().any(|node| record.allows(input, node) && !has_volume(node))
        };
        let is_unplaced = |record: &Record<'_>| {
            record.volume.primary.is_none()
                && (record.users.is_empty() || nodes().any(|node| record.allows(input, node)))
        };
        // Data that no service is known to own moves to the first one that needs it.
        let is_unowned = |Record { volume, users, .. }: &Record<'_>| {
            let has_node = volume.primary.is_some_and(|primary| view.node(primary).is_some());
            users.is_empty()
                && (volume.owners.is_empty() || !has_node)
                && can_create(input)
                && !nodes().any(has_volume)
        };

        self.position(|record| is_owner(record) && (is_allowed(record) || can_move(record)))
            .or_else(|| self.best_to_share(service, is_allowed))
            .or_else(|| self.position(is_unplaced))
            .or_else(|| self.position(is_unowned))
    }

    /// Prefers the node that has most of the service's volumes, because its task needs them all in
    /// one place, and then a volume that is in use.
    fn best_to_share(
        &self,
        service: &Service,
        is_allowed: impl Fn(&Record<'_>) -> bool,
    ) -> Option<usize> {
        let view = self.input.view;
        let rank = |(_, record): &(usize, &Record<'_>)| {
            let primary = record.volume.primary;
            let is_here = |name: &String| view.volumes_named(name).any(|it| it.primary == primary);
            let names = service.spec.unslotted_volumes();
            let others = names.filter(|name| name != self.name && is_here(name)).count();
            // The choice among equal nodes has to be the same for each of those volumes.
            (Reverse(others), primary.filter(|_| others > 0), record.users.is_empty())
        };
        let allowed = self.records.iter().enumerate().filter(|(_, record)| is_allowed(record));
        allowed.min_by_key(rank).map(|(at, _)| at)
    }

    /// Adds a record for a service, if that is possible yet, and returns its position.
    fn create(&mut self, ids: &mut IdGenerator, service: &str) -> Option<usize> {
        let Self { input, name, .. } = *self;
        if !can_create(input) {
            return None;
        }
        let mut volume = Volume::new(VolumeId(ids.generate()), name.to_owned(), input.now);

        let numbered = (2..).map(|number: u32| format!("{service}-{number}"));
        let is_free = |qualifier: &String| {
            input.view.volume(&Volume::key_of(name, qualifier)).is_none()
                && self.position(|record| record.volume.qualifier == *qualifier).is_none()
        };
        let mut qualifiers = [String::new(), service.to_owned()].into_iter().chain(numbered);
        volume.qualifier = qualifiers.find(is_free)?;
        self.records.push(Record::new(volume));
        Some(self.records.len() - 1)
    }

    fn find_primary(&mut self, at: usize) {
        let Record { volume, users, jobs } = &self.records[at];
        if volume.primary.is_some() {
            return;
        }

        let is_free = |node: NodeId| {
            let mut others = self.records.iter().map(|record| &record.volume);
            !others.any(|other| {
                other.qualifier != volume.qualifier
                    && other.primary.is_some()
                    && namesakes::has_directory_on(self.input, other, node)
            })
        };
        let mut found = volume.clone();
        discovery::find_primary(self.input, &mut found, &[&users[..], jobs].concat(), is_free);
        self.records[at].volume = found;
    }

    /// Writes the result into the records. `all` are the services that mount the name.
    fn finish(self, all: &[MountingService<'_>]) -> Vec<Volume> {
        let Self { input, name, records } = self;
        let bound: Vec<&Service> =
            records.iter().flat_map(|record| &record.users).map(|(service, _)| *service).collect();

        let mut volumes = Vec::new();
        for Record { mut volume, users, jobs } in records {
            let is_for_jobs = users.is_empty() && volume.owners.is_empty();
            let placing = if is_for_jobs { &jobs } else { &users };
            discovery::adopt_newer_data(input, &mut volume, placing);
            update_labels(input, &mut volume, placing);

            // Only this entry keeps a stopped service from sharing the volume, so it stays until
            // the service's own record is stored.
            let qualifier = volume.qualifier.clone();
            let has_moved_on = |id: &ServiceId| {
                input.view.followed_volume(*id, name).is_some_and(|own| own.qualifier != qualifier)
            };
            let is_mounting = |id: &ServiceId| all.iter().any(|(service, _)| service.id == *id);
            volume.unrelated_services.retain(|id| is_mounting(id) && !has_moved_on(id));

            update_services(input, &mut volume, &[&users[..], &jobs].concat());
            update_owners(input, &mut volume, &users, &bound);
            volume.has_data |= has_first_data(input, &volume);
            volumes.push(volume);
        }
        volumes
    }
}

impl Record<'_> {
    fn new(volume: Volume) -> Self {
        Self { volume, users: Vec::new(), jobs: Vec::new() }
    }

    fn allows(&self, input: VolumeInput<'_>, node: NodeId) -> bool {
        self.users.iter().all(|(service, _)| allows(input.view, service, node))
    }
}

/// A new record has to look for its data on every node.
fn can_create(input: VolumeInput<'_>) -> bool {
    input.has_all_reports() && !input.view.is_settling(input.now)
}

/// `true` once the primary has a directory for one of the volume's services.
fn has_first_data(input: VolumeInput<'_>, volume: &Volume) -> bool {
    input.view.supports(Feature::SlotData)
        && !volume.owners.is_empty()
        && volume.policy().follows
        && input.local(&volume.name, volume.primary).is_some_and(|local| !local.is_external)
}

fn update_labels(input: VolumeInput<'_>, volume: &mut Volume, users: &[MountingService<'_>]) {
    let known = |labels: &Labels| -> Labels {
        let all = labels.clone().into_iter();
        all.filter(|(label, _)| VolumePolicy::is_known_label(label)).collect()
    };
    let before = volume.policy();

    // Labels on mounts replace all of the volume's own, which are those of its first mount forever.
    let mount_labels: Labels = users.iter().flat_map(|(_, labels)| known(labels)).collect();
    let local = input.local(&volume.name, volume.primary);
    if !mount_labels.is_empty() {
        volume.labels = mount_labels;
        resolve_backup_target(input, &mut volume.labels, users);
    } else if let Some(local) = local.filter(|_| volume.labels.is_empty()) {
        volume.labels = known(&local.labels);
    }

    let policy = volume.policy();
    volume.standby_is_complete &= before.is_replicated == policy.is_replicated;
    if before.max_loss != policy.max_loss {
        volume.loss_guard = LossGuard::Off;
    }
}

/// Backups continue after their stack is removed from the target's list, so that they never stop
/// unnoticed. If the target is gone, its name stays, and each backup fails.
fn resolve_backup_target(
    input: VolumeInput<'_>,
    labels: &mut Labels,
    users: &[MountingService<'_>],
) {
    let Some(name) = requested_by(labels) else { return };
    let user = users.iter().find(|(_, own)| requested_by(own) == Some(name));
    if let Some((target, (service, _))) = input.view.backup_target(name).zip(user) {
        target.resolve(service.spec.stack(), labels);
    }
}

fn update_services(input: VolumeInput<'_>, volume: &mut Volume, users: &[MountingService<'_>]) {
    let is_share = input.local(&volume.name, volume.primary).is_some_and(|it| it.is_external);
    let follows = volume.policy().follows && !is_share;
    let ids: Vec<ServiceId> = users.iter().map(|(service, _)| service.id).collect();

    volume.services.retain(|id| follows && ids.contains(id));
    volume.unrelated_services.retain(|id| !(follows && ids.contains(id)));
    let list = if follows { &mut volume.services } else { &mut volume.unrelated_services };
    for id in ids {
        if !list.contains(&id) {
            list.push(id);
        }
    }
}

/// `bound` are the users of all records with this name. A service owns only its latest record.
fn update_owners(
    input: VolumeInput<'_>,
    volume: &mut Volume,
    users: &[MountingService<'_>],
    bound: &[&Service],
) {
    let is_user = |name: &String| users.iter().any(|(service, _)| service.spec.name == *name);
    let has_left = |name: &String| {
        bound.iter().any(|service| service.spec.name == *name)
            || input.view.service_by_name(name).is_some_and(|it| has_opted_out(it, &volume.name))
    };
    let owners = &mut volume.owners;
    owners.retain(|name| is_user(name) || !has_left(name));

    for (service, _) in users {
        if !owners.contains(&service.spec.name) {
            owners.push(service.spec.name.clone());
        }
    }
    while let Some(oldest) = owners.iter().position(|name| !is_user(name))
        && owners.len() > OWNERS_MAX
    {
        owners.remove(oldest);
    }
}

/// `true` if the service mounts the name, but wouldn't follow it even with a single replica.
fn has_opted_out(service: &Service, name: &str) -> bool {
    let spec = &service.spec;
    spec.task.container.mounts.iter().any(|mount| mount.source == name)
        && spec.unslotted_volumes().all(|followed| followed != name)
}
