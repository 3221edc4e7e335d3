//! Stores the setup of the scheduled cluster backup, and the result of each attempt.

use interfaces::Store;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::{ClusterBackup, ErrorCode, Fault};

use super::{ClusterApi, ClusterRequest};
use crate::leader::proposal_fault;

impl ClusterRequest {
    /// Rejects work that a rehearsal must leave to the real cluster.
    pub fn check_not_rehearsal(&self, work: &str) -> Result<(), Fault> {
        match self.view.is_rehearsal() {
            true => Err(Fault::new(
                ErrorCode::FailedPrecondition,
                format!("{work} are off in a rehearsal"),
            )),
            false => Ok(()),
        }
    }

    pub fn check_cluster_backup(&self, backup: &ClusterBackup) -> Result<(), Fault> {
        self.check_not_rehearsal("backups")?;
        backup.validate()
    }

    /// Replaces the schedule; `None` turns it off.
    pub async fn set_cluster_backup(&self, backup: Option<ClusterBackup>) -> Result<(), Fault> {
        backup.iter().try_for_each(|backup| self.check_cluster_backup(backup))?;
        let change = Change::SetClusterBackup { expect: None, backup: backup.map(Box::new) };
        self.write(vec![change]).await.map(drop)
    }
}

impl ClusterApi {
    /// Stores the result of an attempt, unless a user has changed the schedule meanwhile.
    pub async fn record_cluster_backup(&self, backup: ClusterBackup) -> Result<(), Fault> {
        let expect = Some(backup.configured);
        let change = Change::SetClusterBackup { expect, backup: Some(Box::new(backup)) };
        let atoms = vec![ChangeSet::one(ChangeAuthor::Api, change)];
        let applied = self.store.propose(Proposal::new(self.now(), atoms)).await;
        applied.map(drop).map_err(|error| proposal_fault(&error))
    }
}
