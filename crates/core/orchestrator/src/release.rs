//! Works out the steps that return a stack to an earlier release.
//!
//! A release is every service that the stack had after a deploy. Returning to it removes the
//! services that it lacks, and creates those that have been removed since.

mod automatic;

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Timestamp;
use rollout::route_hosts;
use state::{Change, Snapshot, with_present_peers};
use types::stack::{DeployEntry, DeployResult, ServiceMark, StackDeploy, StackRecord};
use types::{
    ErrorCode, Fault, FileRevisions, ImageName, PortSpec, SecretOrConfig, SecretOrConfigId,
    SecretOrConfigKind, Service, ServiceId, ServiceMode, ServiceSpec, ServiceVersion, TaskSpec,
    TaskState, UpdateStatus, labels,
};

pub use self::automatic::{AutomaticRollback, plan_automatic_rollback};
use crate::stack_history;

/// What a rollback does to one service.
#[derive(Clone, Debug)]
pub enum ReleaseStep {
    /// It already is as the release has it.
    Keep {
        service: Arc<Service>,
        version: u64,
    },
    Restore {
        service: Arc<Service>,
        target: RestoredService,
    },
    Create(RestoredService),
    Remove(Arc<Service>),
}

/// A service as a rollback leaves it.
#[derive(Clone, Debug)]
pub struct RestoredService {
    /// The number in the history of the service that the release has.
    pub version: u64,
    pub spec: Arc<ServiceSpec>,
    pub files: FileRevisions,
    /// The restrictions that it keeps, although the release has others.
    pub kept_restrictions: Vec<String>,
}

impl ReleaseStep {
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Keep { service, .. } | Self::Restore { service, .. } | Self::Remove(service) => {
                &service.spec.name
            }
            Self::Create(target) => &target.spec.name,
        }
    }

    #[must_use]
    pub fn target(&self) -> Option<&RestoredService> {
        match self {
            Self::Restore { target, .. } | Self::Create(target) => Some(target),
            Self::Keep { .. } | Self::Remove(_) => None,
        }
    }

    /// `new_id` is for a service that is created again.
    #[must_use]
    pub fn change(&self, new_id: ServiceId, status: &UpdateStatus) -> Option<Change> {
        let (id, expect, target) = match self {
            Self::Keep { .. } => return None,
            Self::Remove(service) => return Some(Change::RemoveService(service.id)),
            Self::Restore { service, target } => (service.id, service.meta.spec_version, target),
            Self::Create(target) => (new_id, 0, target),
        };
        let spec = Arc::clone(&target.spec);
        let files = target.files.clone();
        Some(Change::RestoreService { id, expect, spec, files, status: status.clone() })
    }

    /// Says what the user wouldn't expect of this step: reverted secrets, kept restrictions, and
    /// migrations that stay.
    #[must_use]
    pub fn notes(&self, view: &Snapshot) -> Vec<String> {
        let Some(target) = self.target() else { return Vec::new() };
        let name = self.name();
        let service = view.service_by_name(name);
        let present = service.map(|it| view.history(it).files()).unwrap_or_default();

        let mut notes = Vec::new();
        for (id, revision) in &target.files {
            let Some(file) = view.data(*id) else { continue };
            if *revision < present.get(id).copied().unwrap_or_else(|| file.revision()) {
                let file = format!("{} {}", file.kind.name(), file.spec.name);
                notes.push(format!("service {name} returns to the earlier content of {file}"));
            }
        }
        if !target.kept_restrictions.is_empty() {
            let kept = target.kept_restrictions.join(", ");
            notes.push(format!(
                "service {name} keeps {kept}, because a rollback lifts no restriction"
            ));
        }
        notes.extend(service.and_then(|service| migration_note(view, service, target.version)));
        notes
    }
}

/// The newest deploy before entry `number` that worked. If none did, it is the one just before,
/// unless that has failed.
#[must_use]
pub fn last_good_deploy<'a>(
    view: &Snapshot,
    record: &'a StackRecord,
    number: u64,
    now: Timestamp,
) -> Option<(&'a StackDeploy, &'a DeployEntry)> {
    let mut earlier = record.history();
    earlier.retain(|(_, entry)| entry.number < number);
    let result = |(deploy, entry): &(&StackDeploy, &DeployEntry)| {
        stack_history::result(view, deploy, entry, now)
    };
    let good = earlier.iter().rfind(|it| match result(it) {
        // Its services' present health says nothing about a rollback from before this deploy.
        _ if it.1.restored.is_some() && it.1.release.is_some() => {
            it.0.is_finished && !it.1.has_failed
        }
        DeployResult::Succeeded => true,
        DeployResult::Running => it.0.is_finished,
        DeployResult::Failed | DeployResult::Unknown => false,
    });
    good.or_else(|| earlier.last().filter(|it| result(it) != DeployResult::Failed)).copied()
}

