//! Publishes each connected node's session number, format level and bad paths, for readers outside
//! the dispatcher's loop.

use tokio::sync::watch;
use types::{BadPath, NodeId};

use super::{BadPaths, SessionInfo, Sessions};

#[derive(Debug)]
pub(crate) struct SessionPublisher {
    bad_paths: watch::Sender<BadPaths>,
    sessions: watch::Sender<Sessions>,
}

impl SessionPublisher {
    pub(super) fn new() -> (Self, watch::Receiver<BadPaths>, watch::Receiver<Sessions>) {
        let (paths, bad_paths) = watch::channel(BadPaths::new());
        let (output, greetings) = watch::channel(Sessions::new());
        (Self { bad_paths: paths, sessions: output }, bad_paths, greetings)
    }

    pub(super) fn clear(&self) {
        self.bad_paths.send_replace(BadPaths::new());
        self.sessions.send_replace(Sessions::new());
    }

    pub(super) fn forget(&self, node: NodeId) {
        self.bad_paths.send_if_modified(|known| known.remove(&node).is_some());
        self.sessions.send_if_modified(|known| known.remove(&node).is_some());
    }

    /// A node from before format levels existed counts as level 1.
    pub(super) fn set_session(&self, node: NodeId, session: u64, level: u32) {
        let greeting = SessionInfo { session, level: level.max(1) };
        self.sessions.send_if_modified(|known| known.insert(node, greeting) != Some(greeting));
    }

    pub(super) fn set_bad_paths(&self, node: NodeId, bad: Vec<BadPath>) {
        self.bad_paths.send_if_modified(|known| match bad.is_empty() {
            true => known.remove(&node).is_some(),
            false => known.insert(node, bad.clone()).is_none_or(|before| before != bad),
        });
    }
}
