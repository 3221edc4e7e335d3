//! Tells a node whether a standalone container may start on data that other nodes can reach too.
//!
//! The last check follows the commit of the node's report about that container. A task that is
//! released before that commit shows in the check, and one that is released after it is held back
//! by the report. So the two can't both start.

use std::time::Duration;

use base::Timestamp;
use interfaces::store::Store;
use interfaces::{AnyClock, AnyStore, Clock};
use orchestrator::{has_unreported_writers, remote_holder};
use state::Snapshot;
use types::writable_data::{Conflict, StartingWriter};
use types::{ErrorCode, Fault, Feature, NodeId, limits};
use wire::v1;

use crate::dispatcher::DispatcherHandle;

const REPORT_POLL: Duration = Duration::from_millis(2);
/// The node then sends its request again.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn find(
    store: &AnyStore,
    clock: &AnyClock,
    dispatcher: &DispatcherHandle,
    node: NodeId,
    request: v1::StartingWriters,
) -> Result<v1::FoundDataHolder, Fault> {
    let max = limits::UNKNOWN_WRITERS_PER_NODE_MAX;
    if request.writers.len() > max {
        return Err(Fault::invalid("writers", format!("at most {max} are allowed")));
    }
    let writers = request.writers.into_iter().map(StartingWriter::try_from);
    let writers = writers.collect::<Result<Vec<_>, Fault>>()?;

    if let Some(found) = find_in(&store.snapshot(), clock.now(), node, &writers) {
        return Ok(found);
    }
    let is_on_share = writers.iter().any(|it| it.is_on_share);
    let knows_all_writers = || {
        let unheard = dispatcher.roll_call.borrow().unheard.clone();
        let view = store.snapshot();
        has_report(&view, node, &writers)
            && !(is_on_share && has_unreported_writers(&view, &unheard))
    };
    let reported = async {
        while !knows_all_writers() {
            tokio::time::sleep(REPORT_POLL).await;
        }
    };
    let late = |_| Fault::new(ErrorCode::Unavailable, "a node has yet to report its writers");
    tokio::time::timeout(REPORT_TIMEOUT, reported).await.map_err(late)?;
    Ok(find_in(&store.snapshot(), clock.now(), node, &writers).unwrap_or_default())
}

fn find_in(
    view: &Snapshot,
    now: Timestamp,
    node: NodeId,
    all: &[StartingWriter],
) -> Option<v1::FoundDataHolder> {
    let holders =
        (0..).zip(all).filter_map(|(i, it)| Some((i, remote_holder(view, now, node, it)?)));
    let (writer, holder) = holders.max_by_key(|(_, holder)| holder.conflict)?;
    let is_leaving = holder.conflict == Conflict::Leaving;
    Some(v1::FoundDataHolder { name: holder.name, writer, is_leaving })
}

/// Also `true` if no report will be stored, or no other node could use it.
fn has_report(view: &Snapshot, node: NodeId, all: &[StartingWriter]) -> bool {
    let stored = view.unknown_writers(node);
    let is_stored = |StartingWriter { writer, .. }: &StartingWriter| {
        let mut current = stored.iter().filter(|it| !it.is_leaving);
        current.any(|it| it.container == writer.container && it.data == writer.data)
    };
    !view.supports(Feature::DataSharing)
        || view.node_count() == 1
        || stored.len() == limits::UNKNOWN_WRITERS_PER_NODE_MAX
        || all.iter().all(is_stored)
}
