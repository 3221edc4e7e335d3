//! Decides what the expiry of a stack may remove: nothing that is shared or that another service
//! uses, and nothing that the caller who requested the expiry couldn't have removed.

use state::{Change, Snapshot};
use types::stack::{StackExpiry, StackRecord, StackRemoval};
use types::{Caller, CallerTransport, Fault, Grants, Labels, Mount, RecordKind, Service, labels};

use crate::changes::{authorize_whole_stack, is_shared, volumes};
use crate::file_users::FileUsers;
use crate::references::other_reader;

/// Returns the changes that remove the stack's services and record the rest of the work. They are
/// rejected together if the stack has been deployed again since `view`.
///
/// # Errors
/// A token requested the expiry, and an administrator has since put a service out of its reach.
pub fn begin_removal(
    view: &Snapshot,
    stack: &StackRecord,
    expiry: &StackExpiry,
) -> Result<Vec<Change>, Fault> {
    if !expiry.token_stacks.is_empty() {
        let caller = Caller {
            name: "the token that set the expiry".to_owned(),
            groups: Vec::new(),
            via: CallerTransport::Manager,
            grants: Grants::deploy(expiry.token_stacks.clone()),
        };
        authorize_whole_stack(view, &caller, &stack.name)?;
    }

    let mut removal = StackRemoval::default();
    let mut changes = Vec::new();
    for service in view.services_of_stack(&stack.name).filter(|it| !is_shared(&it.spec.labels)) {
        changes.push(Change::RemoveService(service.id));
        if expiry.removes_volumes {
            add_volumes(view, &stack.name, service, &mut removal);
        }
    }

    // Otherwise, the next commit would create the stack again, without an expiry.
    changes.push(Change::RemoveRecord((RecordKind::GitFollow, stack.name.clone())));

    let expiry = Some(StackExpiry { removal: Some(removal), ..expiry.clone() });
    changes.push(Change::set_stack(StackRecord { expiry, ..stack.clone() }));
    Ok(changes)
}

fn add_volumes(view: &Snapshot, stack: &str, service: &Service, removal: &mut StackRemoval) {
    // An external volume's mount has no labels, and a name of its own is a way to share a volume.
    let is_private = |mount: &Mount| {
        mount.source.starts_with(&format!("{stack}_"))
            && mount.volume.as_ref().is_some_and(|options| belongs_to(&options.labels, stack))
    };
    let mounts = service.spec.task.container.mounts.iter().filter(|mount| is_private(mount));
    let mut names: Vec<String> = mounts.map(|mount| mount.source.clone()).collect();
    if names.is_empty() {
        return;
    }

    for task in view.tasks_of_service(service.id) {
        removal.nodes.extend(task.node);
        let of_slot = service.spec.followed_volumes(task.slot);
        names.extend(of_slot.filter(|(_, mount)| is_private(mount)).map(|(name, _)| name));
    }
    removal
        .nodes
        .extend(names.iter().filter_map(|name| view.volume_for(&service.spec, name)?.primary));
    removal.volumes.extend(names.into_iter().filter(|name| !name.contains("{{")));
}

/// Returns `true` if a service mounts this volume, or has a template that may expand to its name.
#[must_use]
pub fn is_volume_mounted(view: &Snapshot, name: &str) -> bool {
    view.services().any(|service| {
        volumes(&service.spec).any(|source| {
            let source = source.replace("{{.Service.Name}}", &service.spec.name);
            let Some((start, template)) = source.split_once("{{") else { return source == name };
            let end = template.rsplit_once("}}").map_or("", |(_, end)| end);
            // No later task gets the volume that was named after an earlier one.
            let is_per_task = template.contains(".Task.ID") || template.contains(".Task.Name");
            !is_per_task && name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end))
        })
    })
}

/// Returns the removals of the stack's secrets, configs and networks that nothing uses.
#[must_use]
pub fn leftovers(view: &Snapshot, stack: &str) -> Vec<Change> {
    let mut changes = Vec::new();
    let users = FileUsers::find(view);
    for file in view.secrets_and_configs().filter(|it| belongs_to(&it.spec.labels, stack)) {
        // Nobody has asked for this removal, so the backups of a volume that stays count too.
        let is_used = !users.of(file.id).is_empty()
            || other_reader(view, file.kind, &file.spec.name).is_some();
        changes.extend((!is_used).then_some(Change::RemoveSecretOrConfig(file.id)));
    }

    for network in view.networks().filter(|it| belongs_to(&it.spec.labels, stack)) {
        let is_used = view.is_network_needed(network.id);
        changes.extend((!is_used).then_some(Change::RemoveNetwork(network.id)));
    }
    changes
}

fn belongs_to(marks: &Labels, stack: &str) -> bool {
    marks.get(labels::STACK).is_some_and(|it| it == stack)
        && !is_shared(marks)
        && !marks.contains_key(labels::SHARED_WITH)
}
