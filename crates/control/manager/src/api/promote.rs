//! `shoal service promote`: lets a held update continue.

use std::time::Duration;

use state::Change;
use types::delivery::{HoldCause, HoldPhase, HoldStep, Verdict};
use types::{ErrorCode, Fault, Service, ServiceId};

use super::ClusterRequest;

/// This is long enough for a node that has just failed to be marked as down.
const SWITCH_WAIT: Duration = Duration::from_secs(20);

impl ClusterRequest {
    /// `expect` is the version of the object that the user has seen.
    pub async fn promote_service(&self, service: &Service, expect: u64) -> Result<(), Fault> {
        let name = &service.spec.name;
        let hint = format!("see `shoal explain service {name}`");
        let Some(hold) = service.hold() else {
            let message = format!("service {name} has no update to promote");
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        };
        if expect != service.meta.spec_version {
            let message = format!("service {name} has changed, so it was not promoted");
            return Err(Fault::new(ErrorCode::OutOfDate, message).hint(hint));
        }

        let step = HoldStep::Promote(Verdict::new(HoldCause::Promoted));
        self.write(vec![Change::StepHold { id: service.id, expect: hold.index, step }]).await?;
        self.confirm_switch(service.id, HoldPhase::Preview).await
    }

    /// If the service was in phase `from` before this request, its traffic has moved to the other
    /// set of tasks. This waits until every node has applied that.
    pub(super) async fn confirm_switch(&self, id: ServiceId, from: HoldPhase) -> Result<(), Fault> {
        let before = self.view.service(id).and_then(|it| it.hold()).map(|hold| hold.phase);
        let switched = self.api.snapshot().service(id).filter(|_| before == Some(from)).cloned();
        let Some(service) = switched.filter(|_| self.dry_state.is_none()) else { return Ok(()) };

        let index = service.hold().map_or(service.meta.spec_version, |hold| hold.index);
        if self.api.wait_for_nodes(index, SWITCH_WAIT).await {
            return Ok(());
        }

        let message = format!(
            "the switch of service {} is stored, but some nodes have not confirmed it and may \
             still send traffic to the other version",
            service.spec.name
        );
        Err(Fault::new(ErrorCode::TimedOut, message)
            .hint("do not repeat the command: check the nodes with `shoal status`"))
    }
}
