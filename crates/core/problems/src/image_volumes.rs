//! The problem of a service whose data is in its image's `VOLUME`, instead of in its own mount.

use std::path::Path;

use state::Snapshot;
use types::labels::LEAVE_DATA;
use types::slot_data::{Binding, Data};
use types::{Mount, Service};

use crate::{Problem, ProblemKind, Subject};

pub(crate) fn find(view: &Snapshot, service: &Service) -> Option<Problem> {
    let spec = &service.spec;
    let container = &spec.task.container;
    let mounts = || container.mounts.iter().filter(|mount| mount.may_be_writable_data());
    mounts().next()?;

    // A stopped service has only its records, and a global one only its tasks.
    let records = view.slot_records_of(&spec.name);
    let bound = records.flat_map(|it| it.bindings.iter().map(move |binding| (it.slot, binding)));
    let active = view.tasks_of_service(service.id).filter(|task| task.is_active());
    let written = active.flat_map(|task| {
        task.status.written().iter().map(move |binding| (task.slot.number(), binding))
    });
    bound.chain(written).find_map(|(slot, Binding { target, data })| {
        let Data::ImageVolume { node, name: volume } = data else { return None };
        // Nothing can be copied there, and the task's own problem says how to go on.
        view.node(*node).filter(|node| !node.is_lost())?;
        let is_above = |mount: &&Mount| Path::new(target).starts_with(&mount.target);
        let is_below = |mount: &&Mount| Path::new(&mount.target).starts_with(target);
        let source =
            |mount: &Mount| spec.volume_name(mount, slot).unwrap_or_else(|| mount.source.clone());
        let way = match mounts().filter(is_above).max_by_key(|mount| mount.target.len()) {
            Some(above) => {
                let source = source(above);
                let below = Path::new(target).strip_prefix(&above.target).ok()?.display();
                format!(
                    "-v {source}:/to busybox cp -a /from/. /to/{below}`, and scale it up with the \
                     label {LEAVE_DATA}={volume}"
                )
            }
            None => format!(
                "-v {}:/to busybox cp -a /from/. /to`, and scale it up with that mount at \
                 {target} and the label {LEAVE_DATA}={volume}",
                source(mounts().find(is_below)?)
            ),
        };

        let name = &spec.name;
        let node = view.node_name(*node);
        let message = format!(
            "service {name} has its data in an anonymous volume at {target}, a VOLUME of its \
             image: copies and backups miss it, and it can't leave {node}"
        );
        let hint = format!(
            "scale the service to 0, on {node} run `shoal run --rm -v {volume}:/from {way}; if \
             those files aren't data, mount an anonymous volume at {target} and add that label"
        );
        Some(Problem::new(ProblemKind::BackupAtRisk, Subject::service(service), message, hint))
    })
}
