//! Checks the promises of held updates. Each deploy has its own image, which identifies it here.

use std::collections::{BTreeMap, BTreeSet};

use state::Snapshot;
use types::{Service, ServiceId, Task, TaskId, TaskState};

#[derive(Default)]
pub(crate) struct HoldCheck {
    commands: BTreeMap<String, TaskId>,
    migrated: BTreeSet<String>,
    accepted: BTreeSet<String>,
    /// The services that have had all their replicas.
    complete: BTreeSet<ServiceId>,
}

impl HoldCheck {
    pub(crate) fn check(
        &mut self,
        view: &Snapshot,
        running: &[(usize, String)],
    ) -> Result<(), String> {
        for service in view.services() {
            self.check_commands(view, service)?;
            self.check_replicas(view, service)?;
            check_overlap(view, service, running)?;
        }
        Ok(())
    }

    fn check_commands(&mut self, view: &Snapshot, service: &Service) -> Result<(), String> {
        for task in view.tasks_of_service(service.id).filter(|task| view.is_pre_deploy(task)) {
            let image = image_of(view, task);
            if *self.commands.entry(image.clone()).or_insert(task.id) != task.id {
                return Err(format!("the command of {image} was started twice"));
            }
            if task.status.state == TaskState::Complete {
                self.migrated.insert(image);
            }
        }
        Ok(())
    }

    fn check_replicas(&mut self, view: &Snapshot, service: &Service) -> Result<(), String> {
        let history = view.history(service);
        let accepted =
            service.delivery.decisions.iter().filter(|it| it.verdict.cause.is_accepted());
        let versions = accepted.filter_map(|decision| history.version(decision.version));
        self.accepted.extend(versions.map(|version| version.spec.task.container.image.clone()));

        let mut stable_slots = BTreeSet::new();
        for task in view.tasks_of_service(service.id).filter(|task| !view.is_pre_deploy(task)) {
            let image = image_of(view, task);
            if !self.migrated.contains(&image) {
                return Err(format!("{image} has a replica, but its command has not succeeded"));
            }
            if task.desired > TaskState::Running || view.is_new_task(task) {
                continue;
            }
            if !self.accepted.contains(&image) {
                return Err(format!("{image} has a stable slot, but was never accepted"));
            }
            stable_slots.insert(task.slot);
        }

        if Some(stable_slots.len() as u64) == service.wanted_replicas() {
            self.complete.insert(service.id);
        } else if self.complete.contains(&service.id) && !is_fenced(service) {
            return Err(format!("{} has the stable slots {stable_slots:?}", service.spec.name));
        }
        Ok(())
    }
}

/// Looks at the hosts' containers, including those that the managers can't reach.
fn check_overlap(
    view: &Snapshot,
    service: &Service,
    running: &[(usize, String)],
) -> Result<(), String> {
    let tasks = running.iter().filter_map(|(_, id)| view.task(id.parse().ok()?));
    let (commands, replicas): (Vec<_>, Vec<_>) =
        tasks.filter(|task| task.service == service.id).partition(|task| view.is_pre_deploy(task));

    let name = &service.spec.name;
    match commands.len() {
        2.. => Err(format!("{name} runs two commands at once")),
        1 if is_fenced(service) && !replicas.is_empty() => {
            Err(format!("{name} runs a command beside a fenced replica"))
        }
        _ => Ok(()),
    }
}

fn is_fenced(service: &Service) -> bool {
    service.spec.task.container.isolation_stop().is_some()
}

fn image_of(view: &Snapshot, task: &Task) -> String {
    let revision = view.revision(task.service, task.revision);
    revision.map(|revision| revision.spec.container.image.clone()).unwrap_or_default()
}
