//! Opens a connection to a node for requests about the node as a whole.

use pki::TlsConn;
use types::NodeId;

use super::ClusterApi;

impl ClusterApi {
    /// Asks a node to open a connection for the leader's requests. The error is a message for the
    /// user.
    pub async fn call_node(&self, node: NodeId) -> Result<TlsConn, &'static str> {
        self.dispatcher.call(self.new_id(), node).await
    }
}
