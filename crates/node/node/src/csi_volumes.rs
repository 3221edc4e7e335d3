//! Connects the node's cluster volumes (CSI) to its containers and to the managers' orders.

use std::sync::Arc;

use csi::{CsiMountOptions, CsiMounts};
use interfaces::runtime::ContainerState;
use runtime::ContainerRuntime;

use crate::Node;

pub(crate) fn open(runtime: &ContainerRuntime) -> CsiMounts {
    let containers = runtime.clone();
    let is_running = move |id: &str| {
        containers.inspect(id).is_some_and(|it| matches!(it.state, ContainerState::Running { .. }))
    };
    CsiMounts::open(CsiMountOptions {
        dir: runtime.options().data_dir.join(types::csi::MOUNTS_DIR),
        boot_id: runtime.boot_id().to_owned(),
        registry: runtime.options().plugins.clone(),
        is_running: Box::new(is_running),
    })
}

pub(crate) async fn follow_orders(node: Arc<Node>) {
    let mut known = None;
    loop {
        known = node.status.csi_orders_changed(known.as_ref()).await;
        node.csi.set_orders(known.clone());
    }
}
