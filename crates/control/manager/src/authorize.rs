//! Authorizes calls on the managers' port, from the caller's certificate and its node record.
//!
//! A certificate outlives the role it was issued for, so a manager's certificate only counts while
//! the store lists its node as a manager.

use base::Timestamp;
use interfaces::AnyStore;
use interfaces::store::Store;
use pki::{AllowedRoles, require_role};
use state::Snapshot;
use tonic::{Request, Status};
use types::{ErrorCode, Fault, FaultCause, NodeId, NodeRole};
use wire::fault_to_status;

/// Returns the caller's node if its certificate has one of `roles` and it has not been removed. The
/// leader also requires the store to agree. A follower may not know of a new manager yet, and only
/// responds with the leader's address.
pub(crate) fn authorize_node<T>(
    store: &AnyStore,
    request: &Request<T>,
    roles: AllowedRoles,
    now: Timestamp,
) -> Result<NodeId, Status> {
    let node = NodeId(require_role(request, roles, now)?.node);
    let view = store.snapshot();
    check_present(&view, node)?;
    if roles == AllowedRoles::Manager && store.leadership().borrow().is_elected() {
        check_manages(&view, node)?;
    }
    Ok(node)
}

/// For calls that read or change the cluster. A follower may answer those from its own copy, so the
/// store must always agree.
pub(crate) fn authorize_manager<T>(
    store: &AnyStore,
    request: &Request<T>,
    now: Timestamp,
) -> Result<NodeId, Status> {
    let node = NodeId(require_role(request, AllowedRoles::Manager, now)?.node);
    let view = store.snapshot();
    check_present(&view, node)?;
    check_manages(&view, node)?;
    Ok(node)
}

fn check_present(view: &Snapshot, node: NodeId) -> Result<(), Status> {
    match view.is_removed(node) {
        true => Err(fault_to_status(&removed_error(node))),
        false => Ok(()),
    }
}

fn check_manages(view: &Snapshot, node: NodeId) -> Result<(), Status> {
    match view.node(node).map(|node| node.role) {
        Some(NodeRole::Manager) => Ok(()),
        Some(NodeRole::Worker) | None => {
            let message = format!("Permission denied: node {node} is no longer a manager");
            Err(fault_to_status(&Fault::new(ErrorCode::PermissionDenied, message)))
        }
    }
}

/// The error for calls from a removed node, whose certificate is still valid.
pub(crate) fn removed_error(node: NodeId) -> Fault {
    let message = format!("Permission denied: node {node} was removed from swarm");
    Fault::new(ErrorCode::PermissionDenied, message).cause(FaultCause::NodeRemoved)
}
