//! Decides where an interrupted import continues.
//!
//! After the last copy, Shoal's volumes count as current. But if the command died there, a user may
//! have ended the outage by starting the services in Swarm again, which makes that copy stale.

use swarm_import::{Phase, Side, specs};

use super::migration::Migration;
use crate::error::CliError;
use crate::output::printable;

impl Migration<'_> {
    pub(super) async fn phase_to_resume(&self) -> Result<Phase, CliError> {
        let phase = self.journal.phase;
        if phase != Phase::Starting(Side::Shoal) || !self.journal.record.has_data() {
            return Ok(phase);
        }

        let mut has_started = false;
        let mut restarted = None;
        for service in self.journal.record.moving_services().into_iter().filter(|it| it.has_data) {
            let name = &service.name;
            has_started |= !self.is_parked(Side::Shoal, name).await?
                || !self.clusters.tasks(Side::Shoal, name).await?.is_empty();
            if !self.is_parked(Side::Swarm, name).await? {
                restarted = Some(name);
            }
        }

        match restarted {
            // Docker's volumes are at least as new. A copy that is still current isn't repeated.
            _ if !has_started => Ok(Phase::Leaving(Side::Swarm)),
            None => Ok(phase),
            Some(name) => {
                let name = printable(name);
                let message =
                    format!("{name} has been started in both clusters since the last copy");
                Err(CliError::failed(message).hint(format!(
                    "to keep Shoal's data, run `docker service update --constraint-add {} {name}` \
                     and try again; to keep Docker's, remove the services and config {} from Shoal",
                    specs::NO_NODE,
                    self.journal.id
                )))
            }
        }
    }

    /// A removed service can't run in Swarm any more, but it may have run in Shoal.
    async fn is_parked(&self, side: Side, name: &str) -> Result<bool, CliError> {
        let service = self.clusters.find(side, "service", name).await?;
        Ok(service.map_or(side == Side::Swarm, |service| specs::is_parked(side, &service["Spec"])))
    }
}
