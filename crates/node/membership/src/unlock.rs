//! `swarm unlock`, and the errors of a manager whose keys are locked.
//!
//! Until it is unlocked, the node runs no manager and no agent. Its containers keep running.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pki::{DataKeyError, IdentityFilesError, UnlockKey};
use types::{ErrorCode, Fault};

use super::{Active, Membership, internal};

const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please \
                      use \"shoal swarm unlock\" to unlock it.";
pub(super) const LEAVES_LOCKED: &str = "Swarm is encrypted and locked. Please unlock it first or \
                                        use `--force` to ignore this message.";
const WRONG_KEY: &str = "swarm could not be unlocked: invalid key provided";
const LISTEN_RETRY: Duration = Duration::from_secs(1);

pub(super) fn fault() -> Fault {
    Fault::new(ErrorCode::FailedPrecondition, LOCKED)
}

/// `true` if a membership cannot start only because the unlock key is missing.
pub(super) fn is_locked(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        let files = match cause.downcast_ref::<DataKeyError>() {
            Some(DataKeyError::Files(files)) => Some(files),
            _ => cause.downcast_ref::<IdentityFilesError>(),
        };
        matches!(files, Some(IdentityFilesError::Locked(_)))
    })
}

impl Active {
    /// With a closed port, the other managers would take this one for lost, and one of them could
    /// force a cluster that lacks this one's entries.
    pub(super) fn set_lock(&mut self, listen: Option<SocketAddr>) {
        self.locked = true;
        let Some(listen) = listen else { return };

        self.locked_port.spawn("locked port", async move {
            loop {
                if let Ok(listener) = pki::listen(listen).await {
                    pki::reject_handshakes(listener).await;
                }
                tokio::time::sleep(LISTEN_RETRY).await;
            }
        });
    }

    /// Returns once the port is free.
    pub(super) async fn clear_lock(&mut self) {
        self.locked = false;
        std::mem::take(&mut self.locked_port).shutdown().await;
    }
}

impl Membership {
    /// Decrypts this manager's keys and starts the membership.
    ///
    /// # Errors
    /// Fails if the node isn't locked or the key is wrong.
    pub async fn unlock(self: &Arc<Self>, key: &str) -> Result<(), Fault> {
        let active = self.change().await;
        if !active.locked {
            let status = self.status.get_now();
            return Err(match status {
                super::MembershipStatus::Manager(_) => {
                    Fault::new(ErrorCode::Conflict, "swarm is not locked")
                }
                other => other.not_a_manager(),
            });
        }
        let key: UnlockKey = key.parse().map_err(|error: pki::InvalidUnlockKey| {
            Fault::new(ErrorCode::Invalid, format!("{WRONG_KEY}: {error}"))
        })?;
        if !self.dir.keys().unlock(key.clone()).map_err(|error| internal(&error.into()))? {
            return Err(Fault::new(ErrorCode::Unauthenticated, WRONG_KEY));
        }
        *self.entered_unlock_key.lock() = Some(key);
        drop(active);
        self.resume().await;
        Ok(())
    }
}
