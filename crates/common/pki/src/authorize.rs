//! Checks that the peer of a gRPC request has the role that the call needs.
//!
//! A missing certificate yields Unauthenticated, and the wrong role PermissionDenied. The caller
//! must check separately whether the node has been removed.

use base::Timestamp;
use tonic::{Request, Status};

use crate::accept::PeerInfo;
use crate::identity::{CertificateRole, NodeIdentity};

/// Which roles a call is open to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AllowedRoles {
    /// Managers only.
    Manager,
    /// Workers only.
    Worker,
    /// Every node of the cluster.
    AnyNode,
}

impl AllowedRoles {
    const fn include(self, role: CertificateRole) -> bool {
        match self {
            Self::Manager => matches!(role, CertificateRole::Manager),
            Self::Worker => matches!(role, CertificateRole::Worker),
            Self::AnyNode => true,
        }
    }

    const fn text(self) -> &'static str {
        match self {
            Self::Manager => "a manager",
            Self::Worker => "a worker",
            Self::AnyNode => "a node of the cluster",
        }
    }
}

/// The connection a request came over; `None` when it was not one of [`crate::accept_stream`].
#[must_use]
pub fn peer_info<T>(request: &Request<T>) -> Option<&PeerInfo> {
    request.extensions().get()
}

/// The identity shown on the connection; `None` without certificate. It may have expired since.
#[must_use]
pub fn peer_identity<T>(request: &Request<T>) -> Option<&NodeIdentity> {
    peer_info(request)?.identity.as_deref()
}

/// Returns the peer if its role is among `roles` and its certificate is still valid at `now`. A
/// connection can outlive its certificate.
///
/// # Errors
/// Unauthenticated without certificate, PermissionDenied with one that does not suffice.
pub fn require_role<T>(
    request: &Request<T>,
    roles: AllowedRoles,
    now: Timestamp,
) -> Result<&NodeIdentity, Status> {
    let Some(identity) = peer_identity(request) else {
        return Err(Status::unauthenticated(format!(
            "this call requires the certificate of {}",
            roles.text()
        )));
    };
    if identity.is_expired(now) {
        return Err(Status::unauthenticated(format!(
            "the certificate of node {} is expired or not yet valid (expiry: {})",
            identity.node, identity.not_after
        )));
    }
    if !roles.include(identity.role) {
        return Err(Status::permission_denied(format!(
            "this call requires the certificate of {}, but node {} is a {}",
            roles.text(),
            identity.node,
            identity.role
        )));
    }
    Ok(identity)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base::{Id, Millis};
    use tonic::Code;

    use super::*;

    fn request(role: Option<CertificateRole>) -> Request<()> {
        let identity = role.map(|role| {
            Arc::new(NodeIdentity {
                node: Id::from_u128(1).unwrap(),
                role,
                cluster: Id::from_u128(2).unwrap(),
                serial: "01".to_owned(),
                not_before: Timestamp(1_000),
                not_after: Timestamp(9_000),
            })
        });
        let mut request = Request::new(());
        request.extensions_mut().insert(PeerInfo {
            identity,
            addr: ([127, 0, 0, 1], 1).into(),
            closed: tokio::sync::watch::channel(()).1,
        });
        request
    }

    #[test]
    fn role_and_expiry_decide() {
        let manager = Some(CertificateRole::Manager);
        let worker = Some(CertificateRole::Worker);
        for (peer, roles, now, code) in [
            (None, AllowedRoles::AnyNode, 5_000, Some(Code::Unauthenticated)),
            (None, AllowedRoles::Manager, 5_000, Some(Code::Unauthenticated)),
            (worker, AllowedRoles::Manager, 5_000, Some(Code::PermissionDenied)),
            (manager, AllowedRoles::Worker, 5_000, Some(Code::PermissionDenied)),
            (worker, AllowedRoles::Worker, 5_000, None),
            (manager, AllowedRoles::Manager, 5_000, None),
            (worker, AllowedRoles::AnyNode, 5_000, None),
            (manager, AllowedRoles::Manager, 500, Some(Code::Unauthenticated)),
            (manager, AllowedRoles::Manager, 9_999, None),
            (manager, AllowedRoles::Manager, 10_000, Some(Code::Unauthenticated)),
        ] {
            let request = request(peer);
            let answer = require_role(&request, roles, Timestamp(0) + Millis(now));
            assert_eq!(answer.err().map(|s| s.code()), code, "{peer:?} {roles:?} {now}");
        }
    }

    #[test]
    fn a_request_of_another_transport_has_no_identity() {
        let request = Request::new(());
        let status = require_role(&request, AllowedRoles::AnyNode, Timestamp(1)).unwrap_err();
        assert_eq!(status.code(), Code::Unauthenticated);
        assert!(status.message().contains("a node of the cluster"), "{status}");
    }
}
