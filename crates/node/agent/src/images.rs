//! Updates this node's copy of the cluster's image records.
//!
//! The managers send it before the assignments, so it is never older than they are.

use std::collections::BTreeMap;

use interfaces::images::{ImageLinks, SharedImages};
use types::SharedImage;
use wire::v1;

pub(crate) fn apply_update(links: Option<&ImageLinks>, message: v1::SharedImages) {
    let Some(links) = links else { return };
    links.table.send_modify(|table| {
        let table = table.get_or_insert_default();
        if message.full {
            *table = SharedImages { epoch: message.epoch, records: BTreeMap::new() };
        }
        for key in message.removed {
            table.records.remove(&(key.name, key.id));
        }
        let changed = message.changed.into_iter().flat_map(SharedImage::try_from);
        for image in changed {
            table.records.insert(image.key(), image.for_platform(&links.platform));
        }
    });
}
