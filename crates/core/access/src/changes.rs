//! Checks each change that a caller with the deploy role wants to store.
//!
//! Every write of the cluster API passes through here, so a new route can't bypass it. A kind of
//! change that isn't listed is denied.

use std::collections::BTreeSet;

use state::{Change, RollbackTarget, Snapshot};
pub use types::labels::is_shared;
use types::stack::covers;
use types::web::{LabelDialect, WebRoute, host_matches, hosts_overlap};
use types::{
    Caller, Fault, Labels, MountKind, NetworkDriver, Permission, Record, RecordKind,
    SecretOrConfig, SecretOrConfigId, SecretOrConfigKind, SecretOrConfigSpec, Service, ServiceId,
    ServiceSpec, Task, labels,
};

use crate::denied;
use crate::exclusions::{excluded_setting, of_network};
use crate::references::{names_secret, other_reader};

/// # Errors
/// Names the first object or setting that the caller may not change.
pub fn authorize_changes(
    view: &Snapshot,
    caller: &Caller,
    changes: &[Change],
) -> Result<(), Fault> {
    if caller.is_admin() {
        return Ok(());
    }
    let deployer = Deployer::new(view, caller)?;
    changes.iter().try_for_each(|change| deployer.check(change)).map_err(|it| denied(caller, &it))
}

/// Checks that the caller may change every service of a stack.
///
/// # Errors
/// Names the stack, or a setting that the caller couldn't have deployed.
pub fn authorize_whole_stack(view: &Snapshot, caller: &Caller, name: &str) -> Result<(), Fault> {
    let target = crate::AccessTarget::One { name, stack: Some(name) };
    crate::authorize(caller, Permission::Deploy, target)?;

    let removals = view.services_of_stack(name).map(|service| Change::RemoveService(service.id));
    authorize_changes(view, caller, &removals.collect::<Vec<_>>())
}

/// Checks that the caller may change a service, as it is now.
///
/// # Errors
/// Names a setting that the caller couldn't have deployed.
pub fn authorize_service(view: &Snapshot, caller: &Caller, id: ServiceId) -> Result<(), Fault> {
    authorize_changes(view, caller, &[Change::RunJob(id)])
}

/// Checks that the caller may run commands in a task's container, or copy files to and from it.
///
/// # Errors
/// Fails if the task has settings that the caller couldn't have deployed.
pub fn authorize_entry(view: &Snapshot, caller: &Caller, task: &Task) -> Result<(), Fault> {
    if caller.is_admin() {
        return Ok(());
    }
    let deployer = Deployer::new(view, caller)?;
    let check = || {
        let service = deployer.own_service(task.service)?;
        // The task may still run an older spec, or have been connected to another network.
        let revision =
            view.revision(task.service, task.revision).ok_or("cannot enter this task")?;
        let spec = ServiceSpec { task: (*revision.spec).clone(), ..(*service.spec).clone() };
        deployer.check_contents(&spec)?;
        let attachments = task.network.iter().flat_map(|it| it.all());
        let mut networks =
            attachments.filter(|it| view.ingress().is_none_or(|mesh| mesh.id != it.network));
        let stack = spec.stack().unwrap_or_default();
        networks.try_for_each(|attachment| deployer.check_network(Some(attachment.network), stack))
    };
    check().map_err(|reason| denied(caller, &reason))
}

/// A list overrides the hosts' firewalls, and so does an import. So a deploy token may only keep or
/// narrow the list that an administrator has given a port.
fn check_port_access(old: Option<&ServiceSpec>, spec: &ServiceSpec) -> Checked {
    let has = |spec: &ServiceSpec, label: &str| spec.labels.contains_key(label);
    let had = |label: &str| old.is_some_and(|old| has(old, label));
    if has(spec, labels::IMPORT_PORTS) != had(labels::IMPORT_PORTS) {
        return Err(format!("cannot add or remove the label {}", labels::IMPORT_PORTS));
    }
    if has(spec, labels::IMPORT) && !had(labels::IMPORT) {
        return Err(format!("cannot add the label {}", labels::IMPORT));
    }
    spec.port_with_wider_list(old).map_or(Ok(()), |port| {
        Err(format!(
            "cannot add, widen or remove the list of {} in {}: ask an administrator",
            port.key(),
            labels::PORT_ALLOW
        ))
    })
}