/// Returns the steps for the services whose names `is_included` accepts, the removals first.
///
/// # Errors
/// Names a service whose version can't be restored.
pub fn plan_release(
    view: &Snapshot,
    stack: &str,
    entry: &DeployEntry,
    is_included: impl Fn(&str) -> bool,
) -> Result<Vec<ReleaseStep>, Fault> {
    let mut wanted = BTreeMap::new();
    for (id, mark) in entry.outcome() {
        let name = entry.services[&id].name.as_str();
        if is_included(name) {
            wanted.insert(name, (kept_version(view, entry, id, mark)?, mark));
        }
    }

    // A service's mode can't change, so one that has got another mode is created again.
    let stays = |service: &&Arc<Service>| {
        let found = wanted.get(service.spec.name.as_str());
        found.is_some_and(|(version, _)| version.spec.mode.name() == service.spec.mode.name())
    };
    let members = view.members_of_stack(stack).filter(|it| is_included(&it.spec.name));
    let (staying, removed): (Vec<_>, Vec<_>) = members.partition(stays);
    let staying = BTreeMap::from_iter(staying.into_iter().map(|it| (it.spec.name.as_str(), it)));

    let restorer = Restorer { view, stack, entry, removed: &removed };
    let mut steps = Vec::from_iter(removed.iter().map(|it| ReleaseStep::Remove(Arc::clone(it))));
    for (name, (version, mark)) in &wanted {
        steps.push(restorer.step(staying.get(name).copied(), version, *mark));
    }
    Ok(steps)
}

/// The entries of the stacks' histories that have a service whose template `uses` accepts.
pub fn releases_needing(
    view: &Snapshot,
    uses: impl Fn(&TaskSpec) -> bool + Copy,
) -> impl Iterator<Item = (&str, Vec<u64>)> {
    let mounts = move |(id, mark): (ServiceId, ServiceMark)| {
        let version = view.version_of(id, mark.version);
        version.is_some_and(|it| uses(&it.spec.task))
    };
    view.stacks().filter_map(move |record| {
        let entries = record.history().into_iter().map(|(_, entry)| entry);
        let numbers = entries.filter(|entry| entry.outcome().any(mounts)).map(|entry| entry.number);
        Some((record.name.as_str(), Vec::from_iter(numbers))).filter(|(_, it)| !it.is_empty())
    })
}

fn kept_version(
    view: &Snapshot,
    entry: &DeployEntry,
    id: ServiceId,
    mark: ServiceMark,
) -> Result<Arc<ServiceVersion>, Fault> {
    let name = &entry.services[&id].name;
    let number = entry.number;
    let refuse = |message: String| Err(Fault::new(ErrorCode::FailedPrecondition, message));
    let Some(version) = view.version_of(id, mark.version) else {
        return refuse(format!("service {name} no longer has its version from deploy {number}"));
    };

    // A rollback skips the checks that such a version has yet to pass.
    let is_unproven = |service: &Arc<Service>| {
        view.never_went_live(service, &version)
            && !version.matches(&service.spec, &view.history(service).files())
    };
    if view.service(id).is_some_and(is_unproven) {
        let version = mark.version;
        return refuse(format!(
            "version {version} of service {name} never passed its update's checks"
        ));
    }
    Ok(version)
}

struct Restorer<'a> {
    view: &'a Snapshot,
    stack: &'a str,
    entry: &'a DeployEntry,
    /// The services that the rollback removes.
    removed: &'a [&'a Arc<Service>],
}

