//! Describes what the writes of a dry run would change.

use std::sync::Arc;

use docker_api::object::{PlannedAction, PlannedChange, Preview};
use orchestrator::stack_history::describe_versions;
use state::{Change, Snapshot};
use types::{MountKind, RecordKind, Service, describe_runtime_changes};

use super::ClusterRequest;

impl ClusterRequest {
    /// Returns a dry run of the same caller, whose writes [`Self::preview`] describes.
    #[must_use]
    pub fn begin_preview(&mut self) -> Self {
        self.next_dry_step();
        Self { dry_state: self.dry_state.clone(), ..self.continued_on(self.view.clone()) }
    }

    #[must_use]
    pub fn preview(&self) -> Preview {
        let state = self.dry_state.as_ref().expect("the preview has begun").lock();
        let writes = state.writes.iter().flatten();
        let changes = writes.filter_map(|change| describe_write(&self.view, change)).collect();
        let mut preview = Preview { changes, warnings: Vec::new() };

        // A stack's record also goes with its last service.
        for stack in self.view.stacks().filter(|it| state.view.stack(&it.name).is_none()) {
            let effects = vec!["its stored files, values and history are deleted".to_owned()];
            preview.changes.push(PlannedChange::new(
                PlannedAction::Remove,
                "stack",
                &stack.name,
                effects,
            ));
        }

        // A shared secret or config also updates the services of other stacks.
        let mut has_unseen = false;
        for old in self.view.services() {
            let new = state.view.service(old.id).filter(|new| !Arc::ptr_eq(old, new));
            match new {
                Some(new)
                    if access::allows(&self.caller, types::Permission::View, old.spec.stack()) =>
                {
                    describe_update((&self.view, old), (&state.view, new), &mut preview);
                }
                Some(_) => has_unseen = true,
                None => {}
            }
        }
        if has_unseen {
            preview.warnings.push("this also changes services outside your stacks".to_owned());
        }
        preview
    }

    /// Describes the service's last change, or returns `None` if it has no previous spec.
    #[must_use]
    pub fn last_changes(&self, service: &Service) -> Option<Vec<String>> {
        let previous = service.previous.as_deref()?;
        let history = self.view.history(service);
        let files = self.view.resolve_files(previous, &history.previous_files);
        let mut changes = describe_versions((previous, &files), (&service.spec, &history.files()));
        changes.extend(describe_runtime_changes(previous, &service.spec));
        Some(changes)
    }
}

/// Leaves out the updates of services, because a write can cause those without naming them.
fn describe_write(view: &Snapshot, change: &Change) -> Option<PlannedChange> {
    let removed = |kind: &str, name: &str, effects: &[&str]| {
        let effects = effects.iter().map(|&effect| effect.to_owned()).collect();
        PlannedChange::new(PlannedAction::Remove, kind, name, effects)
    };
    Some(match change {
        Change::RemoveService(id) => {
            let spec = &view.service(*id)?.spec;
            let mut change = removed(
                "service",
                &spec.name,
                &["its tasks stop, and you lose its versions and its logs"],
            );
            let routes = spec.web(view.label_dialect()).unwrap_or_default().routes;
            let hosts = std::collections::BTreeSet::from_iter(routes.iter().map(|it| &it.host));
            change.differences.extend(hosts.iter().map(|host| format!("it stops serving {host}")));
            change
        }
        Change::RemoveSecretOrConfig(id) => {
            let file = view.data(*id)?;
            let effect = "its content is deleted, so no service can return to a version with it";
            removed(file.kind.name(), &file.spec.name, &[effect])
        }
        Change::UpdateSecretOrConfig { id, spec, .. } => {
            let file = view.data(*id).filter(|file| file.spec != **spec)?;
            let part = if file.spec.content == spec.content { "settings" } else { "content" };
            let effects = vec![format!("it gets the new {part}")];
            PlannedChange::new(PlannedAction::Update, file.kind.name(), &file.spec.name, effects)
        }
        Change::RemoveNetwork(id) => removed("network", &view.network(*id)?.spec.name, &[]),
        Change::RemoveNode(id) => {
            removed("node", &view.node_name(*id), &["to come back, its host has to join again"])
        }
        Change::RemoveRecord((RecordKind::GitFollow, name)) => {
            let effects = vec!["it stops following Git".to_owned()];
            PlannedChange::new(PlannedAction::Update, "stack", name, effects)
        }
        _ => return None,
    })
}

fn describe_update(
    (before, old): (&Snapshot, &Service),
    (after, new): (&Snapshot, &Service),
    preview: &mut Preview,
) {
    let name = &new.spec.name;
    let history = before.history(old);
    let files = after.history(new).files();
    let mut effects = describe_versions((&old.spec, &history.files()), (&new.spec, &files));

    let same = history.versions.iter().rfind(|version| version.matches(&new.spec, &files));
    if let Some(number) = same.map(|version| version.number).filter(|_| !effects.is_empty()) {
        effects.push(format!("these are the settings of version {number}"));
        if before.is_recorded_as_failed(old, number) {
            let warning = format!("version {number} of {name} has failed, and probably will again");
            preview.warnings.push(warning);
        }
    }
    effects.extend(describe_runtime_changes(&old.spec, &new.spec));
    if old.revision != new.revision && !new.spec.mode.is_job() && !new.spec.is_stopped() {
        effects.push("its tasks are replaced".to_owned());
        let mounts = old.spec.task.container.mounts.iter();
        let anonymous = mounts.filter(|it| it.kind == MountKind::Volume && it.source.is_empty());
        effects.extend(
            anonymous.map(|it| format!("they leave the anonymous volume at {}", it.target)),
        );
    }

    if !effects.is_empty() {
        preview.changes.push(PlannedChange::new(PlannedAction::Update, "service", name, effects));
    }
}
