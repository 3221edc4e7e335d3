//! Decides which tasks to adopt after a restore or a forced cluster, when nodes run tasks that the
//! managers don't know.
//!
//! Adoption never displaces a task that is known to run, and never undoes a user's change. A
//! template that the managers don't know is only accepted by an administrator.

use std::sync::Arc;

use base::Timestamp;
use state::{Change, ChangeAuthor, ChangeSet, EntryStamp, Snapshot};
use types::{Labels, Slot, Task, TaskSpec, TaskState, limits};

/// A task that the managers don't know, as its node has stored it.
#[derive(Clone, Debug, PartialEq)]
pub struct UnknownTask {
    pub task: Task,
    pub service_name: Arc<str>,
    pub service_labels: Arc<Labels>,
    /// `None` if the node has only the container. Such a task can be removed, but not adopted.
    pub spec: Option<Arc<TaskSpec>>,
}

impl UnknownTask {
    #[must_use]
    pub fn adoption(&self) -> Option<Change> {
        let spec = Arc::clone(self.spec.as_ref()?);
        Some(Change::AdoptTask { task: Box::new(self.task.clone()), spec })
    }

    fn has_template(&self, known: &TaskSpec) -> bool {
        let Some(spec) = &self.spec else { return false };
        // Nodes do not store logins.
        let mut known = known.clone();
        known.container.registry_auth.clone_from(&spec.container.registry_auth);
        known == **spec
    }

    /// Adopts the task in `view`, a working copy, or explains why it stays unknown.
    pub fn try_adopt(&self, view: &mut Snapshot, now: Timestamp) -> Result<(), String> {
        if view.has_removed(&self.task) {
            return Err("it has been removed, and is being stopped".into());
        }
        let adoption = self.adoption().ok_or("its node has lost its record too")?;
        let fork = view.last_fork().ok_or("the managers have no record of it")?;
        let is_restore = view.restore_info().is_some_and(|restored| restored.index == fork.index);
        let source = if is_restore { "the backup" } else { "the forced cluster" };
        let service = view.service(self.task.service);
        let service = service.ok_or_else(|| format!("its service is not in {source}"))?;
        if service.spec.mode.is_job() {
            return Err("it belongs to a later run of its job".into());
        }
        if service.spec.mode.is_global() != (self.task.slot == Slot::Node)
            || self.task.revision >= fork.index
        {
            return Err("it does not match its service".into());
        }
        if service.meta.spec_version >= fork.index {
            return Err("its service has been changed since the recovery".into());
        }
        let revision = view.revision(service.id, self.task.revision);
        let revision = revision.filter(|revision| self.has_template(&revision.spec));
        let revision = revision
            .ok_or_else(|| format!("it runs a version of its service that is not in {source}"))?;
        if !view.node_of(&self.task).is_some_and(|node| revision.allows(node)) {
            return Err("its service is not allowed to run on this node".into());
        }
        if !fork.is_recent(now) {
            let hours = limits::RESTORE_WINDOW.0 / 3_600_000;
            return Err(format!("the recovery was more than {hours} hours ago"));
        }
        let is_rival = |other: &Arc<Task>| {
            let is_heard = view.node_of(other).is_some_and(|node| {
                !node.is_lost() && view.unsettled_nodes().all(|id| id != node.id)
            });
            other.slot_key() == self.task.slot_key()
                && other.is_active()
                && other.status.state == TaskState::Running
                && !other.status.is_unhealthy()
                && is_heard
        };
        if view.tasks_of_service(service.id).any(is_rival) {
            return Err("another task has replaced it".into());
        }
        let stamp = EntryStamp { index: view.index() + 1, time: view.time() };
        let atom = ChangeSet::one(ChangeAuthor::Dispatch, adoption);
        view.apply(stamp, &atom, &mut Vec::new()).map_err(|rejection| rejection.to_string())
    }
}

#[cfg(test)]
mod tests {
    use testkit::{fixture, node_id};
    use types::{TaskId, TaskStatus};

    use super::*;

