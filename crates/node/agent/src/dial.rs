//! Opens sessions and log uploads to a manager over gRPC.
//!
//! When either direction of a session ends, both of its queues close.

use std::sync::Arc;

use interfaces::{DialError, SessionDialer, SessionLink};
use pki::NodeTls;
use pki::detour::Detours;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;
use wire::v1::dispatcher_client::DispatcherClient;
use wire::v1::manager_message::Message;
use wire::v1::{LogsPublish, ManagerMessage, ManagersRequest, NodeMessage};

use crate::logs::LogUplink;

/// Capacity of the message queue in each direction.
const QUEUE_MAX: usize = 256;

/// Dials managers with this node's certificate.
#[derive(Clone)]
pub struct GrpcDialer {
    tls: Arc<NodeTls>,
}

impl GrpcDialer {
    #[must_use]
    pub fn new(tls: Arc<NodeTls>) -> Self {
        Self { tls }
    }

    fn client(&self, address: &str) -> Result<DispatcherClient<Channel>, DialError> {
        let unreachable = |problem: String| {
            let address = address.to_owned();
            DialError::Unreachable { address, problem }
        };
        let connector = pki::connector(&self.tls, pki::ExpectedPeer::default())
            .map_err(|error| unreachable(error.to_string()))?;
        let channel =
            pki::channel(address, connector).map_err(|error| unreachable(error.to_string()))?;
        Ok(DispatcherClient::new(channel)
            .max_decoding_message_size(wire::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(wire::MESSAGE_BYTES_MAX))
    }
}

impl SessionDialer<NodeMessage, ManagerMessage> for GrpcDialer {
    async fn dial(
        &self,
        address: &str,
    ) -> Result<SessionLink<NodeMessage, ManagerMessage>, DialError> {
        let mut client = self.client(address)?;
        let (near, far) = SessionLink::pair(QUEUE_MAX);
        let outgoing = ReceiverStream::new(far.rx);
        let stream = client.session(outgoing).await.map_err(|status| {
            let address = address.to_owned();
            let problem = base::chain(&status).to_string();
            match status.code() {
                tonic::Code::PermissionDenied => {
                    let cause = wire::status_to_fault(&status).cause;
                    DialError::Refused { address, problem, cause }
                }
                _ => DialError::Unreachable { address, problem },
            }
        })?;
        tokio::spawn(pump(
            stream.into_inner(),
            far.tx,
            self.tls.detours().clone(),
            address.to_owned(),
        ));
        Ok(near)
    }

    async fn find_leader(&self, manager: &str) -> Option<String> {
        let response = self.client(manager).ok()?.managers(ManagersRequest::default()).await;
        let leader = response.ok()?.into_inner().leader;
        self.tls.detours().add(&leader, manager);
        Some(leader).filter(|leader| !leader.is_empty())
    }
}

async fn pump(
    mut stream: Streaming<ManagerMessage>,
    tx: mpsc::Sender<ManagerMessage>,
    detours: Detours,
    address: String,
) {
    loop {
        tokio::select! {
            biased;
            () = tx.closed() => return,
            message = stream.message() => match message {
                Ok(Some(message)) => {
                    if let Some(Message::Redirect(redirect)) = &message.message {
                        detours.add(&redirect.leader, &address);
                    }
                    if tx.send(message).await.is_err() {
                        return;
                    }
                }
                Ok(None) | Err(_) => return,
            }
        }
    }
}

impl LogUplink for GrpcDialer {
    async fn publish(&self, address: &str, stream: mpsc::Receiver<LogsPublish>) {
        let Ok(mut client) = self.client(address) else { return };
        if let Err(status) = client.publish_logs(ReceiverStream::new(stream)).await {
            tracing::debug!(%status, "log upload ended");
        }
    }
}
