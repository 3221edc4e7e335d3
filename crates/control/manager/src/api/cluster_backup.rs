//! Stores the setup of the scheduled cluster backup, the result of each attempt, and what users
//! have been given to restore backups with.

use interfaces::Store;
use state::{Change, ChangeAuthor, ChangeSet, Proposal};
use types::{BackupKeyState, ClusterBackup, ErrorCode, Fault, Feature, RedactedString};

use super::{ClusterApi, ClusterRequest, cluster_record};
use crate::leader::proposal_fault;

const KEY_BYTES_MAX: usize = 1_024;
/// Trying one on a repository takes 100 ms or more.
const FORMER_KEYS_MAX: usize = 32;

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

    /// Records that a user has the password of the volumes' backups. Until the upgrade is complete,
    /// nothing waits for that.
    pub async fn confirm_backup_key(&self) -> Result<(), Fault> {
        let state = cluster_record(&self.view)?.backup_key_state;
        let is_saved = matches!(state, BackupKeyState::Saved | BackupKeyState::Imported);
        if is_saved || !self.view.supports(Feature::BackupRecords) {
            return Ok(());
        }
        self.write(vec![Change::SaveBackupKey(None)]).await.map(drop)
    }

    /// Takes over the passwords of another cluster's backups, one on each line. New repositories
    /// get the first.
    pub async fn use_backup_key(&self, text: RedactedString) -> Result<(), Fault> {
        let refusal = |message: String| Fault::new(ErrorCode::FailedPrecondition, message);
        let keys = Vec::from_iter(text.0.lines().map(|line| RedactedString(line.trim().into())));
        let is_valid = |RedactedString(key): &RedactedString| {
            (1..=KEY_BYTES_MAX).contains(&key.len()) && !key.contains(char::is_control)
        };
        if keys.is_empty() || !keys.iter().all(is_valid) {
            return Err(Fault::invalid(
                "--use-key",
                "must contain only passwords, one on each line",
            ));
        }
        if !self.view.supports(Feature::BackupRecords) {
            return Err(refusal(
                "the password can't change until all managers are upgraded".into(),
            ));
        }

        let cluster = cluster_record(&self.view)?;
        let is_new = |key: &&RedactedString| {
            **key != cluster.backup_key && !cluster.former_backup_keys.contains(key)
        };
        let is_dropped = cluster.backup_key_state == BackupKeyState::Unsaved;
        let count = cluster.former_backup_keys.len() + keys.iter().filter(is_new).count();
        if count > FORMER_KEYS_MAX + usize::from(is_dropped) {
            let message = format!("a cluster can have at most {FORMER_KEYS_MAX} former passwords");
            return Err(refusal(message).hint("add the present one with `restic key add` instead"));
        }

        let backed_up = self.view.volumes().find(|volume| volume.has_used_backup_key());
        if let Some(volume) = backed_up.filter(|_| cluster.backup_key != keys[0]) {
            let message = format!("volume {} has backups with the present password", volume.name);
            if cluster.backup_key_state == BackupKeyState::InUse {
                return Err(
                    refusal(message).hint("save it first with `shoal volume backups --key`")
                );
            }
            // Release 0.5 doesn't try a former password.
            if !self.view.nodes().all(|node| node.supports(Feature::BackupRecords)) {
                return Err(refusal(message).hint("upgrade all nodes first"));
            }
        }
        let changes = keys.into_iter().rev().map(|key| Change::SaveBackupKey(Some(key)));
        self.write(changes.collect()).await.map(drop)
    }

    /// Records that a user has received a whole one-off backup, which has this trust digest.
    pub async fn record_export(&self, trust: String) -> Result<(), Fault> {
        let is_known = cluster_record(&self.view)?.exported_trust.as_ref() == Some(&trust);
        if is_known || !self.view.supports(Feature::BackupRecords) {
            return Ok(());
        }
        self.write(vec![Change::RecordExport { trust }]).await.map(drop)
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