    #[test]
    fn a_forced_cluster_adopts_a_replica_unless_it_was_removed_or_has_no_template() {
        let file = fixture("node a ready\nservice web replicas=1\ntask web.1 @a orphaned");
        let mut view = file.view.forced(node_id("a"), file.view.index(), file.now);
        let orphaned = (**view.tasks().next().unwrap()).clone();
        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        let returned = UnknownTask {
            spec: Some(Arc::clone(
                &view.revision(orphaned.service, orphaned.revision).unwrap().spec,
            )),
            task: Task { status, desired: TaskState::Running, ..orphaned },
            service_name: "web".into(),
            service_labels: Arc::default(),
        };
        let mut newer = returned.clone();
        newer.task.id = TaskId::MAX;
        let removal = Change::RemoveTasks(vec![returned.task.id]);
        testkit::apply(&mut view, ChangeAuthor::Orchestrator, removal);

        assert_eq!(newer.try_adopt(&mut view.clone(), file.now), Ok(()));
        let bare = UnknownTask { spec: None, ..newer.clone() };
        assert!(bare.try_adopt(&mut view.clone(), file.now).is_err());
        assert!(view.has_removed(&returned.task) && !view.has_removed(&newer.task));
        assert!(returned.try_adopt(&mut view.clone(), file.now).is_err());
    }

    #[test]
    fn an_adopted_task_takes_its_address_only_from_a_task_that_waits() {
        for (rival, is_adopted) in [("new desired=ready", true), ("new", false)] {
            let text = format!("node a ready\nservice web replicas=2\ntask web.1 {rival}");
            let file = fixture(&text);
            let mut view = file.view;
            let rival = view.tasks().next().unwrap().id;
            let network = types::NetworkId::MAX;
            let spec = types::NetworkSpec {
                name: "back".into(),
                attachable: true,
                ipv4: true,
                ..types::NetworkSpec::default()
            };
            let subnets = vec![types::Subnet::new("10.1.0.0/24".parse().unwrap(), None, None)];
            let attachment =
                types::Attachment { network, v4: Some([10, 1, 0, 7].into()), v6: None };
            let given = types::TaskNetwork { attachments: vec![attachment], ..Default::default() };
            let allocate = Change::AllocateNetwork { id: network, vni: 5_000, mtu: 1_450, subnets };
            for (author, change) in [
                (ChangeAuthor::Api, Change::CreateNetwork { id: network, spec: spec.into() }),
                (ChangeAuthor::Allocator, allocate),
                (ChangeAuthor::Allocator, Change::AttachTasks(vec![(rival, given)])),
            ] {
                testkit::apply(&mut view, author, change);
            }

            let mut view = view.forced(node_id("a"), view.index(), file.now);
            let known = Task { node: Some(node_id("a")), ..(**view.task(rival).unwrap()).clone() };
            let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
            let desired = TaskState::Running;
            let unknown = UnknownTask {
                spec: Some(Arc::clone(&view.revision(known.service, known.revision).unwrap().spec)),
                task: Task { id: TaskId::MAX, slot: Slot::Replica(2), desired, status, ..known },
                service_name: "web".into(),
                service_labels: Arc::default(),
            };
            let result = unknown.try_adopt(&mut view, file.now);
            assert_eq!(result.is_ok(), is_adopted, "{result:?}");
            assert_eq!(view.task(rival).is_none(), is_adopted);
        }
    }

    #[test]
    fn only_a_task_that_the_managers_could_have_made_is_adopted_without_a_user() {
        let file = fixture(
            "node a ready label.zone=in
             node b ready
             service web replicas=1 constraint=node.labels.zone==in
             task web.1 @a running",
        );
        let view = file.view.restored(9, file.now);
        let known = (**view.tasks().next().unwrap()).clone();
        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
        let honest = UnknownTask {
            spec: Some(Arc::clone(&view.revision(known.service, known.revision).unwrap().spec)),
            task: Task { id: TaskId::MAX, slot: Slot::Replica(2), status, ..known },
            service_name: "web".into(),
            service_labels: Arc::default(),
        };
        assert_eq!(honest.try_adopt(&mut view.clone(), file.now), Ok(()));

        let mut other_image = honest.clone();
        Arc::make_mut(other_image.spec.as_mut().unwrap()).container.image = "other".into();
        let mut newer = other_image.clone();
        newer.task.revision += 1;
        let mut misplaced = honest.clone();
        misplaced.task.node = Some(node_id("b"));
        for (survivor, now, reason) in [
            (other_image, file.now, "a version of its service that is not in the backup"),
            (newer, file.now, "a version of its service that is not in the backup"),
            (misplaced, file.now, "is not allowed to run on this node"),
            (honest, file.now + limits::RESTORE_WINDOW, "more than 6 hours ago"),
        ] {
            let rejection = survivor.try_adopt(&mut view.clone(), now).unwrap_err();
            assert!(rejection.contains(reason), "{rejection}");
        }
    }
}
