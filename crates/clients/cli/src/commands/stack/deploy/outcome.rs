//! Reports the leader's verdict on a deploy, and waits for the stack's rollback if there is one.

use std::time::{Duration, Instant};

use docker_api::object::DeployReport;
use types::delivery::WaitIntent;
use types::stack::{DeployOutcome, DeployState};

use super::applied::{Applied, with_line};
use crate::args::service_options::Waiting;
use crate::client::Daemon;
use crate::commands::now;
use crate::commands::stack::record;
use crate::commands::stack::wait::{AwaitedService, WaitFailure, wait};
use crate::error::{CliError, ExitKind};
use crate::output::board::ProgressBoard;
use crate::output::printable;
use crate::polling::Poller;

/// A new leader counts again for how long a service has been blocked.
const VERDICT_WAIT_MAX: Duration = Duration::from_secs(30);
/// Without `--atomic`, the verdict only matters if a service has rolled back, which shows at once.
const FAILURE_WAIT_MAX: Duration = Duration::from_millis(500);

/// A deploy that the leader supervises.
pub(super) struct Supervised<'a> {
    pub(super) stack: &'a str,
    pub(super) id: &'a str,
    pub(super) since: base::Timestamp,
    pub(super) is_atomic: bool,
    pub(super) sets_expiry: bool,
    pub(super) applied: &'a Applied,
    pub(super) board: &'a ProgressBoard,
    pub(super) waiting: &'a Waiting,
}

impl Supervised<'_> {
    /// `waited` is the result of this command's own wait for the services.
    pub(super) async fn conclude(
        &self,
        daemon: &mut Daemon,
        waited: Result<(), WaitFailure>,
    ) -> Result<(), CliError> {
        let failure = match waited {
            Ok(()) => None,
            Err(it) if it.error.exit == ExitKind::Failed && !it.error.is_disconnected => Some(it),
            Err(it) => return Err(it.error),
        };
        let limit =
            if failure.is_none() || self.is_atomic { VERDICT_WAIT_MAX } else { FAILURE_WAIT_MAX };
        let DeployReport { id, outcome } = match (self.report(daemon, limit).await, &failure) {
            (Ok(report), _) => report,
            (Err(_), Some(_)) => DeployReport::default(),
            (Err(error), None) => return Err(error),
        };

        let is_rollback = matches!(outcome.state, DeployState::RolledBack | DeployState::Stopped);
        let error = match failure {
            // Only the command's own error quotes the log. But if it is about another service, that
            // has just been rolled back with the stack.
            Some(failure) if !is_rollback || failure.is_caused_by(&outcome.service) => {
                failure.error
            }
            None if id != self.id && self.sets_expiry => {
                let message =
                    format!("stack {} was deployed again or removed meanwhile", self.stack);
                return Err(CliError::failed(message)
                    .hint("the expiry may not be set: check `shoal stack ls`"));
            }
            None if id != self.id || outcome.state == DeployState::Running => return Ok(()),
            None if outcome.state.has_succeeded() => return Ok(()),
            _ => self.cause(daemon, &outcome).await,
        };

        let error = match is_rollback {
            true => self.follow_rollback(daemon, &outcome, error).await,
            false => self.applied.explain_failure(daemon, error).await,
        };
        Err(outcome.notes.iter().fold(error, |error, note| with_line(error, &sentence(note))))
    }

    /// A service that has rolled back by itself still has its diagnosis, which quotes the log.
    async fn cause(&self, daemon: &mut Daemon, outcome: &DeployOutcome) -> CliError {
        let name = &outcome.service;
        if outcome.state != DeployState::Superseded {
            let service = AwaitedService::new(
                name.clone(),
                "Updated".to_owned(),
                self.since,
                WaitIntent::Update,
            );
            if let Err(failure) = wait(daemon, self.board, vec![service], self.waiting).await
                && failure.is_caused_by(name)
            {
                return failure.error;
            }
        }
        CliError::failed(printable(&outcome.cause))
    }

    async fn report(&self, daemon: &mut Daemon, limit: Duration) -> Result<DeployReport, CliError> {
        let path = record::path(self.stack, "/outcome");
        let poller = Poller::new(None);
        let began = Instant::now();
        loop {
            let report: DeployReport = poller.post(daemon, &path, &()).await?;
            let is_open = report.id == self.id && report.outcome.state == DeployState::Running;
            if !is_open || began.elapsed() >= limit {
                return Ok(report);
            }
            poller.pause().await;
        }
    }

    async fn follow_rollback(
        &self,
        daemon: &mut Daemon,
        outcome: &DeployOutcome,
        error: CliError,
    ) -> CliError {
        let DeployOutcome { state, rolled_back, .. } = outcome;
        let stack = self.stack;
        let awaited = rolled_back.iter().map(|name| {
            AwaitedService::new(name.clone(), "Rolled back".to_owned(), now(), WaitIntent::Rollback)
        });
        let waited = wait(daemon, self.board, awaited.collect(), self.waiting).await;

        let services = match rolled_back.is_empty() {
            true => String::new(),
            false => format!(", including {}", rolled_back.join(", ")),
        };
        let line = match (waited, state) {
            (Err(failure), _) => {
                format!("The rollback of stack {stack} hasn't finished: {}", failure.error.message)
            }
            (Ok(()), DeployState::Stopped) => format!(
                "Only part of stack {stack} was rolled back{services}. For the rest, deploy a \
                 fixed release or run `shoal stack rollback {stack}`."
            ),
            (Ok(()), _) => format!("Stack {stack} was rolled back{services}."),
        };
        with_line(error, &line)
    }
}

fn sentence(note: &str) -> String {
    let note = printable(note);
    let (first, rest) = note.split_at(note.ceil_char_boundary(1));
    format!("{}{rest}.", first.to_uppercase())
}
