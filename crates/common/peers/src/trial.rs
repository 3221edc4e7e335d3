//! Checks that the leader can reach a node's manager port, before that node becomes a manager.
//!
//! The node returns a secret, because in another site its address may be somebody else's.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use types::{ErrorCode, Fault, FaultCause};

/// How long the leader tries. TCP repeats a lost SYN twice in this time.
pub const DIAL_TIME: Duration = Duration::from_secs(4);

/// Listens for `time`. If that is no longer than [`DIAL_TIME`], the first success ends it.
///
/// # Errors
/// Fails if the address can't be bound.
pub async fn listen(
    address: SocketAddr,
    secret: u128,
    time: Duration,
) -> io::Result<JoinHandle<()>> {
    let listener = pki::listen(address).await?;
    let serve = async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let received = timeout(DIAL_TIME / 4, stream.read_u128()).await;
            if matches!(received, Ok(Ok(it)) if it == secret) {
                if time <= DIAL_TIME {
                    // The port is free again before the manager needs it.
                    drop(listener);
                    return drop(stream.write_u128(!secret).await);
                }
                drop(stream.write_u128(!secret).await);
            }
        }
    };
    Ok(tokio::spawn(async move { drop(timeout(time, serve).await) }))
}

/// A failure always takes [`DIAL_TIME`], so that the node's port is closed before the next attempt.
///
/// # Errors
/// Fails if the node doesn't respond at this address, and says what to do.
pub async fn dial(name: &str, address: SocketAddr, secret: u128) -> Result<(), Fault> {
    let deadline = Instant::now() + DIAL_TIME;
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_u128(secret).await?;
        stream.read_u128().await
    };
    if matches!(timeout_at(deadline, exchange).await, Ok(Ok(reply)) if reply == !secret) {
        return Ok(());
    }
    sleep_until(deadline).await;
    let message = format!("{name} cannot be a manager: the leader cannot reach it at {address}");
    let hint = "open that TCP port. If the node is behind NAT, forward the port, and join it with \
                its public address or name in --advertise-addr";
    Err(Fault::new(ErrorCode::FailedPrecondition, message)
        .hint(hint)
        .cause(FaultCause::ManagerUnreachable))
}