/// The reason for a denial, as the rest of a sentence about the caller.
pub(crate) type Checked<T = ()> = Result<T, String>;

pub(crate) struct Deployer<'a> {
    pub(crate) view: &'a Snapshot,
    /// The stacks on which it has the deploy role.
    pub(crate) stacks: &'a BTreeSet<String>,
    /// The host names that its token is limited to, if any.
    hosts: Option<&'a BTreeSet<String>>,
    requires_userns: bool,
}

impl<'a> Deployer<'a> {
    pub(crate) fn new(view: &'a Snapshot, caller: &'a Caller) -> Result<Self, Fault> {
        let (role, stacks) = caller.grants.highest();
        let stacks = stacks.limit().filter(|_| role == Permission::Deploy);
        let stacks = stacks.ok_or_else(|| denied(caller, "cannot make changes"))?;
        let token = caller.token_name().and_then(|name| view.token(name));
        let hosts = token.map(|token| &token.hosts).filter(|hosts| !hosts.is_empty());
        let requires_userns = token.is_some_and(|token| token.quota.requires_userns);
        Ok(Self { view, stacks, hosts, requires_userns })
    }

    fn check(&self, change: &Change) -> Checked {
        match change {
            Change::CreateService { spec, .. } | Change::RestoreService { expect: 0, spec, .. } => {
                self.check_new("service", &spec.name, &spec.labels)?;
                self.check_spec(None, spec)
            }
            Change::UpdateService { id, spec, .. } | Change::RestoreService { id, spec, .. } => {
                self.check_update(*id, spec)
            }
            Change::RollBack { id, forget: false, .. } => {
                self.check_rollback(*id, RollbackTarget::Previous)
            }
            Change::RollBack { id, forget: true, .. } => {
                self.check_rollback(*id, RollbackTarget::BeforeFailure)
            }
            Change::RestoreVersion { id, number, .. } => {
                self.check_rollback(*id, RollbackTarget::Version(*number))
            }
            Change::RunJob(id) | Change::StepHold { id, .. } | Change::SetRebalance { id, .. } => {
                self.check_service(*id)
            }
            // A removed service's volumes would keep the options that an administrator gave them.
            Change::RemoveService(id) => {
                let spec = &self.own_service(*id)?.spec;
                self.check_unshared("service", &spec.name, &spec.labels)?;
                self.check_contents(spec)?;
                web::check_delegated_change(self.view, self.stacks, Some(*id), None)
            }

            Change::CreateNetwork { spec, .. } => {
                self.check_new("network", &spec.name, &spec.labels)?;
                of_network(spec).map_or(Ok(()), |setting| Err(format!("cannot use {setting}")))?;
                self.check_free_subnets(spec)
            }
            Change::RemoveNetwork(id) => {
                let spec = &self.view.network(*id).ok_or("cannot remove this network")?.spec;
                self.check_unshared("network", &spec.name, &spec.labels)
            }
            Change::CreateSecretOrConfig { kind, spec, .. } => {
                self.check_new(kind.name(), &spec.name, &spec.labels)?;
                has_no_driver(spec)?;
                self.check_references(*kind, &spec.name)
            }
            Change::UpdateSecretOrConfig { id, spec, .. } => {
                let old = self.own_file(*id)?;
                keeps_stack(&old.spec.labels, &spec.labels)?;
                // Every deploy of a stack sends its secrets again.
                if old.spec != **spec {
                    has_no_driver(&old.spec).and(has_no_driver(spec))?;
                }
                self.check_unshared(old.kind.name(), &spec.name, &spec.labels)
            }
            Change::RemoveSecretOrConfig(id) => self.own_file(*id).map(drop),

            Change::SetVolume(volume) => self.check_volume_job(volume),

            Change::SetRecord(record) => match &**record {
                Record::Stack(stack) if covers(self.stacks, &stack.name) => Ok(()),
                Record::DeployRun(run) if covers(self.stacks, &run.stack) => Ok(()),
                Record::Certificate(certificate) => self.check_renewal(&certificate.name),
                _ => Err("cannot make this change".to_owned()),
            },
            Change::RemoveRecord((
                RecordKind::Stack | RecordKind::GitFollow | RecordKind::DeployRun,
                name,
            )) if covers(self.stacks, name) => Ok(()),
            _ => Err("cannot make this change".to_owned()),
        }
    }

