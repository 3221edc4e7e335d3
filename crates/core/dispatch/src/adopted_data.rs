//! Decides whom a service that is recreated from its unknown tasks shares its data with.
//!
//! It keeps the declarations that its tasks' nodes have, and is refused like a deploy if they don't
//! cover a service in the store. For example, `db` was renamed to `pg` after the backup. Adopting
//! `pg` is refused until `db` has been removed.

use state::Snapshot;
use types::writable_data::UnknownWriter;
use types::{ErrorCode, Fault, NodeId, Service, ServiceSpec};

use crate::UnknownTask;

/// Gives `spec` the declarations of its tasks.
///
/// # Errors
/// When another service has their data, and isn't declared to share it.
pub fn take_over_sharing(
    view: &Snapshot,
    tasks: &[UnknownTask],
    spec: &mut ServiceSpec,
) -> Result<(), Fault> {
    let is_own = |writer: &UnknownWriter| tasks.iter().any(|it| writer.task == Some(it.task.id));
    for (node, writer) in view.live_unknown_writers().filter(|(_, writer)| is_own(writer)) {
        let mut others = view.services_mounting(&writer.data).into_iter();
        let rival = |id| view.service(id).filter(|it| is_rival(view, it, node, writer));
        if let Some(other) = others.find_map(rival) {
            return Err(refusal(&spec.name, &other.spec.name, writer));
        }
        if let Some(source) = spec.mount_writing_to(&writer.data).map(|it| it.source.clone()) {
            spec.data_sharing.entry(source).or_insert_with(|| writer.sharing.clone());
        }
    }
    Ok(())
}

fn is_rival(view: &Snapshot, service: &Service, node: NodeId, writer: &UnknownWriter) -> bool {
    let spec = &service.spec;
    // A service with the same name is refused anyway, and a job has its data only during a run.
    let is_lasting = spec.name != writer.writer.name
        && !spec.mode.is_job()
        && view.tasks_of_service(service.id).any(|task| task.is_active());
    let is_on_node = || view.tasks_of_service(service.id).any(|task| task.node == Some(node));
    is_lasting
        && spec.all_writable_data().iter().any(|data| {
            data.name == writer.data
                && (data.may_span_nodes || is_on_node())
                && !writer.shares_with(spec, &spec.task.container.mounts[data.mount as usize])
        })
}

fn refusal(name: &str, other: &str, writer: &UnknownWriter) -> Fault {
    let message = format!("service {name} would write to {} beside {other}", writer.data);
    let hint = format!(
        "to keep {name}, run `shoal service rm {other}` first; to keep {other}, run `shoal swarm \
         unknown --remove {name}`"
    );
    Fault::new(ErrorCode::Conflict, message).hint(hint)
}
