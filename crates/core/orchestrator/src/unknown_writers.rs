//! Keeps a task away from the data of unknown tasks, which a restore or a forced cluster has left
//! running.
//!
//! For example, a database has moved to another node since the backup was taken. The restored
//! service must not start its old version on the same share until the user has adopted or removed
//! that task.

use types::writable_data::{OwnTasks, Sharing, UnknownWriter, WritableData, Writer};

use crate::decision::ServiceDecision;
use crate::single_writer::data_of;
use crate::start::Candidate;
use crate::wait::Wait;

pub(crate) fn unknown_writer_wait<'a>(
    decision: &ServiceDecision<'a>,
    candidate: Candidate<'a, '_>,
) -> Option<Wait<'a>> {
    let view = decision.view;
    let all = Some(&view.cluster()?.unknown_writers).filter(|all| !all.is_empty())?;
    let on_live_nodes =
        all.iter().filter(|(id, _)| view.node(**id).is_some_and(|it| !it.is_lost()));

    let own = data_of(decision, candidate);
    for (&node, writers) in on_live_nodes {
        for writer in writers {
            let Some(data) = own.iter().find(|data| data.name == writer.data) else { continue };
            if may_share(decision, candidate, data, writer) {
                continue;
            }
            match candidate.node() {
                None if !data.may_span_nodes => return Some(Wait::Placement),
                Some(own) if own != node && !data.may_span_nodes => {}
                _ => return Some(Wait::UnknownWriter { node, writer }),
            }
        }
    }
    None
}

/// The unknown task's own declarations are lost with its service's record.
fn may_share(
    decision: &ServiceDecision<'_>,
    candidate: Candidate<'_, '_>,
    data: &WritableData,
    unknown: &UnknownWriter,
) -> bool {
    let spec = &decision.service.spec;
    let own = Writer::of_service(spec);
    let mount = &candidate.template.spec.container.mounts[data.mount as usize];
    if own.name == unknown.writer.name {
        let has_replicas =
            spec.mode.is_global() || OwnTasks::of_service(spec) == OwnTasks::Replicas;
        return has_replicas && !mount.source.contains(".Task.Slot");
    }
    own.may_share(&spec.sharing_of(mount), &unknown.writer, &Sharing::default())
}
