//! Tells users after an upgrade which services have lost their failover to data that can't move.

use base::Timestamp;
use state::Snapshot;
use types::WriteLoss;
use types::slot_data::{Data, SlotData};

use crate::{Problem, ProblemKind, Subject};

pub(crate) fn find(view: &Snapshot, now: Timestamp) -> impl Iterator<Item = Problem> {
    let is_new = move |record: &&SlotData| {
        view.node_count() > 1 && record.upgraded.is_some_and(|at| now.since(at) < WriteLoss::NOTICE)
    };
    view.slot_records().filter(is_new).filter_map(|record| tied_service(view, record))
}

fn tied_service(view: &Snapshot, record: &SlotData) -> Option<Problem> {
    let service = view.service_by_name(&record.service)?;
    let is_new = |data: &Data| matches!(data, Data::Directory { .. } | Data::Template { .. });
    let anchor = view.anchors_of(service).find(|anchor| is_new(&anchor.data))?;
    let revision = view.revision(service.id, service.revision)?;
    view.nodes().find(|node| node.id != anchor.node && revision.allows(node))?;

    let message = format!(
        "since the upgrade, service {} stays on {} and can't fail over, because it has written to \
         {}",
        record.service,
        view.node_name(anchor.node),
        anchor.data
    );
    let hint = format!(
        "if that is its data, nothing needs to change, and this notice ends within a day; to move \
         it, {}",
        anchor.way_to_move(&service.spec)
    );
    Some(Problem::new(ProblemKind::TiedToNode, Subject::service(service), message, hint))
}
