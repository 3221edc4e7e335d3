//! Reaches the leader through the manager that has named it, if its own address doesn't answer.
//!
//! That manager only passes the bytes on, so TLS still ends at the leader.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

/// The ALPN protocol of a connection that a manager should pass on.
pub const PROTOCOL: &[u8] = b"shoal-via";
/// The head start of the direct connection, unless the last one needed the detour.
const HEAD_START: Duration = Duration::from_secs(1);
const HEAD_START_AGAIN: Duration = Duration::from_millis(50);
/// How long a manager that used to answer must refuse connections before a detour is tried. It has
/// usually just died, and all nodes would make a handshake with another manager for nothing.
const REFUSAL_GRACE: Duration = Duration::from_secs(3);
const DETOURS_MAX: usize = 64;
const CONNECTED: u8 = 1;
/// Earlier releases read this as a failure.
const IS_TARGET: u8 = 2;

/// A manager's response to a request for a detour.
pub(crate) enum DetourReply {
    Connected,
    /// The manager is the target itself, so the caller needs no detour.
    IsTarget,
}

#[derive(Clone, Debug)]
struct Detour {
    via: String,
    was_needed: bool,
}

/// The manager to go through for each address. Clones share the table.
#[derive(Clone, Debug, Default)]
pub struct Detours {
    by_address: Arc<Mutex<BTreeMap<String, Detour>>>,
    /// The addresses that were last reached directly, and when each began to refuse connections.
    direct: Arc<Mutex<BTreeMap<String, Option<Instant>>>>,
}

impl Detours {
    /// Records that the manager at `via` has redirected this node to `leader`.
    pub fn add(&self, leader: &str, via: &str) {
        let mut all = self.by_address.lock();
        // A manager that is itself only reached through another one is no way in.
        let via = all.get(via).filter(|it| it.was_needed).map_or(via, |it| &it.via).to_owned();
        if leader.is_empty() || leader == via {
            return;
        }
        if all.len() >= DETOURS_MAX {
            all.pop_first();
        }
        let was_needed = all.get(leader).is_some_and(|known| known.was_needed);
        all.insert(leader.to_owned(), Detour { via, was_needed });
    }

    /// Returns the manager to go through, and how long to wait before doing so.
    pub(crate) fn find(&self, address: &str) -> Option<(String, Duration)> {
        let detour = self.by_address.lock().get(address)?.clone();
        Some((detour.via, if detour.was_needed { HEAD_START_AGAIN } else { HEAD_START }))
    }

    /// Records how a connection to `address` has succeeded.
    pub(crate) fn set_needed(&self, address: &str, was_needed: bool) {
        if let Some(detour) = self.by_address.lock().get_mut(address) {
            detour.was_needed = was_needed;
        }

        let mut direct = self.direct.lock();
        direct.remove(address);
        if direct.len() >= DETOURS_MAX {
            direct.pop_first();
        }
        direct.extend((!was_needed).then(|| (address.to_owned(), None)));
    }

    /// Returns `true` if this error of a direct connection means that the manager has just stopped.
    pub(crate) fn has_just_stopped(&self, address: &str, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::ConnectionRefused
            && self.direct.lock().get_mut(address).is_some_and(|since| {
                since.get_or_insert_with(Instant::now).elapsed() < REFUSAL_GRACE
            })
    }
}

/// Asks the manager at the other end to connect to `target`.
pub(crate) async fn request(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    target: &str,
) -> io::Result<DetourReply> {
    stream.write_u8(target.len().try_into().map_err(io::Error::other)?).await?;
    stream.write_all(target.as_bytes()).await?;
    stream.flush().await?;
    match stream.read_u8().await? {
        CONNECTED => Ok(DetourReply::Connected),
        IS_TARGET => Ok(DetourReply::IsTarget),
        _ => Err(io::ErrorKind::HostUnreachable.into()),
    }
}

/// Reads the address that a connection should be passed on to.
///
/// # Errors
/// Fails if the stream ends, or the address isn't text.
pub async fn read_target(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut target = vec![0; stream.read_u8().await?.into()];
    stream.read_exact(&mut target).await?;
    String::from_utf8(target).map_err(io::Error::other)
}

/// Reports that the target is connected.
///
/// # Errors
/// Fails if the stream does.
pub async fn confirm(stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    stream.write_u8(CONNECTED).await?;
    stream.flush().await
}

/// Reports that this manager is the target, so that the caller connects to it directly.
///
/// # Errors
/// Fails if the stream does.
pub async fn refer_to_self(stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    stream.write_u8(IS_TARGET).await?;
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_manager_that_was_reached_directly_counts_as_stopped_and_only_briefly() {
        let detours = Detours::default();
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        assert!(!detours.has_just_stopped("a", &refused), "it may be in another site");

        detours.set_needed("a", false);
        assert!(!detours.has_just_stopped("a", &io::ErrorKind::TimedOut.into()));
        assert!(detours.has_just_stopped("a", &refused));

        detours.direct.lock().insert("a".into(), Some(Instant::now() - REFUSAL_GRACE));
        assert!(!detours.has_just_stopped("a", &refused), "a firewall may be rejecting it");

        detours.set_needed("a", true);
        assert!(!detours.has_just_stopped("a", &refused));
    }
}
