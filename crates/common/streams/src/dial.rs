//! Opens a TCP connection to a name, and tries its addresses side by side (RFC 8305).
//!
//! `TcpStream::connect` tries one address after another, so a host that has lost power uses up the
//! caller's whole timeout. hyper-util's connector only races IPv4 against IPv6.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio::time::timeout;

/// Returns the first connection to any of the name's addresses. The caller must set a timeout.
///
/// # Errors
/// The name has no address, or every attempt has failed. The error is a refused connection only if
/// all addresses have refused, because callers conclude from it that no server is running.
pub async fn dial(name: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut waiting = alternate_families(lookup_host(name).await?.collect()).into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure: Option<io::Error> = None;
    loop {
        attempts.extend(waiting.next().map(TcpStream::connect));
        let finished = match waiting.len() {
            0 => Ok(attempts.next().await),
            _ => timeout(HEAD_START, attempts.next()).await,
        };
        match finished {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(error))) => {
                let earlier = failure.filter(|it| it.kind() != io::ErrorKind::ConnectionRefused);
                failure = earlier.or(Some(error));
            }
            Ok(None) => {
                let unknown = || io::Error::new(io::ErrorKind::NotFound, "the name has no address");
                return Err(failure.unwrap_or_else(unknown));
            }
            // The attempts go on while the next one starts.
            Err(_) => {}
        }
    }
}

/// Interleaves IPv4 and IPv6, so that a family without a working route costs only one head start.
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut counts = [0, 0];
    let mut ranked = Vec::from_iter(addresses.into_iter().map(|address| {
        let count = &mut counts[usize::from(address.is_ipv6())];
        *count += 1;
        (*count, address)
    }));
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

/// How long an attempt runs before the next one starts, as RFC 8305 recommends.
const HEAD_START: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Returns a socket that refuses connections until it listens.
    fn bound() -> (TcpSocket, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    #[tokio::test]
    async fn silent_and_refusing_addresses_are_passed_over() {
        // Linux drops the packets for a listener whose queue is full.
        let (socket, silent) = bound();
        let _listener = socket.listen(0).unwrap();
        let _queued = TcpStream::connect(silent).await.unwrap();
        let (_socket, refusing) = bound();
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let live = server.local_addr().unwrap();

        let addresses = [silent, refusing, silent, live];
        let stream = timeout(Duration::from_secs(30), dial(&addresses[..])).await.unwrap();
        assert_eq!(stream.unwrap().peer_addr().unwrap(), live);

        let error = dial(&[refusing, refusing][..]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        dial(&addresses[..0]).await.unwrap_err();
    }

    #[test]
    fn the_families_take_turns() {
        let [a, b, c, d] = ["[::1]:1", "[::1]:2", "127.0.0.1:3", "127.0.0.1:4"]
            .map(|text| text.parse::<SocketAddr>().unwrap());
        assert_eq!(alternate_families(vec![a, b, c, d]), [a, c, b, d]);
    }
}