    /// Renewals count against the CA's rate limits, so no other stack may depend on the name.
    fn check_renewal(&self, name: &str) -> Checked {
        let mut own = self.view.services().filter(|service| self.owns(&service.spec.labels));
        let is_own = own.any(|service| routes(&service.spec).iter().any(|it| it.host == name));
        let is_used = |other: &String| other == name || host_matches(name, other);
        if is_own && !self.names_of_others().iter().any(is_used) {
            return Ok(());
        }
        Err(format!("cannot renew {name}, which doesn't belong to its stacks alone"))
    }

    pub(crate) fn owns(&self, labels: &Labels) -> bool {
        labels.get(labels::STACK).is_some_and(|stack| covers(self.stacks, stack))
    }

    fn check_owned(&self, kind: &str, name: &str, labels: &Labels) -> Checked {
        if self.owns(labels) {
            return Ok(());
        }
        Err(format!("has no permission for {kind} {name}, which is not in any of its stacks"))
    }

    /// Other stacks may depend on a shared object, so only an administrator changes it.
    fn check_unshared(&self, kind: &str, name: &str, labels: &Labels) -> Checked {
        self.check_owned(kind, name, labels)?;
        match [labels::SHARED, labels::SHARED_WITH].iter().any(|key| labels.contains_key(*key)) {
            true => Err(format!("cannot share {kind} {name}, or change it while it is shared")),
            false => Ok(()),
        }
    }

    fn check_new(&self, kind: &str, name: &str, labels: &Labels) -> Checked {
        self.check_unshared(kind, name, labels)?;
        self.check_name(kind, name, &labels[labels::STACK])
    }

    /// Names start with the stack's, so that no stack can take a name that another one will use.
    fn check_name(&self, kind: &str, name: &str, stack: &str) -> Checked {
        let is_below = |stack: &str| name.strip_prefix(stack).is_some_and(|it| it.starts_with('_'));
        if !is_below(stack) {
            return Err(format!("cannot use {kind} {name}: its name must start with {stack}_"));
        }
        let is_known = |other: &str| {
            let granted = self.view.all_grants().flat_map(types::Grants::iter);
            granted.filter_map(|(_, stacks)| stacks.limit()).any(|stacks| covers(stacks, other))
                || self.view.services_of_stack(other).next().is_some()
                || kind == "volume" && self.view.has_left_volumes(other)
        };
        let mut prefixes = name.match_indices('_').map(|(at, _)| &name[..at]);
        match prefixes.find(|it| it.len() > stack.len() && !covers(self.stacks, it) && is_known(it))
        {
            Some(other) => Err(format!("cannot use {kind} {name}: the name is for stack {other}")),
            None => Ok(()),
        }
    }

    pub(crate) fn check_service(&self, id: ServiceId) -> Checked {
        self.check_contents(&self.own_service(id)?.spec)
    }

