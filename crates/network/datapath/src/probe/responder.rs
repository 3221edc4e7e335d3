//! Replies to other nodes' probes in a namespace without IPv6, where the kernel doesn't.

use std::io;
use std::os::fd::OwnedFd;

use linux_net::echo_packets::{self, ECHO_REPLY, ECHO_REQUEST, EchoPacket};
use netplan::{NamespaceId, far_mac, link, link_v6, node_mac, number_of};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::JoinSet;

use crate::state::DataPathState;

/// Replies until it is dropped.
#[derive(Debug)]
pub(crate) struct ProbeResponder {
    /// This node's number.
    own: u32,
    /// The VXLAN devices for near and far peers. Without far peers, both are the same.
    links: [u32; 2],
    _task: JoinSet<()>,
}

impl DataPathState {
    /// Starts a responder if the namespace needs one, and replaces it when its devices change.
    pub(crate) fn ensure_responder(&mut self, scope: NamespaceId) -> io::Result<()> {
        let Some(handle) = self.handles.get_mut(&scope).filter(|it| !it.has_ipv6) else {
            return Ok(());
        };
        let Some(own) = self.planner.own().map(|own| own.number) else { return Ok(()) };
        let Some(near) = handle.links().get(link::VXLAN).copied() else { return Ok(()) };
        let links = [near, handle.links().get(link::FAR_VXLAN).copied().unwrap_or(near)];
        if handle.responder.as_ref().is_some_and(|it| it.own == own && it.links == links) {
            return Ok(());
        }

        let name = Self::sandbox_name(scope);
        let socket = self.sandboxes.enter(&name, || echo_packets::open(ECHO_REQUEST, links))?;
        // SAFETY: an `OwnedFd` keeps the same descriptor open for as long as it lives.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE)? };

        let mut task = JoinSet::new();
        task.spawn(async move {
            let restarts = supervision::Restarts::new("probe-responder", name);
            restarts.run(|| respond(&socket, own, near)).await;
        });
        handle.responder = Some(ProbeResponder { own, links, _task: task });
        Ok(())
    }
}

async fn respond(socket: &AsyncFd<OwnedFd>, own: u32, near: u32) {
    while let Ok(mut ready) = socket.readable().await {
        match reply_once(socket.get_ref(), own, near) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => ready.clear_ready(),
            // A flood of probes must not keep other tasks from running.
            _ => tokio::task::yield_now().await,
        }
    }
}

fn reply_once(socket: &OwnedFd, own: u32, near: u32) -> io::Result<()> {
    let Some((mut packet, link)) = EchoPacket::receive(socket)? else { return Ok(()) };
    let Some(peer) = number_of(packet.source) else { return Ok(()) };
    if packet.destination != link_v6(own) || packet.message[0] != ECHO_REQUEST {
        return Ok(());
    }

    std::mem::swap(&mut packet.source, &mut packet.destination);
    packet.message[0] = ECHO_REPLY;
    let mac = if link == near { node_mac(peer) } else { far_mac(peer) };
    if let Err(error) = packet.send(socket, link, mac) {
        tracing::debug!(peer, %error, "cannot reply to a probe");
    }
    Ok(())
}
