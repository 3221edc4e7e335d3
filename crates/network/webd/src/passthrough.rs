//! Passes a TLS connection from a worker through to a manager, for a name whose key workers lack.
//!
//! The worker connects to the manager's HTTPS port and sends [`GREETING`]. The manager repeats it,
//! followed by a nonce. The worker then sends the client's address and a MAC of both, so that only
//! the cluster's nodes can name a client. Everything after that is the client's own TLS stream.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use ring::{digest, hmac, rand};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use types::web::{HTTPS_PORT, Passthrough};

use crate::connection::configure_socket;

/// No TLS record starts with its first byte.
pub(crate) const GREETING: [u8; 8] = *b"\0shoal/1";
const NONCE_BYTES: usize = 16;
/// How long a manager may take before the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct ManagerLink {
    pub names: Vec<String>,
    managers: Vec<IpAddr>,
    key: hmac::Key,
    /// The manager that has responded last, so that a dead one doesn't delay every connection.
    preferred: AtomicUsize,
}

impl ManagerLink {
    pub(crate) fn new(part: &Passthrough) -> Self {
        Self {
            names: part.names.clone(),
            managers: part.managers.clone(),
            key: hmac::Key::new(hmac::HMAC_SHA256, part.secret.0.as_bytes()),
            // Workers start with different managers.
            preferred: AtomicUsize::new(std::process::id() as usize),
        }
    }

    /// Connects a client to a manager. `hello` is what has been read from the client so far.
    pub(crate) async fn forward(
        &self,
        mut client: TcpStream,
        address: IpAddr,
        hello: &[u8],
    ) -> io::Result<()> {
        let mut manager = self.connect(address).await?;
        manager.write_all(hello).await?;

        let (mut from_client, mut to_client) = client.split();
        let (mut from_manager, mut to_manager) = manager.split();
        let upload = async {
            // A response may still be on its way, however the upload has ended.
            let _ = tokio::io::copy(&mut from_client, &mut to_manager).await;
            let _ = to_manager.shutdown().await;
            std::future::pending().await
        };
        // The manager enforces the timeouts, so the connection ends when the manager closes it.
        tokio::select! {
            biased;
            copied = tokio::io::copy(&mut from_manager, &mut to_client) => copied.map(drop),
            never = upload => never,
        }
    }

    async fn connect(&self, client: IpAddr) -> io::Result<TcpStream> {
        let first = self.preferred.load(Relaxed);
        let count = self.managers.len();
        for at in (first..first + count).map(|at| at % count) {
            let attempt = async {
                let mut stream = TcpStream::connect((self.managers[at], HTTPS_PORT)).await?;
                configure_socket(&stream)?;
                self.introduce(&mut stream, client).await.map(|()| stream)
            };
            if let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, attempt).await {
                self.preferred.store(at, Relaxed);
                return Ok(stream);
            }
        }
        Err(io::ErrorKind::HostUnreachable.into())
    }

    async fn introduce(&self, manager: &mut TcpStream, client: IpAddr) -> io::Result<()> {
        manager.write_all(&GREETING).await?;
        expect_greeting(manager).await?;
        let nonce = read::<NONCE_BYTES>(manager).await?;

        let address = match client {
            IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
            IpAddr::V6(address) => address.octets(),
        };
        let tag = hmac::sign(&self.key, &[nonce, address].concat());
        manager.write_all(&[&address, tag.as_ref()].concat()).await
    }

    /// Returns the client's address if a worker has passed this connection through.
    pub(crate) async fn accept(&self, stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 || first[0] != GREETING[0] {
            return Ok(None);
        }
        expect_greeting(stream).await?;

        let nonce = rand::generate(&rand::SystemRandom::new());
        let nonce: [u8; NONCE_BYTES] = nonce.map_err(|_| io::Error::other("no entropy"))?.expose();
        stream.write_all(&[&GREETING[..], &nonce].concat()).await?;

        let address = read(stream).await?;
        let tag = read::<{ digest::SHA256_OUTPUT_LEN }>(stream).await?;
        hmac::verify(&self.key, &[nonce, address].concat(), &tag)
            .map_err(|_| io::ErrorKind::PermissionDenied)?;
        Ok(Some(Ipv6Addr::from(address).to_canonical()))
    }
}

async fn expect_greeting(stream: &mut TcpStream) -> io::Result<()> {
    match read(stream).await? {
        GREETING => Ok(()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

async fn read<const N: usize>(stream: &mut TcpStream) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use types::RedactedString;

    use super::*;

    #[tokio::test]
    async fn only_a_node_of_the_cluster_can_name_another_client() {
        let link = |secret: &str| {
            let secret = RedactedString(secret.into());
            ManagerLink::new(&Passthrough { names: Vec::new(), managers: Vec::new(), secret })
        };
        let manager = link("right");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (secret, client) in [("right", "192.0.2.1"), ("right", "2001:db8::1"), ("wrong", "::2")]
        {
            let worker = link(secret);
            let client = client.parse().unwrap();
            let mut near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (mut far, _) = listener.accept().await.unwrap();

            let (_, named) =
                tokio::join!(worker.introduce(&mut near, client), manager.accept(&mut far));
            assert_eq!(named.ok(), (secret == "right").then_some(Some(client)));
        }
    }
}