    fn own_service(&self, id: ServiceId) -> Checked<&'a Service> {
        let service = self.view.service(id).ok_or("cannot change this service")?;
        self.check_owned("service", &service.spec.name, &service.spec.labels)?;
        Ok(service)
    }

    /// A file that a more powerful service reads would be a way into that service.
    fn own_file(&self, id: SecretOrConfigId) -> Checked<&'a SecretOrConfig> {
        let file = self.view.data(id).ok_or("cannot change this secret or config")?;
        self.check_unshared(file.kind.name(), &file.spec.name, &file.spec.labels)?;
        let uses = |spec: &ServiceSpec| spec.task.container.files().any(|it| it.id == id);
        self.check_users(file.kind.name(), &file.spec.name, uses)?;
        self.check_references(file.kind, &file.spec.name)?;
        Ok(file)
    }

    /// Fails if something beyond this caller's reach looks up a secret or config by this name.
    fn check_references(&self, kind: SecretOrConfigKind, name: &str) -> Checked {
        if let Some(reader) = other_reader(self.view, kind, name) {
            return Err(format!("cannot use {} {name}: {reader} depends on it", kind.name()));
        }
        self.check_users(kind.name(), name, |spec| names_secret(spec, name))
    }

    /// Fails if the object is used by a service that this caller couldn't have deployed.
    fn check_users(&self, kind: &str, name: &str, uses: impl Fn(&ServiceSpec) -> bool) -> Checked {
        let is_beyond =
            |spec: &ServiceSpec| !self.owns(&spec.labels) || self.check_settings(spec).is_err();
        match self.view.services().find(|service| uses(&service.spec) && is_beyond(&service.spec)) {
            Some(user) => {
                Err(format!("cannot use {kind} {name}: service {} depends on it", user.spec.name))
            }
            None => Ok(()),
        }
    }

    fn check_rollback(&self, id: ServiceId, target: RollbackTarget) -> Checked {
        // `apply` rejects a rollback that can't be resolved, and says why.
        match self.view.resolve_rollback(self.own_service(id)?, target) {
            Ok((spec, _)) => self.check_update(id, &spec),
            Err(error) => Err(format!("cannot roll back: {error}")),
        }
    }

    fn check_update(&self, id: ServiceId, spec: &ServiceSpec) -> Checked {
        let old = &self.own_service(id)?.spec;
        keeps_stack(&old.labels, &spec.labels)?;
        self.check_unshared("service", &old.name, &old.labels)?;
        self.check_unshared("service", &spec.name, &spec.labels)?;
        // A failed update would roll back to the old spec.
        let name = &old.name;
        self.check_contents(old)
            .map_err(|it| format!("cannot change service {name}, as it {it}"))?;
        self.check_spec(Some(id), spec)
    }

    fn check_spec(&self, id: Option<ServiceId>, spec: &ServiceSpec) -> Checked {
        self.check_contents(spec)?;
        web::check_delegated_change(self.view, self.stacks, id, Some(spec))?;

        let old = id.and_then(|id| self.view.service(id)).map(|service| &*service.spec);
        check_port_access(old, spec)?;
        self.check_free_ports(id, spec)?;
        crate::backups::check_commands(old, spec)?;
        // An administrator may have given the service the routes that it has. One in Traefik's
        // labels doesn't count as served while those are off.
        let added = |dialect| {
            let known = old.map(|old| routes_in(old, dialect)).unwrap_or_default();
            routes_in(spec, dialect).into_iter().filter_map(move |new| {
                let has_path = known.iter().any(|old| old.host == new.host && old.path == new.path);
                (!known.iter().any(|old| is_same_claim(old, &new))).then_some((new.host, has_path))
            })
        };
        let wanted: Vec<_> =
            added(self.view.label_dialect()).chain(added(LabelDialect::ShoalAndTraefik)).collect();
        if wanted.is_empty() {
            return Ok(());
        }
        let taken = self.names_of_others();
        for (host, has_path) in &wanted {
            if !has_path
                && self.hosts.is_some_and(|all| !all.iter().any(|it| host_matches(it, host)))
            {
                return Err(format!("cannot use the name {host}"));
            }
            if taken.iter().any(|other| hosts_overlap(other, host)) {
                return Err(format!("cannot use the name {host}, which is not its stack's"));
            }
        }
        Ok(())
    }

    /// Includes the names that a service would get back if its update were rolled back.
    fn names_of_others(&self) -> Vec<String> {
        let others = self.view.services().filter(|service| !self.owns(&service.spec.labels));
        let specs = others.flat_map(|service| {
            let is_updating = service.update.as_ref().is_some_and(|it| it.state.is_in_progress());
            let earlier =
                service.previous.clone().into_iter().chain(self.view.baseline_spec(service));
            earlier.filter(move |_| is_updating).chain([service.spec.clone()])
        });
        let names = specs.flat_map(|spec| routes(&spec)).map(|route| route.host);
        names.chain(self.view.web_settings().api_name).collect()
    }

    /// Checks everything that a task of this spec can reach.
    fn check_contents(&self, spec: &ServiceSpec) -> Checked {
        self.check_settings(spec)?;
        volumes(spec).try_for_each(|name| self.check_volume_users(name))
    }

    pub(crate) fn check_volume_users(&self, name: &str) -> Checked {
        self.check_users("volume", name, |spec| volumes(spec).any(|it| it == name))
    }

    /// Checks the spec itself, whichever other services share its volumes.
    fn check_settings(&self, spec: &ServiceSpec) -> Checked {
        if let Some(setting) = excluded_setting(spec) {
            return Err(format!("cannot use {setting}"));
        }
        let stack = spec.stack().unwrap_or_default();
        let container = &spec.task.container;
        if self.requires_userns && container.wants_userns() != Some(true) {
            let name = &spec.name;
            return Err(format!("needs the container label shoal.userns=auto on service {name}"));
        }
        if container.labels.get(labels::STACK).is_some_and(|other| other != stack) {
            return Err("cannot label containers with another stack".to_owned());
        }
        spec.task.networks.iter().try_for_each(|it| self.check_network(it.network(), stack))?;
        self.check_targets(spec)?;
        let is_drivers = |name: &&String| self.view.csi_volumes_with_secret(name).next().is_some();
        if let Some(name) = container.secrets.iter().map(|file| &file.name).find(is_drivers) {
            return Err(format!("cannot use secret {name}: a CSI volume depends on it"));
        }
        for file in self.files(spec) {
            let SecretOrConfigSpec { name, labels, .. } = &file.spec;
            let is_secret = file.kind == SecretOrConfigKind::Secret;
            if is_secret && self.view.backup_targets().any(|target| target.secret == *name) {
                return Err(format!("cannot use secret {name}: a backup target depends on it"));
            }
            if !is_shared_with(labels, stack) {
                self.check_owned(file.kind.name(), name, labels)?;
            }
        }
        for name in volumes(spec) {
            self.check_name("volume", name, stack)?;

            let mut records = self.view.volumes_named(name);
            if records.any(|it| it.labels.contains_key(labels::STACK) && !self.owns(&it.labels)) {
                return Err(format!("cannot use volume {name}, which another stack has created"));
            }
        }
        Ok(())
    }

    fn check_network(&self, id: Option<types::NetworkId>, stack: &str) -> Checked {
        let network = id.and_then(|id| self.view.network(id));
        let network = network.filter(|it| it.spec.driver == NetworkDriver::Overlay);
        let spec = &network.ok_or("cannot use networks other than overlays")?.spec;
        if is_shared_with(&spec.labels, stack) {
            return Ok(());
        }
        self.check_owned("network", &spec.name, &spec.labels)
    }

    /// The secrets and configs that the spec's containers or routes read.
    fn files(&self, spec: &ServiceSpec) -> Vec<&'a SecretOrConfig> {
        let mounted = spec.task.container.files().filter_map(|file| self.view.data(file.id));
        let routes = routes(spec);
        let names = routes.iter().flat_map(|route| route.secrets());
        let named = names.filter_map(|name| self.view.secret_for(spec, name));
        mounted.chain(named).map(|file| &**file).collect()
    }
}

