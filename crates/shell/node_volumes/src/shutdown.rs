//! The last sync before the daemon stops.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};

use crate::{Node, lock};

pub(crate) async fn sync_before_stop(
    node: Arc<Node>,
    mut requests: mpsc::Receiver<oneshot::Sender<()>>,
) {
    let Some(_done) = requests.recv().await else { return };
    lock(&node.slots).values().for_each(|slot| slot.sync_now.send_replace(()));
}
