//! Reads one node's session, and passes its messages to the dispatcher's loop.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::{Semaphore, mpsc};
use types::NodeId;
use wire::v1::NodeMessage;

use super::DispatcherCommand;

/// Even an empty message counts this much, so that one session can't fill the loop's inbox.
const SHARE_BYTES_MIN: usize = wire::MESSAGE_BYTES_MAX / 64;

/// Carries a session's messages into the loop, until either is gone.
pub(super) async fn read_session(
    node: NodeId,
    session: u64,
    mut rx: BoxStream<'static, NodeMessage>,
    inbox: mpsc::Sender<DispatcherCommand>,
) {
    let waiting = Arc::new(Semaphore::new(wire::MESSAGE_BYTES_MAX));
    while let Some(message) = rx.next().await {
        let bytes =
            prost::Message::encoded_len(&message).clamp(SHARE_BYTES_MIN, wire::MESSAGE_BYTES_MAX);
        let Ok(_share) = Arc::clone(&waiting).acquire_many_owned(bytes as u32).await else {
            return;
        };
        let message =
            DispatcherCommand::FromNode { node, session, message: Box::new(message), _share };
        if inbox.send(message).await.is_err() {
            return;
        }
    }
    let _ = inbox.send(DispatcherCommand::Detached { node, session }).await;
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::options::INBOX_MAX;

    #[test]
    fn one_session_cannot_fill_the_dispatchers_inbox() {
        let (inbox, waiting) = mpsc::channel(INBOX_MAX);
        let flood = futures::stream::repeat(NodeMessage::default()).boxed();
        assert_eq!(read_session(testkit::node_id("a"), 1, flood, inbox).now_or_never(), None);
        assert_eq!(waiting.len(), 64);
    }
}
