//! Connections to nodes, for questions about a node as a whole.
//!
//! Owns: asking for one. Does not know: the questions.

use pki::TlsConn;
use types::NodeId;

use super::ClusterApi;

impl ClusterApi {
    /// Has a node open a connection, on which it answers the leader's requests.
    ///
    /// # Errors
    /// In words: why there is none.
    pub async fn call_node(&self, node: NodeId) -> Result<TlsConn, &'static str> {
        self.dispatcher.call(self.mint(), node).await
    }
}