impl Restorer<'_> {
    fn step(
        &self,
        service: Option<&Arc<Service>>,
        version: &ServiceVersion,
        mark: ServiceMark,
    ) -> ReleaseStep {
        let mut spec = match service {
            Some(service) => version.spec.restored_over(&service.spec),
            None => ServiceSpec::clone(&version.spec),
        };
        let is_scaled =
            self.entry.release.as_ref().is_some_and(|it| it.scaled.contains(&spec.name));
        if matches!(spec.mode, ServiceMode::Replicated(_)) && (is_scaled || service.is_none()) {
            spec.mode = ServiceMode::Replicated(mark.replicas);
        }

        // A renamed service gets the restrictions of the one whose name or port it takes back.
        let is_replaced = |it: &ServiceSpec| rollout::has_same_entrance(self.view, it, &spec);
        let replaced = Vec::from_iter(self.removed.iter().filter(|it| is_replaced(&it.spec)));
        let mut kept_restrictions = Vec::new();
        let last = service.is_none().then(|| self.last_spec(&spec.name)).flatten();
        for current in
            last.into_iter().chain(replaced.into_iter().copied().chain(service).map(|it| &*it.spec))
        {
            let labels = rollout::keep_restrictions(&mut spec, current);
            kept_restrictions.extend(labels.iter().map(|label| format!("the current {label}")));
        }
        let current = service.or_else(|| self.renamed(&spec)).map(|it| &*it.spec).or(last);
        kept_restrictions.extend(self.keep_closed_ports(&mut spec, current));

        let present = service.map(|it| self.view.history(it).files()).unwrap_or_default();
        let files = self.files(&mut spec, version, &present);
        let spec = Arc::new(spec);
        let mut target =
            RestoredService { version: version.number, spec, files, kept_restrictions };
        let Some(service) = service.cloned() else { return ReleaseStep::Create(target) };

        target.spec = with_present_peers(target.spec, &service.spec);
        let is_same = target.spec.is_same_version(&service.spec)
            && target.spec.mode == service.spec.mode
            && target.files == present;
        match is_same {
            true => ReleaseStep::Keep { service, version: version.number },
            false => ReleaseStep::Restore { service, target },
        }
    }

    /// A port that has been closed stays closed, and one that has been bound to an address stays
    /// bound. A port that has only moved, to another number, service or an HTTP route, returns.
    fn keep_closed_ports(
        &self,
        restored: &mut ServiceSpec,
        current: Option<&ServiceSpec>,
    ) -> Vec<String> {
        let hosts = route_hosts(self.view, restored);
        let may_be_closed = current.is_some_and(|it| route_hosts(self.view, it).is_subset(&hosts));

        let mut kept = Vec::new();
        let Some(endpoint) = &mut restored.endpoint else { return kept };
        endpoint.ports.retain_mut(|port| {
            let own = current.into_iter().flat_map(ServiceSpec::ports);
            let members = self.view.members_of_stack(self.stack).flat_map(|it| it.spec.ports());
            let same = own
                .filter(|it| it.target == port.target)
                .chain(members.filter(|it| it.published == port.published));
            let same: Vec<&PortSpec> = same.filter(|it| it.protocol == port.protocol).collect();
            let name = format!("port {}/{}", port.published, port.protocol.name());
            match same.first() {
                None if may_be_closed => {
                    kept.push(format!("{name} closed"));
                    return false;
                }
                Some(bound)
                    if port.host.is_empty() && same.iter().all(|it| !it.host.is_empty()) =>
                {
                    kept.push(format!("{name} on {}", bound.host));
                    *port = PortSpec { host: bound.host.clone(), mode: bound.mode, ..port.clone() };
                }
                _ => {}
            }
            true
        });
        kept
    }

    /// A service that is created again keeps the restrictions that it had when it was removed.
    fn last_spec(&self, name: &str) -> Option<&ServiceSpec> {
        let history = self.view.stack(self.stack)?.history();
        let mut newest_first = history.into_iter().rev().flat_map(|(_, entry)| &entry.services);
        let (id, _) = newest_first.find(|(_, it)| it.name == name && it.after.is_some())?;
        self.view.last_spec_of_removed(*id)
    }

    /// The service that the rollback removes, and that is this one under another name.
    fn renamed(&self, restored: &ServiceSpec) -> Option<&Arc<Service>> {
        let program = |spec: &ServiceSpec| {
            let container = &spec.task.container;
            let repository = ImageName::parse(&container.image).ok().map(|it| it.repository());
            (repository, container.command.clone(), container.args.clone())
        };
        self.removed.iter().copied().find(|it| program(&it.spec) == program(restored))
    }

    /// The release's own secrets and configs return to their earlier content. An external one stays
    /// as it is, because it has been rotated for a reason.
    fn files(
        &self,
        spec: &mut ServiceSpec,
        version: &ServiceVersion,
        present: &FileRevisions,
    ) -> FileRevisions {
        let mut wanted = version.files.clone();
        let container = &mut spec.task.container;
        let secrets = container.secrets.iter_mut().map(|it| (SecretOrConfigKind::Secret, it));
        let configs = container.configs.iter_mut().map(|it| (SecretOrConfigKind::Config, it));
        for (kind, file) in secrets.chain(configs) {
            if self.is_own(file.id) {
                continue;
            }
            wanted.remove(&file.id);
            if let Some(external) = self.view.secret_or_config_by_name(kind, &file.name) {
                file.id = external.id;
                wanted.extend(present.get_key_value(&file.id));
            }
        }
        self.view.resolve_files(spec, &wanted)
    }

    fn is_own(&self, id: SecretOrConfigId) -> bool {
        let is_labelled = |file: &Arc<SecretOrConfig>| {
            file.spec.labels.get(labels::STACK).is_some_and(|stack| stack == self.stack)
        };
        match &self.entry.release {
            Some(release) => release.files.contains(&id),
            None => self.view.data(id).is_none_or(is_labelled),
        }
    }
}

/// Says so if the pre-deploy command of a version after `restored` has run.
fn migration_note(view: &Snapshot, service: &Service, restored: u64) -> Option<String> {
    let history = view.history(service);
    let mut undone = history.versions.iter().filter(|it| it.number > restored);
    let has_run = |version: &ServiceVersion| {
        let mut tasks = view.tasks_of_service(service.id);
        let is_accepted = service.delivery.decision_about(version.number).is_some()
            && service.delivery.went_live(version.number);
        is_accepted
            || tasks.any(|task| {
                view.is_pre_deploy(task)
                    && task.meta.created >= version.created
                    && matches!(task.status.state, TaskState::Running | TaskState::Complete)
            })
    };
    undone.any(|it| it.spec.pre_deploy().is_some() && has_run(it)).then(|| {
        let name = &service.spec.name;
        format!("the pre-deploy command of service {name} has run or is running, and wasn't undone")
    })
}
