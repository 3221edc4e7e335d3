//! `shoal service promote`: lets a held update continue.

use std::time::Duration;

use state::Change;
use types::delivery::{HoldCause, HoldPhase, HoldStep, Verdict};
use types::{ErrorCode, Fault, Service};

use super::ClusterRequest;

/// Running out of time is no error, since a node whose routes don't change has nothing to confirm.
const SWITCH_WAIT: Duration = Duration::from_secs(2);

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

        let view = self.api.snapshot();
        let next = view.service(service.id).and_then(|service| service.hold());
        if let Some(switched) = next.filter(|hold| hold.phase == HoldPhase::Switched) {
            self.api.wait_for_nodes(switched.index, SWITCH_WAIT).await;
        }
        Ok(())
    }
}
