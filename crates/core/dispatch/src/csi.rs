//! Works out a node's orders for its cluster volumes.
//!
//! A node only learns of a volume, and gets its secrets, once the driver has attached it there.

use state::Snapshot;
use types::NodeId;
use types::csi::{CsiAttachmentState, CsiMountRequest, CsiOrder, CsiOrders, CsiVolume};

#[must_use]
pub fn csi_orders(view: &Snapshot, node: NodeId) -> CsiOrders {
    // Most nodes have never had a driver, and need no scan of the volumes.
    let has_driver = view.node(node).is_some_and(|node| !node.description.csi.drivers.is_empty());
    let volumes = has_driver.then(|| view.csi_volumes()).into_iter().flatten();
    CsiOrders {
        restore: view.restore_index(),
        volumes: volumes.filter_map(|volume| order(view, volume, node)).collect(),
    }
}

fn order(view: &Snapshot, volume: &CsiVolume, node: NodeId) -> Option<CsiOrder> {
    let attachment = volume.attachments.get(&node)?;
    let is_wanted = match attachment.state {
        CsiAttachmentState::Attached => true,
        CsiAttachmentState::Unmounting => false,
        CsiAttachmentState::Attaching | CsiAttachmentState::Detaching => return None,
    };

    let disk = volume.disk.as_ref().filter(|_| attachment.serial >= view.restore_index());
    let request = disk.zip(view.csi_secrets(volume).ok()).map(|(disk, secrets)| CsiMountRequest {
        driver: volume.driver().to_owned(),
        handle: disk.handle.clone(),
        access_mode: volume.request.spec.access_mode.clone(),
        is_read_only: attachment.is_read_only,
        volume_context: disk.context.clone(),
        publish_context: attachment.context.clone(),
        secrets,
    });

    Some(CsiOrder {
        volume: volume.id,
        name: volume.name().to_owned(),
        serial: attachment.serial,
        is_wanted,
        claims: volume.claims_on(node).map(|claim| (claim.task, claim.mount)).collect(),
        request,
    })
}
