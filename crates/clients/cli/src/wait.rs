//! Follows the managers' verdict on a service, and decides when to stop waiting for it.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use base::{Millis, Timestamp};
use docker_api::object::ServiceProgress;
use docker_api::percent_encode;
use types::delivery::{Patience, ProgressState, WaitIntent, WaitResult};

use crate::client::Daemon;
use crate::commands::now;
use crate::error::CliError;
use crate::polling::Poller;

pub(crate) const NOT_LISTENING: &str = "not-listening";
const TERMINAL_TRIAL_PERIOD: Duration = Duration::from_secs(1);
/// Without a terminal, each change of the request counts prints another line.
const LOG_TRIAL_PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Wait,
    Converged,
    /// The update is still held, but there is nothing more to wait for. The note says what is next.
    Held,
    Failed,
}

pub(crate) struct ServiceWatch {
    intent: WaitIntent,
    /// When the command made its change.
    since: Timestamp,
    /// The version that the command has deployed.
    version: Option<u64>,
    began: Instant,
    patience: Patience,
    quotes_logs: bool,
    trial: Option<Trial>,
}

struct Trial {
    fetched: Instant,
    text: String,
}

impl ServiceWatch {
    pub(crate) fn new(since: Timestamp, intent: WaitIntent) -> Self {
        Self {
            intent,
            since,
            version: None,
            began: Instant::now(),
            patience: Patience::default(),
            quotes_logs: true,
            trial: None,
        }
    }

    /// Keeps the tasks' logs out of the diagnosis.
    pub(crate) fn omit_logs(&mut self) {
        self.quotes_logs = false;
    }

    pub(crate) async fn poll(
        &mut self,
        daemon: &mut Daemon,
        poller: Poller,
        service: &str,
    ) -> Result<ServiceProgress, CliError> {
        let progress = poller.get(daemon, &self.path(service)).await?;
        Ok(self.with_trial(progress))
    }

    /// Discounts the time so far, which the service has spent waiting for others.
    pub(crate) fn reset_stuck_timer(&mut self) {
        self.patience.renew();
    }

    pub(crate) fn judge(&mut self, progress: &ServiceProgress, now: Instant) -> Outcome {
        self.version = self.version.or(progress.version);
        let waited = now.duration_since(self.began).as_millis();
        let waited = Millis(u64::try_from(waited).unwrap_or(u64::MAX));
        let has_next_step = progress.state == ProgressState::AwaitingPromotion
            || progress.is_held && progress.note.is_some();

        match self.patience.judge(progress.state, progress.ready, waited) {
            WaitResult::Wait => Outcome::Wait,
            WaitResult::Failed => Outcome::Failed,
            WaitResult::Succeeded if has_next_step => Outcome::Held,
            WaitResult::Succeeded => Outcome::Converged,
        }
    }

    fn path(&self, service: &str) -> String {
        let service = percent_encode(service);
        let intent = self.intent.name();
        let waited = now().since(self.since).0;
        let version = self.version.map(|it| format!("&version={it}")).unwrap_or_default();

        let period =
            if io::stdout().is_terminal() { TERMINAL_TRIAL_PERIOD } else { LOG_TRIAL_PERIOD };
        let trial = u8::from(self.trial.as_ref().is_none_or(|it| it.fetched.elapsed() >= period));
        let logs = u8::from(self.quotes_logs);
        let query = format!("intent={intent}&waited={waited}&trial={trial}&logs={logs}{version}");
        format!("/shoal/services/{service}/progress?{query}")
    }

    /// Appends the latest request counts of a held update to its message.
    fn with_trial(&mut self, mut progress: ServiceProgress) -> ServiceProgress {
        if !progress.trial.is_empty() {
            self.trial = Some(Trial { fetched: Instant::now(), text: progress.trial.join("; ") });
        }
        self.trial.take_if(|_| !progress.is_held || progress.state == ProgressState::Failed);

        if let Some(trial) = &self.trial {
            progress.message = format!("{}: {}", progress.message, trial.text);
        }
        progress
    }
}
