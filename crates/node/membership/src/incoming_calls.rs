//! Serves the requests that managers and peers send to this node.
//!
//! Nodes only dial out, so for each request this node opens a connection to the manager. It
//! connects only to managers of its own cluster, and limits the concurrent calls.

use std::sync::{Arc, OnceLock};

use agent::ManagerCall;
use futures::future::BoxFuture;
use manager::ForwardedHandler as ForwardAnswerer;
use peers::protocol::PeerHandler;
use pki::{ExpectedPeer, NodeTls};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::Membership;

/// A connection on which a manager sends requests to this node.
pub type Connection = interfaces::peers::PeerStream;

/// Serves a connection's requests until it closes.
pub type CallHandler = Box<dyn Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync>;

/// The request handlers, once the API has registered them.
#[derive(Clone, Default)]
pub(crate) struct Handlers(Arc<OnceLock<(CallHandler, ForwardAnswerer)>>);

impl Membership {
    /// Registers the handlers for managers' requests about this node's containers, and for client
    /// requests that are forwarded here while this node leads.
    pub fn set_handlers(&self, calls: CallHandler, forwarded: ForwardAnswerer) {
        let _ = self.handlers.0.set((calls, forwarded));
    }

    /// Routes the streams that other nodes open to image sharing or to the volume workers.
    pub(crate) fn peer_handler(self: &Arc<Self>) -> PeerHandler {
        let membership = Arc::downgrade(self);
        Arc::new(move |call, stream| {
            let membership = membership.upgrade();
            Box::pin(async move {
                if let Some(membership) = membership
                    && let Err(error) = membership.serve_peer(call, stream).await
                {
                    tracing::debug!(%error, "a stream from another node closed");
                }
            })
        })
    }

    async fn serve_peer(
        &self,
        call: wire::v1::PeerCall,
        stream: Connection,
    ) -> std::io::Result<()> {
        let (from, mut link) = self.parts.peers.accept(&call, stream).await?;
        match call.image.is_empty() {
            true => self.parts.volumes.accept_stream(from, link.stream),
            false => self.parts.image_sharing.send_image(&call.image, &mut link.stream).await,
        }
    }
}

impl Handlers {
    /// Serves forwarded requests. Nothing is forwarded until this node serves its own clients.
    pub(crate) fn forwarded(&self) -> ForwardAnswerer {
        let answerers = self.clone();
        Arc::new(move |manager, request| match answerers.0.get() {
            Some((_, answer)) => answer(manager, request),
            None => {
                let mut response = http::Response::default();
                *response.status_mut() = http::StatusCode::SERVICE_UNAVAILABLE;
                Box::pin(std::future::ready(response))
            }
        })
    }

    /// Handles the calls for one membership, until the agent that passes them on stops.
    pub(crate) fn spawn_call_handler(
        &self,
        tls: &Arc<NodeTls>,
        peers: PeerHandler,
    ) -> Result<mpsc::Sender<ManagerCall>, pki::TlsError> {
        let connector = pki::connector_for(tls, ExpectedPeer::default(), manager::CALL_PROTOCOL)?;
        let (calls, mut wanted) = mpsc::channel::<ManagerCall>(WAITING_MAX);
        let taker = self.clone();
        tokio::spawn(supervision::essential("incoming-calls", async move {
            let mut answering = JoinSet::new();
            while let Some(call) = wanted.recv().await {
                while answering.len() >= CALLS_MAX {
                    answering.join_next().await;
                }
                while answering.try_join_next().is_some() {}
                let connector = connector.clone();
                let taker = taker.clone();
                let peers = Arc::clone(&peers);
                answering.spawn(async move {
                    let Some((response, _)) = taker.0.get() else { return };
                    let opened = async {
                        let mut connection = connector.open(&call.manager).await?;
                        connection.write_all(&call.id).await?;
                        connection.flush().await?;
                        std::io::Result::Ok(connection)
                    };
                    match opened.await {
                        Ok(connection) => match call.peer {
                            Some(peer) => peers(peer, Box::new(connection)).await,
                            None => response(Box::new(connection)).await,
                        },
                        Err(error) => {
                            tracing::warn!(
                                manager = call.manager,
                                %error,
                                "cannot handle an incoming call"
                            );
                        }
                    }
                });
            }
        }));
        Ok(calls)
    }
}

/// The limit on calls that are waiting to be served.
const WAITING_MAX: usize = 64;
/// The limit on concurrent requests, including streaming ones.
const CALLS_MAX: usize = 256;
