//! Paces a command that asks the managers again and again, and carries it through an election.

use std::time::{Duration, Instant};

use base::Millis;
use serde::de::DeserializeOwned;
use types::ErrorCode;

use crate::client::Daemon;
use crate::error::CliError;

const PERIOD: Duration = Duration::from_millis(200);
const ELECTION_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub(crate) struct Poller {
    started: Instant,
    limit: Option<Millis>,
}

impl Poller {
    pub(crate) fn new(limit: Option<Millis>) -> Self {
        Self { started: Instant::now(), limit }
    }

    pub(crate) fn elapsed(self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the limit once it has passed.
    pub(crate) fn exceeded(self) -> Option<Millis> {
        self.limit.filter(|limit| self.elapsed() >= limit.as_duration())
    }

    pub(crate) async fn pause(self) {
        tokio::time::sleep(PERIOD).await;
    }

    /// Repeats the request while the cluster has no leader.
    pub(crate) async fn get<T>(self, daemon: &mut Daemon, path: &str) -> Result<T, CliError>
    where
        T: DeserializeOwned + Default,
    {
        self.repeat(async || daemon.get(path).await).await
    }

    /// Like [`Self::get`], for a request that may safely be carried out twice.
    pub(crate) async fn post<T>(
        self,
        daemon: &mut Daemon,
        path: &str,
        body: &impl serde::Serialize,
    ) -> Result<T, CliError>
    where
        T: DeserializeOwned + Default,
    {
        self.repeat(async || daemon.post(path, body).await).await
    }

    async fn repeat<T>(
        self,
        mut request: impl AsyncFnMut() -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let first = Instant::now();
        loop {
            match request().await {
                Err(CliError {
                    code: Some(ErrorCode::Unavailable | ErrorCode::NoQuorum), ..
                }) if first.elapsed() < ELECTION_MAX && self.exceeded().is_none() => {}
                result => return result,
            }
            self.pause().await;
        }
    }
}
