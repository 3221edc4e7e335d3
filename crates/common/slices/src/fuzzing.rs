//! The fuzzing entry point for slices and their inventories.

use prost::Message as _;
use types::{EndpointPart, NetworkId, NodeId, ServiceId, Slot, TaskId};
use wire::v1;

use crate::stored::{self, Header};
use crate::{
    EncodedPart, Endpoint, Inventory, Item, Scope, Slice, SliceKey, SliceReader, SliceUpdate,
    TaskName,
};

/// Decodes arbitrary bytes as an inventory, a stored map and an update. Applying an update twice
/// must change nothing the second time.
pub fn slice_update(bytes: &[u8]) {
    let _ = v1::SliceInventory::decode(bytes).map(Inventory::try_from);

    // Random bytes would never get past the header's checksum.
    let mut header = Header::new("", 0);
    header.add(bytes);
    for file in [bytes, &[&header.encode(), bytes].concat()] {
        let _ = stored::decode(file, "").map(|map| SliceReader::default().apply(map.update));
    }

    let Ok(message) = v1::SliceUpdate::decode(bytes) else { return };
    let mut reader = SliceReader::default();
    let mut apply = || reader.apply(message.clone().try_into()?);
    if apply().is_ok() {
        assert!(apply().is_ok_and(|second| second.is_empty()));
    }

    let inventory = reader.inventory();
    assert_eq!(Inventory::try_from(v1::SliceInventory::from(&inventory)), Ok(inventory));
}

/// Returns an update with a plain slice, and one with a compressed slice.
#[must_use]
pub fn slice_update_seeds() -> Vec<Vec<u8>> {
    let part = EndpointPart {
        network: NetworkId::MAX,
        task: TaskId::MAX,
        service: Some(ServiceId::MAX),
        node: NodeId::MAX,
        number: 1,
        v4: Some([10, 0, 0, 2].into()),
        v6: None,
        names: vec!["alias".into()],
        serving: true,
        is_abandoned: false,
        own_ports: Vec::new(),
    };
    let key =
        SliceKey { scope: Scope::Network(part.network), item: Item::tasks(ServiceId::MAX, 1) };
    let name = TaskName { service: "web".into(), slot: Slot::Replica(1), is_pre_deploy: false };
    let part = EncodedPart::endpoint(&Endpoint { part, version: 0 }, Some(name));

    let seed = |copies: usize| {
        let slices = vec![Slice::new(key, std::iter::repeat_n(&part, copies)).into()];
        v1::SliceUpdate::from(&SliceUpdate { slices, ..SliceUpdate::default() }).encode_to_vec()
    };
    vec![seed(1), seed(20)]
}
