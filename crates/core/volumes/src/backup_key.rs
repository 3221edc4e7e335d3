//! Keeps volumes from being backed up until their password exists outside the cluster.
//!
//! For example, the first deploy with `shoal.backup` is refused until a user has fetched it.

use state::Snapshot;
use types::volume_policy::BACKUP;
use types::{ErrorCode, Fault, Service};

const REASON: &str = "only this cluster has the password of its backups, so they could not be \
                      restored after its loss";
const REMEDY: &str = "run `shoal volume backups --key`, and store the password somewhere else; \
                      to restore a lost cluster's backups, run `shoal volume backups --use-key \
                      FILE` instead";

/// Refuses a service that sets up backups. One that had them before can still be updated.
pub(crate) fn check_service(
    view: &Snapshot,
    old: Option<&Service>,
    new: &Service,
) -> Result<(), Fault> {
    let backed_up = |service: &Service| {
        let mut mounts = service.spec.task.container.mounts.iter();
        mounts.find(|it| it.volume_labels().contains_key(BACKUP)).map(|it| it.source.clone())
    };
    match backed_up(new).filter(|_| old.and_then(backed_up).is_none()) {
        Some(volume) => check_new_backup(view, &volume),
        None => Ok(()),
    }
}

/// Checks that backups can be set up for a volume.
///
/// # Errors
/// Names the command that fetches the password, if nobody has it yet.
pub fn check_new_backup(view: &Snapshot, volume: &str) -> Result<(), Fault> {
    if !view.awaits_backup_key() {
        return Ok(());
    }
    let message = format!("cannot set up backups of volume {volume}: {REASON}");
    Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(REMEDY))
}

/// Why no backup can begin, if there is a reason.
pub(crate) fn job_blocker(view: &Snapshot) -> Option<String> {
    view.awaits_backup_key().then(|| format!("{REASON}: {REMEDY}"))
}
