//! Keeps a copy of a node's disk out of the cluster while the original runs.
//!
//! The copy records its rejection on disk. Otherwise it would take the node over, with old data,
//! the next time that the original restarted.

use std::sync::Arc;
use std::time::Duration;

use agent::NodeDirectives;
use base::Millis;
use interfaces::Clock as _;
use pki::NodeTls;

use crate::swarm_dir::MemberSettings;
use crate::{Membership, address, leader_calls, stop_member};

/// How often a copy tells the managers that it is still running, and how long that is believed.
pub(super) const NOTICE_PERIOD: Duration = Duration::from_secs(15);
const NOTICE_LIFETIME: Millis = Millis::from_secs(50);
/// The original of a manager has this long to answer.
const ORIGINAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The address of a copy of this node that was reported recently.
pub(super) fn running_copy(orders: &NodeDirectives) -> Option<&str> {
    let (address, reported) = orders.copy.as_ref()?;
    (clock::SystemClock.monotonic().0 < reported.0 + NOTICE_LIFETIME.0).then_some(address)
}

/// The error that `shoal info` shows on a copy.
pub(super) fn rejection(original: &str) -> String {
    format!(
        "this host was rejected as a copy of the node at {original}, which was running with the \
         same identity. To join as a new node, run `shoal swarm leave --force` here first. To \
         replace that node, turn it off and run `shoal swarm set-address` here"
    )
}

impl Membership {
    /// Returns the address of this manager's original, if that answers. A copy must find out before
    /// it starts Raft, because it has the same vote.
    pub(super) async fn find_original(&self, settings: &MemberSettings) -> Option<String> {
        let tls = self.dir.tls().ok()?;
        let identity = tls.identity();
        if identity.role != pki::CertificateRole::Manager
            || address::is_local(settings.advertise.ip())
        {
            return None;
        }
        let dialer = pki::connector(&tls, pki::ExpectedPeer { node: Some(identity.node) }).ok()?;
        let advertised = settings.advertise.to_string();
        tokio::time::timeout(ORIGINAL_TIMEOUT, dialer.open(&advertised)).await.ok()?.ok()?;
        Some(settings.advertise.ip().to_string())
    }

    /// Records that this host is a copy, and returns the error to show.
    pub(super) fn record_rejection(&self, original: &str) -> String {
        if let Err(error) = self.dir.set_original(Some(original)) {
            tracing::warn!(error = format!("{error:#}"), "cannot record that this host is a copy");
        }
        rejection(original)
    }

    /// Stops the membership and its tasks after the leader has rejected this host.
    pub(super) async fn withdraw_copy(&self, original: &str) {
        let mut active = self.change().await;
        let Some(member) = active.member.take() else { return };
        let error = self.record_rejection(original);
        tracing::error!("{error}");
        active.error = Some(error);
        active.publish();
        stop_member(member).await;
        // A copy of a running machine has the original's containers too.
        if let Err(fault) = self.stop_task_containers().await {
            tracing::warn!(%fault, "cannot stop the tasks of this copy");
        }
    }

    /// Tells the leader that this copy is still running, so that the original keeps warning of it.
    pub(super) async fn report_copy(&self) {
        let (Some(_), Ok(Some(settings))) = (self.dir.original(), self.dir.load()) else { return };
        let Ok(tls): anyhow::Result<Arc<NodeTls>> = self.dir.tls() else { return };
        let mut managers = settings.remotes;
        if tls.identity().role == pki::CertificateRole::Manager {
            managers.insert(0, settings.advertise.to_string());
        }
        leader_calls::report_copy(&tls, &managers, ORIGINAL_TIMEOUT).await;
    }
}
