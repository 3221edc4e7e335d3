//! Publishes each connected node's session number, format level, bad paths and failed requests, for
//! readers outside the dispatcher's loop.

use tokio::sync::watch;
use types::web::FailedRequests;
use types::{BadPath, NodeId};

use super::{BadPaths, ProxyReports, SessionInfo, Sessions};

#[derive(Debug)]
pub(crate) struct SessionPublisher {
    bad_paths: watch::Sender<BadPaths>,
    sessions: watch::Sender<Sessions>,
    pub(super) failed_requests: watch::Sender<ProxyReports>,
}

impl SessionPublisher {
    pub(super) fn new() -> (Self, watch::Receiver<BadPaths>, watch::Receiver<Sessions>) {
        let (paths, bad_paths) = watch::channel(BadPaths::new());
        let (output, greetings) = watch::channel(Sessions::new());
        let failed_requests = watch::Sender::default();
        (Self { bad_paths: paths, sessions: output, failed_requests }, bad_paths, greetings)
    }

    pub(super) fn clear(&self) {
        self.bad_paths.send_replace(BadPaths::new());
        self.failed_requests.send_replace(ProxyReports::new());
        self.sessions.send_replace(Sessions::new());
    }

    pub(super) fn forget(&self, node: NodeId) {
        self.set_failed_requests(node, Vec::new());
        self.bad_paths.send_if_modified(|known| known.remove(&node).is_some());
        self.sessions.send_if_modified(|known| known.remove(&node).is_some());
    }

    pub(super) fn set_session(&self, node: NodeId, session: u64, level: u32) {
        let greeting = SessionInfo { session, level };
        self.sessions.send_if_modified(|known| known.insert(node, greeting) != Some(greeting));
    }

    pub(super) fn set_failed_requests(&self, node: NodeId, failed: Vec<FailedRequests>) {
        self.failed_requests.send_if_modified(|known| match failed.is_empty() {
            true => known.remove(&node).is_some(),
            false => known.insert(node, failed.clone()) != Some(failed),
        });
    }

    pub(super) fn set_bad_paths(&self, node: NodeId, bad: Vec<BadPath>) {
        self.bad_paths.send_if_modified(|known| match bad.is_empty() {
            true => known.remove(&node).is_some(),
            false => known.insert(node, bad.clone()).is_none_or(|before| before != bad),
        });
    }
}
