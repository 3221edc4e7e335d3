//! The framing and the first two messages of a peer stream, shared by nodes and managers.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use interfaces::peers::PeerStream;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use wire::v1::{PeerCall, PeerReply, PeerRequest};

/// ALPN protocol name of connections that are meant for another node.
pub const PROTOCOL: &[u8] = b"shoal-peer";
/// Size limit of the request and the reply that open a stream.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024;

/// Serves a stream that another node has opened to this one.
pub type PeerHandler = Arc<dyn Fn(PeerCall, PeerStream) -> BoxFuture<'static, ()> + Send + Sync>;

/// The caller's side of the first two messages.
pub async fn send_request(stream: &mut PeerStream, request: &PeerRequest) -> io::Result<PeerReply> {
    write_frame(stream, &request.encode_to_vec()).await?;
    Ok(PeerReply::decode(&*read_frame(stream, MESSAGE_BYTES_MAX).await?)?)
}

/// Writes a length-prefixed frame.
pub async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_u32(u32::try_from(bytes.len()).map_err(io::Error::other)?).await?;
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// Reads a frame from [`write_frame`], and rejects one that is longer than `bytes_max`.
pub async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await? as usize;
    if length > bytes_max {
        return Err(io::Error::other(format!("a frame of {length} bytes is too long")));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}
