//! Keeps new connections to the managers for a while, including those that are still being opened.
//!
//! A node that gets no response soon tries another manager. If it abandoned its TLS handshake, an
//! overloaded leader would start the same work again and again, and never catch up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tonic::transport::Channel;

/// Enough to try the other managers and come back.
const KEEP_TIME: Duration = Duration::from_secs(20);

/// The error is a message for the log.
type Attempt = Shared<BoxFuture<'static, Result<Channel, String>>>;

/// Connections that carry no session yet, by address. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct SpareConnections(Arc<Mutex<BTreeMap<String, Spare>>>);

struct Spare {
    attempt: Attempt,
    /// Drives the attempt while nobody waits for it, and finally removes this entry.
    _driver: JoinSet<()>,
}

impl SpareConnections {
    /// Returns the connection to `address`, and runs `connect` only if there is none.
    pub(crate) fn get(
        &self,
        address: &str,
        connect: impl Future<Output = Result<Channel, String>> + Send + 'static,
    ) -> Attempt {
        let mut spares = self.0.lock();
        if let Some(spare) = spares.get(address) {
            return spare.attempt.clone();
        }

        let attempt = connect.boxed().shared();
        let driven = attempt.clone();
        let owner = Arc::downgrade(&self.0);
        let key = address.to_owned();
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            if driven.await.is_ok() {
                tokio::time::sleep(KEEP_TIME).await;
            }
            if let Some(spares) = owner.upgrade() {
                spares.lock().remove(&key);
            }
        });

        spares.insert(address.to_owned(), Spare { attempt: attempt.clone(), _driver: driver });
        attempt
    }

    /// Lets the connection close as soon as its calls have ended.
    pub(crate) fn release(&self, address: &str) {
        self.0.lock().remove(address);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_handshake_serves_the_next_dial_and_then_expires() {
        let spares = SpareConnections::default();
        let dial = || {
            let connect = async {
                sleep(Duration::from_secs(5)).await;
                Ok(Channel::from_static("http://127.0.0.1:1").connect_lazy())
            };
            timeout(Duration::from_secs(3), spares.get("a", connect))
        };
        assert!(dial().await.is_err());
        assert!(dial().await.is_ok());

        sleep(KEEP_TIME * 2).await;
        assert!(dial().await.is_err());
    }
}
