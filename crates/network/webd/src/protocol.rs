//! The protocol between the daemon and webd: JSON messages with a length prefix on a Unix socket.
//!
//! A new daemon reads the [`Hello`] of an older webd, so that message must never change
//! incompatibly. The others only pass between processes of the same build.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::Ipv4Addr;
use std::os::fd::{BorrowedFd, OwnedFd};

use ipnet::IpNet;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use types::request_log::RequestQuery;
use types::web::WebChanges;

/// The sockets in webd's working directory.
pub(crate) const CONTROL_SOCKET: &str = "webd.sock";
pub(crate) const API_SOCKET: &str = "api.sock";
const MESSAGE_BYTES_MAX: usize = 256 << 20;
const DESCRIPTORS_MAX: usize = 3;

/// Describes a webd. It comes with a listening socket for each port.
///
/// The daemon sends it to a webd that it has started, with the control socket as a further
/// descriptor. webd sends it on every control connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Hello {
    pub build: String,
    /// The inode of its network namespace.
    pub namespace: u64,
    pub ports: Vec<u16>,
    /// The inode of its control socket. Once that path leads elsewhere, webd has been replaced.
    pub socket: u64,
    #[serde(skip)]
    pub pid: u32,
}

/// Changes what the proxy serves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ProxyUpdate {
    /// Parts that aren't listed are removed.
    pub is_full: bool,
    pub changes: WebChanges,
    /// This node's address in the routing mesh, to which other nodes can reply.
    pub source: Option<Ipv4Addr>,
    /// The subnets that the host has an address in.
    #[serde(default)]
    pub attached_networks: Vec<IpNet>,
    /// Clients whose `X-Forwarded-*` headers are believed.
    pub trusted_proxies: Vec<IpNet>,
    /// Peers whose connections start with the PROXY protocol's header.
    pub proxy_protocol_from: Vec<IpNet>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// The response lists the parts that can't be used, once the update is in effect.
    Update(ProxyUpdate),
    /// The response is a list of `NameStats`.
    Stats,
    /// The response is a list of `FailedRequests`.
    Failures,
    /// The response lists a `Reading` for each measured service.
    Load,
    /// The response is a `NodeRequests`.
    Log(RequestQuery),
    /// From then on, the connection only reports which services are in use.
    WatchUse,
}

pub(crate) async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    stream.write_u32(u32::try_from(bytes.len()).map_err(io::Error::other)?).await?;
    stream.write_all(&bytes).await
}

pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let length = stream.read_u32().await? as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!("a message of {length} bytes is too large")));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Sends one byte that carries the descriptors, and then the message.
pub(crate) async fn send_hello(
    stream: &mut UnixStream,
    hello: &Hello,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let write = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
            return Err(io::Error::other("too many descriptors"));
        }
        Ok(sendmsg(&*stream, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?)
    };
    stream.async_io(Interest::WRITABLE, write).await?;
    send(stream, hello).await
}

pub(crate) async fn receive_hello(stream: &mut UnixStream) -> io::Result<(Hello, Vec<OwnedFd>)> {
    let read = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(&*stream, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        let mut descriptors = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                descriptors.extend(received);
            }
        }
        Ok(descriptors)
    };
    let descriptors = stream.async_io(Interest::READABLE, read).await?;
    Ok((receive(stream).await?, descriptors))
}
