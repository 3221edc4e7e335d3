//! Makes one call to a driver's controller, and stores its outcome.

use csi::{CsiController, CsiError};
use manager::ClusterApi;
use plugin_client::PluginRegistry;
use state::ChangeAuthor;
use types::csi::{CsiSecrets, CsiVolume};
use types::last_copy::DeletionPermit;
use types::{ErrorCode, VolumeId};
use volumes::csi::{CsiCall, CsiOutcome, pending_calls, record_outcome};

/// The scheduler and users write to the record too.
const STORE_ATTEMPTS_MAX: usize = 5;

/// Returns `false` if the call has to be repeated after a pause.
pub(crate) async fn perform(
    cluster: &ClusterApi,
    registry: &PluginRegistry,
    id: VolumeId,
    call: CsiCall,
) -> bool {
    let Some((volume, secrets)) = confirm(cluster, id, call).await else { return false };
    let result = match secrets {
        Ok(secrets) => {
            let result = call_driver(cluster, registry, (&volume, &secrets), call).await;
            result.map_err(|error| error.without(&secrets))
        }
        Err(error) => Err(error),
    };

    let name = volume.name();
    let has_succeeded = result.is_ok();
    let outcome = match result {
        Ok(outcome) => {
            tracing::info!(volume = name, ?call, "a CSI call succeeded");
            outcome
        }
        Err(error) => {
            tracing::warn!(volume = name, ?call, %error, "a CSI call failed");
            match error {
                CsiError::InDoubt(text) => CsiOutcome::InDoubt(text),
                CsiError::Rejected(text) | CsiError::NotFound(text) => CsiOutcome::Rejected(text),
            }
        }
    };
    store(cluster, id, call, outcome).await && has_succeeded
}

/// Reads the volume if a quorum confirms that this manager leads, and the call is still due. A
/// replaced leader could otherwise attach a volume that its successor has given to another node.
async fn confirm(
    cluster: &ClusterApi,
    id: VolumeId,
    call: CsiCall,
) -> Option<(CsiVolume, Result<CsiSecrets, CsiError>)> {
    let view = cluster.confirmed_snapshot().await?;
    let volume = view.csi_volume(id)?;
    pending_calls(&view, volume).contains(&call).then(|| {
        let secrets = view.csi_secrets(volume);
        (volume.clone(), secrets.map_err(|fault| CsiError::InDoubt(fault.message)))
    })
}

async fn call_driver(
    cluster: &ClusterApi,
    registry: &PluginRegistry,
    (volume, secrets): (&CsiVolume, &CsiSecrets),
    call: CsiCall,
) -> Result<CsiOutcome, CsiError> {
    let controller = CsiController::connect(registry, volume, secrets).await?;

    // Connecting takes several queries, for which a slow driver may need many seconds.
    if confirm(cluster, volume.id, call).await.is_none() {
        return Err(CsiError::InDoubt(
            "the call is no longer due, or the leader has changed".to_owned(),
        ));
    }

    let incomplete = || CsiError::InDoubt("the volume's record is incomplete".to_owned());
    let disk = || volume.disk.as_ref().ok_or_else(incomplete);
    let attachment = |node| volume.attachments.get(&node).ok_or_else(incomplete);
    match call {
        CsiCall::Create => controller.create().await.map(CsiOutcome::Created),
        CsiCall::Attach(node) => {
            controller.attach(disk()?, attachment(node)?).await.map(CsiOutcome::Attached)
        }
        CsiCall::Detach(node) => match controller.detach(disk()?, attachment(node)?).await {
            // A user has removed the node, and the driver doesn't know its host any more either.
            Err(CsiError::NotFound(_)) if cluster.snapshot().node(node).is_none() => {
                Ok(CsiOutcome::Done)
            }
            result => result.map(|()| CsiOutcome::Done),
        },
        // Only `volume rm` puts a volume into the phase that asks for this call.
        CsiCall::Delete => {
            let permit = DeletionPermit::named_by_user();
            controller.delete(disk()?, permit).await.map(|()| CsiOutcome::Done)
        }
    }
}

async fn store(cluster: &ClusterApi, id: VolumeId, call: CsiCall, outcome: CsiOutcome) -> bool {
    for _ in 0..STORE_ATTEMPTS_MAX {
        let view = cluster.snapshot();
        let change = view.csi_volume(id).and_then(|it| record_outcome(it, call, outcome.clone()));
        let Some(change) = change else { return true };

        match cluster.store_changes(ChangeAuthor::Cluster, "", vec![change]).await {
            Ok(_) => return true,
            Err(fault) if fault.code == ErrorCode::OutOfDate => {}
            Err(_) => return false,
        }
    }
    false
}
