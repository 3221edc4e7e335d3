//! Finds the volume record that a command means. Several nodes can have a different volume with the
//! same name, so a command can add the node, as in `data@node2`.

use std::sync::Arc;

use state::Snapshot;
use types::{ErrorCode, Fault, NodeId, Volume};

/// No volume name contains this character, so an earlier release rejects such a request instead of
/// acting on the wrong volume.
pub(super) const NODE_SEPARATOR: char = '@';

/// Records that aren't `suitable` for the command only count if there are no others.
pub(super) fn find(
    view: &Snapshot,
    text: &str,
    is_suitable: impl Fn(&Volume) -> bool,
) -> Result<Arc<Volume>, Fault> {
    let (name, node) = match text.split_once(NODE_SEPARATOR) {
        Some((name, node)) => (name, Some(node)),
        None => (text, None),
    };
    let mut candidates: Vec<&Arc<Volume>> = view.volumes_named(name).collect();
    if candidates.is_empty() {
        return Err(not_found(view, name));
    }

    if let Some(node) = node {
        let id = find_node(view, node)?;
        let found = candidates.iter().find(|volume| volume.primary == Some(id));
        return found.map(|volume| Arc::clone(volume)).ok_or_else(|| {
            Fault::new(ErrorCode::NotFound, format!("volume {name} is not on {node}"))
                .hint(choices(view, &candidates))
        });
    }

    let is_in_use = |volume: &Volume| volume.primary.is_some() && !volume.is_dormant();
    for is_preferred in [&is_suitable as &dyn Fn(&Volume) -> bool, &is_in_use] {
        if candidates.iter().any(|volume| is_preferred(volume)) {
            candidates.retain(|volume| is_preferred(volume));
        }
    }
    match candidates[..] {
        [only] => Ok(Arc::clone(only)),
        _ => {
            let count = candidates.len();
            let message = format!("{name} is ambiguous: {count} different volumes have that name");
            Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(choices(view, &candidates)))
        }
    }
}

/// A node that has been removed can still be the primary, and goes by its ID.
fn find_node(view: &Snapshot, text: &str) -> Result<NodeId, Fault> {
    if text.is_empty() {
        return Err(Fault::invalid("--node", "specify the node that has the volume"));
    }
    super::find::node(view, text).map(|node| node.id).or_else(|fault| text.parse().or(Err(fault)))
}

fn choices(view: &Snapshot, candidates: &[&Arc<Volume>]) -> String {
    let choice = |volume: &&Arc<Volume>| {
        let node = view.unambiguous_node_name(volume.primary?);
        let services = volume.services.iter().filter_map(|id| view.service(*id));
        let names: Vec<&str> = services.map(|service| service.spec.name.as_str()).collect();
        let users = if names.is_empty() { "no service".to_owned() } else { names.join(", ") };
        Some(format!("--node {node} (used by {users})"))
    };
    let all: Vec<String> = candidates.iter().filter_map(choice).collect();
    match all.is_empty() {
        true => "no task has used it yet: see `shoal volume ls --cluster`".to_owned(),
        false => format!("use {}", all.join(" or ")),
    }
}

fn not_found(view: &Snapshot, name: &str) -> Fault {
    if let Some(volume) = view.csi_volume_by_name(name) {
        let message = format!("volume {name} is stored by the CSI plugin {}", volume.driver());
        return Fault::new(ErrorCode::FailedPrecondition, message)
            .hint("Shoal moves, replicates and backs up only volumes of the local driver");
    }
    Fault::new(ErrorCode::NotFound, format!("the swarm has no volume {name}")).hint(
        "the swarm only tracks volumes of single-replica services and volumes with shoal.* labels",
    )
}
