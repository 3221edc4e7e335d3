//! Tells the daemon at once when a service that may sleep becomes used or idle.
//!
//! This has a control connection of its own, which only exists while there are such services. Each
//! message has the whole state, so nothing is lost if either process restarts.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::sleep;
use types::delivery::ServiceUse;

use crate::Proxy;
use crate::launch::WorkDir;
use crate::meter::USE_LINGER;
use crate::protocol::{self, Request};
use crate::uses::Uses;

const RECONNECT_PAUSE: Duration = Duration::from_millis(500);

/// Where the daemon learns which services are in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UseSource {
    Fixed(ServiceUse),
    /// The webd with this process ID.
    Proxy(u32),
}

/// webd's side. It returns when the daemon closes the connection.
pub(crate) async fn serve(proxy: &Proxy, stream: &mut UnixStream) -> io::Result<()> {
    let mut changes = proxy.use_changes.subscribe();
    let mut sent = BTreeMap::new();
    loop {
        let current = proxy.service_use();
        if current != sent {
            protocol::send(stream, &current).await?;
            sent = current;
        }

        let may_become_idle = sent.values().any(|is_used| *is_used);
        tokio::select! {
            biased;
            closed = stream.read_u8() => return closed.map(drop),
            Ok(()) = changes.changed() => {}
            () = sleep(USE_LINGER / 2), if may_become_idle => {}
        }
    }
}

/// The daemon's side, which keeps `uses` up to date.
pub(crate) async fn follow(dir: WorkDir, mut sources: watch::Receiver<UseSource>, uses: &Uses) {
    loop {
        let source = sources.borrow_and_update().clone();
        tokio::select! {
            biased;
            changed = sources.changed() => if changed.is_err() { return },
            () = follow_source(&dir, source, uses) => {}
        }
    }
}

async fn follow_source(dir: &WorkDir, source: UseSource, uses: &Uses) {
    if let UseSource::Fixed(fixed) = source {
        uses.set_proxied(fixed);
        return std::future::pending().await;
    }

    if let Err(error) = read_changes(dir, uses).await {
        tracing::debug!(%error, "cannot ask the HTTP proxy which services are in use; retrying");
    }
    uses.set_proxied(ServiceUse::new());
    sleep(RECONNECT_PAUSE).await;
}

async fn read_changes(dir: &WorkDir, uses: &Uses) -> io::Result<()> {
    let (mut stream, ..) = dir.connect().await?;
    protocol::send(&mut stream, &Request::WatchUse).await?;
    loop {
        let all: BTreeMap<String, bool> = protocol::receive(&mut stream).await?;
        let parsed = all.into_iter().filter_map(|(id, is_used)| Some((id.parse().ok()?, is_used)));
        uses.set_proxied(parsed.collect());
    }
}
