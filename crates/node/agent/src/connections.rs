//! Keeps the connections to the managers that carry no session, including those still being opened.
//!
//! A node that gets no response soon tries another manager. If it abandoned its TLS handshake, an
//! overloaded leader would start the same work again and again, and never catch up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Channel;

/// An unused connection is closed after this long.
pub(crate) const KEEP_TIME: Duration = Duration::from_secs(90);

/// The error is a message for the log.
type Attempt = Shared<BoxFuture<'static, Result<Channel, String>>>;

/// Connections that carry no session yet, by address. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct SpareConnections(Arc<Mutex<BTreeMap<String, Spare>>>);

struct Spare {
    attempt: Attempt,
    /// Identifies the certificates that the connection was opened with.
    credentials: String,
    used: Arc<Notify>,
    /// Drives the attempt while nobody waits for it, and finally removes this entry.
    _driver: JoinSet<()>,
}

impl SpareConnections {
    /// Returns the connection to `address` if it was opened with these credentials. A manager knows
    /// a node by the certificate from its handshake.
    pub(crate) fn find(&self, address: &str, credentials: &str) -> Option<Attempt> {
        let spares = self.0.lock();
        let spare = spares.get(address).filter(|spare| spare.credentials == credentials)?;
        spare.used.notify_one();
        Some(spare.attempt.clone())
    }

    /// Like [`Self::find`], but runs `connect` if there is no such connection.
    pub(crate) fn get(
        &self,
        address: &str,
        credentials: String,
        connect: impl Future<Output = Result<Channel, String>> + Send + 'static,
    ) -> Attempt {
        if let Some(attempt) = self.find(address, &credentials) {
            return attempt;
        }

        // The lock keeps the driver from removing its entry before that exists.
        let mut spares = self.0.lock();
        let attempt = connect.boxed().shared();
        let driven = attempt.clone();
        let owner = Arc::downgrade(&self.0);
        let key = address.to_owned();
        let used = Arc::new(Notify::new());
        let uses = Arc::clone(&used);
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            if driven.await.is_ok() {
                while timeout(KEEP_TIME, uses.notified()).await.is_ok() {}
            }
            if let Some(spares) = owner.upgrade() {
                spares.lock().remove(&key);
            }
        });

        let spare = Spare { attempt: attempt.clone(), credentials, used, _driver: driver };
        spares.insert(address.to_owned(), spare);
        attempt
    }

    /// Lets the connection close as soon as its calls have ended.
    pub(crate) fn release(&self, address: &str) {
        self.0.lock().remove(address);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_handshake_serves_the_next_dial_and_then_expires() {
        let spares = SpareConnections::default();
        let dial = |credentials: &str| {
            let connect = async {
                sleep(Duration::from_secs(5)).await;
                Ok(Channel::from_static("http://127.0.0.1:1").connect_lazy())
            };
            timeout(Duration::from_secs(3), spares.get("a", credentials.into(), connect))
        };
        assert!(dial("old").await.is_err());
        for _ in 0..4 {
            assert!(dial("old").await.is_ok(), "each use keeps it open");
            sleep(KEEP_TIME / 2).await;
        }
        assert!(dial("renewed").await.is_err());

        sleep(KEEP_TIME * 2).await;
        assert!(dial("renewed").await.is_err());
    }
}