/// `true` if the stack may use an object with these labels without owning it.
fn is_shared_with(labels: &Labels, stack: &str) -> bool {
    is_shared(labels) || covers(&labels::shared_with(labels), stack)
}

/// Traefik's labels count even while they are off, since turning them on checks no permissions.
pub(crate) fn routes(spec: &ServiceSpec) -> Vec<WebRoute> {
    let own = routes_in(spec, LabelDialect::Shoal);
    if own.is_empty() { routes_in(spec, LabelDialect::ShoalAndTraefik) } else { own }
}

fn routes_in(spec: &ServiceSpec, dialect: LabelDialect) -> Vec<WebRoute> {
    spec.web(dialect).unwrap_or_default().routes
}

/// On a shared host, another rule or priority could take the requests of another stack.
fn is_same_claim(old: &WebRoute, new: &WebRoute) -> bool {
    let rank = |route: &WebRoute| {
        let priority = route.router.as_ref().map(|router| router.priority);
        (priority, route.precedence, route.options.entry_points)
    };
    old.has_same_requests(new) && rank(old) == rank(new)
}

pub(crate) fn volumes(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let mounts = spec.task.container.mounts.iter().filter(|it| it.kind == MountKind::Volume);
    mounts.map(|mount| mount.source.as_str()).filter(|name| !name.is_empty())
}

/// A secret's name and labels can select anything that its driver can read.
fn has_no_driver(spec: &SecretOrConfigSpec) -> Checked {
    match spec.driver {
        None => Ok(()),
        Some(_) => Err(format!(
            "cannot create or change secret {}, which has a driver: ask an administrator",
            spec.name
        )),
    }
}

fn keeps_stack(old: &Labels, new: &Labels) -> Checked {
    match old.get(labels::STACK) == new.get(labels::STACK) {
        true => Ok(()),
        false => Err("cannot move an object to another stack".to_owned()),
    }
}

#[cfg(test)]
mod tests;
