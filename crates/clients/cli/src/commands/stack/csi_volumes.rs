//! Plans the cluster volumes (CSI) of a stack. A deploy creates them, but never changes or removes
//! one.

use compose::Project;
use docker_api::object::csi::CsiVolumeObject;
use serde_json::json;
use types::csi::CsiSpec;

use super::plan::ResourceChange;
use crate::client::Daemon;
use crate::error::CliError;

/// Returns the volumes that don't exist yet.
pub(super) async fn plan(
    daemon: &mut Daemon,
    project: &Project,
) -> Result<Vec<ResourceChange>, CliError> {
    let wanted = compose::csi::volume_requests(project)?;
    if wanted.is_empty() {
        return Ok(Vec::new());
    }

    let existing: Vec<CsiVolumeObject> = daemon.get("/shoal/csi-volumes").await?;
    let mut changes = Vec::new();
    for (node, request) in wanted {
        let Some(old) = existing.iter().find(|old| old.name == request.name) else {
            changes.push(ResourceChange { kind: "volumes", body: json!(request), is_new: true });
            continue;
        };

        // A deploy must not undo `volume update`.
        let availability = request.spec.availability;
        let is_same = types::is_same_plugin(&old.driver, &request.driver)
            && old.options == request.options
            && request.spec == CsiSpec { availability, ..old.cluster_volume.spec.clone() };
        if !is_same {
            let text = format!(
                "volume {} exists with different settings, and cluster volumes cannot be changed: \
                 restore the settings, or give it a new `name`",
                request.name
            );
            return Err(node.error(text).into());
        }
    }
    Ok(changes)
}
