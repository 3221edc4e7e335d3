//! Connects two nodes that expect each other, when no manager is there to introduce them.
//!
//! Both derive the port from their IDs, so either can restart and still find the other. The port
//! accepts only the caller's certificate.

use std::io;
use std::ops::Range;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, select_all};
use futures::{FutureExt, StreamExt};
use interfaces::peers::PeerStream;
use tokio::net::TcpListener;
use types::NodeId;
use types::lineage::fingerprint;

use crate::{Peers, Way};

/// Above the ports that Linux picks for outgoing connections.
const PORTS: Range<u16> = 61_000..65_000;

fn port(caller: NodeId, called: NodeId) -> u16 {
    PORTS.start + (fingerprint(format!("{caller}{called}").as_bytes()) % PORTS.len() as u64) as u16
}

impl Peers {
    /// Opens the port for `caller`, on the host and in the tunnel, until the result is dropped.
    pub fn listen_for(
        &self,
        caller: NodeId,
    ) -> BoxFuture<'_, io::Result<BoxStream<'static, PeerStream>>> {
        Box::pin(async move {
            let member = self.local_peer().await?;
            let port = port(caller, NodeId(member.tls.identity().node));
            let on_host = TcpListener::bind((member.listen_ip, port)).await?;
            let in_tunnel = self.listen_in_tunnel(caller, port).await;

            let mut ports = Vec::new();
            for listener in std::iter::once(on_host).chain(in_tunnel) {
                ports.push(pki::direct::accept_all(listener, &member.tls, caller.0)?);
            }
            let streams = select_all(ports).filter_map(|accepted| {
                std::future::ready(accepted.ok().map(|stream| Box::new(stream) as PeerStream))
            });
            Ok(streams.boxed())
        })
    }

    /// Connects to the port that `node` has opened with [`Self::listen_for`].
    pub fn connect_without_manager<'a>(
        &'a self,
        node: NodeId,
        host: &'a str,
    ) -> BoxFuture<'a, io::Result<PeerStream>> {
        Box::pin(async move {
            let port = port(NodeId(self.local_peer().await?.tls.identity().node), node);
            let attempt = |way| {
                async move {
                    let stream = self.connect_directly(way, node, host, port).await?;
                    stream.ok_or_else(|| io::Error::from(io::ErrorKind::HostUnreachable))
                }
                .boxed()
            };
            Ok(futures::future::select_ok([Way::Host, Way::Tunnel].map(attempt)).await?.0)
        })
    }
}
