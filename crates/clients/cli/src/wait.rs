//! Follows the managers' verdict on a service, and decides when to stop waiting for it.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use base::Timestamp;
use docker_api::object::ServiceProgress;
use docker_api::percent_encode;
use types::delivery::{ProgressState, WaitIntent};

use crate::client::Daemon;
use crate::commands::now;
use crate::error::CliError;
use crate::polling::Poller;

pub(crate) const NOT_LISTENING: &str = "not-listening";
/// An obstacle that lasts this long without progress won't go away by itself.
const STUCK_AFTER: Duration = Duration::from_secs(20);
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
    blocked_since: Option<Instant>,
    most_ready: u64,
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
            blocked_since: None,
            most_ready: 0,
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
        self.blocked_since = None;
    }

    pub(crate) fn judge(&mut self, progress: &ServiceProgress, now: Instant) -> Outcome {
        self.version = self.version.or(progress.version);
        if progress.state != ProgressState::Blocked || progress.ready > self.most_ready {
            self.blocked_since = None;
        }
        self.most_ready = self.most_ready.max(progress.ready);

        match progress.state {
            ProgressState::Working => Outcome::Wait,
            ProgressState::Blocked
                if now < *self.blocked_since.get_or_insert(now) + STUCK_AFTER =>
            {
                Outcome::Wait
            }
            ProgressState::Blocked | ProgressState::Failed => Outcome::Failed,
            ProgressState::Done if !progress.is_held || progress.note.is_none() => {
                Outcome::Converged
            }
            ProgressState::Done | ProgressState::AwaitingPromotion => Outcome::Held,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_gives_up_once_it_has_been_blocked_without_progress() {
        let start = Instant::now();
        let mut watch = ServiceWatch::new(Timestamp::ZERO, WaitIntent::Update);
        let mut judge = |second, state, ready| {
            let progress = ServiceProgress { state, ready, ..ServiceProgress::default() };
            watch.judge(&progress, start + Duration::from_secs(second))
        };

        assert_eq!(judge(0, ProgressState::Blocked, 0), Outcome::Wait);
        assert_eq!(judge(19, ProgressState::Working, 0), Outcome::Wait);
        assert_eq!(judge(30, ProgressState::Blocked, 0), Outcome::Wait);
        assert_eq!(judge(50, ProgressState::Blocked, 1), Outcome::Wait);
        assert_eq!(judge(69, ProgressState::Blocked, 1), Outcome::Wait);
        assert_eq!(judge(70, ProgressState::Blocked, 1), Outcome::Failed);
    }
}
