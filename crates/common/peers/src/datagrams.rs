//! Carries the datagrams of the tunnel between sites over TCP, where UDP is blocked.
//!
//! netd sees the connection as one more address of its peer, on loopback. The datagrams are already
//! encrypted, and those that the connection can't take are dropped, as on any other link.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UdpSocket;
use tokio::time::{interval, timeout};
use traversal::datagram::Header;

/// The ALPN protocol of such connections.
pub const PROTOCOL: &[u8] = b"shoal-relay";
const DATAGRAM_BYTES_MAX: usize = 2_048;
const BATCH_BYTES: usize = 32 << 10;
const ANNOUNCE_PERIOD: Duration = Duration::from_secs(2);
/// netd probes a working connection every ten seconds.
const SILENCE_MAX: Duration = Duration::from_secs(25);

/// Passes datagrams between the stream and netd until either fails. `announcement` tells netd which
/// peer is at the other end, and is repeated in case netd restarts.
///
/// # Errors
/// Returns why it has ended.
pub async fn bridge(
    stream: impl AsyncRead + AsyncWrite,
    netd: SocketAddr,
    announcement: Option<[u8; 4]>,
) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    socket.connect(netd).await?;
    let (reader, writer) = tokio::io::split(stream);

    let announce = async {
        let Some(announcement) = announcement else { return std::future::pending().await };
        let mut ticks = interval(ANNOUNCE_PERIOD);
        loop {
            ticks.tick().await;
            let _ = socket.send(&announcement).await;
        }
    };
    tokio::select! {
        biased;
        ended = announce => ended,
        ended = receive(reader, &socket) => ended,
        ended = send(&socket, writer) => ended,
    }
}

async fn receive(reader: impl AsyncRead + Unpin, socket: &UdpSocket) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(BATCH_BYTES, reader);
    let mut buffer = [0; DATAGRAM_BYTES_MAX];
    loop {
        let read = async {
            let length = usize::from(reader.read_u16().await?);
            reader.read_exact(buffer.get_mut(..length).ok_or(io::ErrorKind::InvalidData)?).await
        };
        let length = timeout(SILENCE_MAX, read).await??;

        let datagram = &buffer[..length];
        // netd believes such a header because it comes from this host.
        if matches!(Header::parse(datagram), Some(Header::Stream(_))) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        // netd may be restarting.
        let _ = socket.send(datagram).await;
    }
}

/// While the stream is full, the socket's buffer overflows, so TCP in the tunnel sees loss.
async fn send(socket: &UdpSocket, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = [0; DATAGRAM_BYTES_MAX];
    let mut batch = Vec::with_capacity(BATCH_BYTES + DATAGRAM_BYTES_MAX);
    loop {
        let mut received = socket.recv(&mut buffer).await;
        while let Ok(length) = received {
            batch.extend((length as u16).to_be_bytes());
            batch.extend_from_slice(&buffer[..length]);
            received = match batch.len() < BATCH_BYTES {
                true => socket.try_recv(&mut buffer),
                false => Err(io::ErrorKind::WouldBlock.into()),
            };
        }
        writer.write_all(&batch).await?;
        writer.flush().await?;
        batch.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_other_end_cannot_announce_a_stream() {
        let netd = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let (near, mut far) = tokio::io::duplex(64);
        for header in [Header::Control(7), Header::Stream(7)] {
            far.write_u16(4).await.unwrap();
            far.write_all(&header.to_bytes()).await.unwrap();
        }
        let ended = bridge(near, netd.local_addr().unwrap(), None).await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::InvalidData);
        let mut buffer = [0; 4];
        netd.recv(&mut buffer).await.unwrap();
        assert_eq!(Header::parse(&buffer), Some(Header::Control(7)));
        assert!(netd.try_recv(&mut buffer).is_err());
    }
}
