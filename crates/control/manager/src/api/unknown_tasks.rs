//! Lists, adopts and removes the tasks that nodes run but the managers don't know.
//!
//! Such a task is never stopped unless a user asks for it.

use std::sync::Arc;
use std::time::Duration;

use dispatch::UnknownTask;
use sha2::{Digest, Sha256};
use state::Change;
use types::{ErrorCode, Fault, ServiceId, ServiceMode, ServiceSpec, Slot, limits};

use super::ClusterRequest;

/// For a node to remove a task, beyond its grace.
const REMOVAL_MAX: Duration = Duration::from_secs(30);

/// A digest of everything that an adoption of these tasks would take from their nodes.
#[must_use]
pub fn fingerprint(tasks: &[UnknownTask]) -> String {
    let mut digest = Sha256::new();
    for UnknownTask { task, service_labels, spec, .. } in tasks {
        let taken = (task.id, task.node, task.service, task.revision, service_labels, spec);
        digest.update(format!("{taken:?}"));
    }
    hex::encode(digest.finalize())
}

impl ClusterRequest {
    /// Lists the unknown tasks, each with the reason why its service has not adopted it.
    #[must_use]
    pub fn unknown_tasks(&self) -> Vec<(UnknownTask, String)> {
        let reported = self.api.dispatcher.unknown_tasks.borrow().clone();
        let unknown =
            reported.into_values().flatten().filter(|item| self.view.task(item.task.id).is_none());
        let with_reason = |mut item: UnknownTask| {
            let reason = item.try_adopt(&mut self.view.clone(), self.api.now()).err()?;
            // Otherwise a node could hide a change to one service behind the name of another.
            if let Some(service) = self.view.service(item.task.service) {
                item.service_name = service.spec.name.as_str().into();
            }
            Some((item, reason))
        };
        unknown.filter_map(with_reason).collect()
    }

    /// The unknown tasks of that name, those of the newest revision first.
    ///
    /// # Errors
    /// When there are none.
    pub fn unknown_tasks_of(&self, service: &str) -> Result<Vec<UnknownTask>, Fault> {
        let all = self.unknown_tasks().into_iter().map(|(item, _)| item);
        let mut tasks: Vec<UnknownTask> =
            all.filter(|item| &*item.service_name == service).collect();
        tasks.sort_by_key(|item| std::cmp::Reverse(item.task.revision));
        let none = || {
            Fault::new(ErrorCode::NotFound, format!("no node has an unknown task of {service}"))
                .hint("run `shoal swarm unknown` to list unknown tasks")
        };
        (!tasks.is_empty()).then_some(tasks).ok_or_else(none)
    }

    /// Like [`Self::unknown_tasks_of`], but only the tasks that can be adopted.
    ///
    /// # Errors
    /// When there are none.
    pub fn adoptable_tasks_of(&self, service: &str) -> Result<Vec<UnknownTask>, Fault> {
        let mut tasks = self.unknown_tasks_of(service)?;
        tasks.retain(|item| item.spec.is_some() && !self.view.has_removed(&item.task));
        let none = || {
            let message = format!("the unknown tasks of {service} can't be adopted");
            Fault::new(ErrorCode::FailedPrecondition, message).hint(redeploy_hint(service))
        };
        (!tasks.is_empty()).then_some(tasks).ok_or_else(none)
    }

    /// Takes the unknown tasks of that name into their service, which is made from the newest of
    /// them if there is none. `reviewed` is the [`fingerprint`] of the tasks that a user has seen.
    pub async fn adopt_service(
        &self,
        name: &str,
        reviewed: Option<&str>,
    ) -> Result<ServiceId, Fault> {
        let tasks = self.adoptable_tasks_of(name)?;
        if reviewed.is_some_and(|reviewed| reviewed != fingerprint(&tasks)) {
            let message = format!("the unknown tasks of {name} have changed since they were shown");
            return Err(Fault::new(ErrorCode::Conflict, message).hint("run the command again"));
        }
        let newest = &tasks[0];
        let mut changes = Vec::new();
        let id = newest.task.service;
        if self.view.service(id).is_none() {
            // Each adoption adds its replica.
            let mode = if newest.task.slot == Slot::Node {
                ServiceMode::Global
            } else {
                ServiceMode::Replicated(0)
            };
            let mut spec = ServiceSpec {
                name: name.to_owned(),
                labels: (*newest.service_labels).clone(),
                task: newest.spec.as_deref().cloned().unwrap_or_default(),
                mode,
                ..ServiceSpec::default()
            };
            dispatch::take_over_sharing(&self.view, &tasks, &mut spec)?;
            changes.push(Change::CreateService { id, spec: Arc::new(spec) });
        }
        changes.extend(
            tasks.iter().filter(|item| item.task.service == id).filter_map(UnknownTask::adoption),
        );
        self.write(changes).await.map(|_| id).map_err(|fault| fault.hint(redeploy_hint(name)))
    }

    /// Stops and removes the unknown tasks of that name.
    pub async fn remove_unknown(&self, name: &str) -> Result<(), Fault> {
        let tasks = self.unknown_tasks_of(name)?;
        let dispatcher = &self.api.dispatcher;
        for (node, task) in tasks.iter().filter_map(|item| Some((item.task.node?, item.task.id))) {
            dispatcher.remove_unknown_task(node, task).await;
        }
        let mut reported = dispatcher.unknown_tasks.subscribe();
        let is_dismissed = |item: &UnknownTask| tasks.iter().any(|own| own.task.id == item.task.id);
        let gone = reported.wait_for(|known| !known.values().flatten().any(is_dismissed));
        let graces = tasks.iter().filter_map(|it| Some(it.spec.as_ref()?.container.stop_grace()));
        let limit = graces.max().unwrap_or(limits::STOP_GRACE_DEFAULT).as_duration() + REMOVAL_MAX;
        match tokio::time::timeout(limit, gone).await.is_ok() && self.api.is_leader() {
            true => Ok(()),
            false => Err(Fault::new(
                ErrorCode::TimedOut,
                format!("some nodes have not removed their tasks of {name} yet"),
            )),
        }
    }
}

fn redeploy_hint(service: &str) -> String {
    format!("deploy it again, then run `shoal swarm unknown --remove {service}`")
}
