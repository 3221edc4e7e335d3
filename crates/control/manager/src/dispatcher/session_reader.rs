//! Reads one node's session, and passes its messages to the dispatcher's loop.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::Semaphore;
use types::NodeId;
use wire::v1::NodeMessage;

use super::{DispatcherCommand, DispatcherHandle};

/// Carries a session's messages into the loop, until either is gone.
pub(super) async fn read_session(
    node: NodeId,
    session: u64,
    mut rx: BoxStream<'static, NodeMessage>,
    handle: DispatcherHandle,
) {
    let waiting = Arc::new(Semaphore::new(wire::MESSAGE_BYTES_MAX));
    while let Some(message) = rx.next().await {
        let bytes = prost::Message::encoded_len(&message).min(wire::MESSAGE_BYTES_MAX);
        let Ok(_share) = Arc::clone(&waiting).acquire_many_owned(bytes as u32).await else {
            return;
        };
        let message =
            DispatcherCommand::FromNode { node, session, message: Box::new(message), _share };
        if handle.inbox.send(message).await.is_err() {
            return;
        }
    }
    let _ = handle.inbox.send(DispatcherCommand::Detached { node, session }).await;
}
