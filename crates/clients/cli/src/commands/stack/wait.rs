//! Waits for the services of a stack, with one line of progress for each.

use std::time::Instant;

use base::Timestamp;
use docker_api::object::ServiceProgress;
use types::delivery::WaitIntent;

use crate::args::service_options::Waiting;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::board::ProgressBoard;
use crate::output::printable;
use crate::polling::Poller;
use crate::service_progress;
use crate::wait::{Outcome, ServiceWatch};

const WITHDRAWN: &str = "withdrawn";

pub(super) struct AwaitedService {
    name: String,
    /// What the command has done to it, such as `Updated`.
    result: String,
    watch: ServiceWatch,
}

impl AwaitedService {
    pub(super) fn new(name: String, result: String, since: Timestamp, intent: WaitIntent) -> Self {
        Self { name, result, watch: ServiceWatch::new(since, intent) }
    }

    fn count(&self, progress: &ServiceProgress) -> String {
        let state = if progress.is_job { "completed" } else { "running" };
        format!("{}, {}/{} {state}", self.result, progress.ready, progress.wanted)
    }

    fn while_waiting(&self, progress: &ServiceProgress, board: &ProgressBoard) -> String {
        let omits_message = !board.is_live() && service_progress::is_reported_later(progress);
        match &progress.summary {
            _ if progress.verifying_ms.is_some() => format!("{}: verifying", self.count(progress)),
            Some(summary) if progress.cause.is_empty() || omits_message => summary.clone(),
            None if omits_message => self.count(progress),
            Some(summary) => format!("{summary}: {}", progress.message),
            None => format!("{}: {}", self.count(progress), progress.message),
        }
    }
}

/// A service counts as running even if clients can't reach it.
fn warn(board: &ProgressBoard, progress: &ServiceProgress) {
    if let Some(note) = service_progress::note(progress) {
        board.warn(note);
    }
    if let Some(diagnosis) = &progress.diagnosis {
        let cause = printable(&diagnosis.cause);
        board.warn(&format!("{cause}\nhint: {}", service_progress::hint(diagnosis)));
    }
}

/// Why a wait has ended early.
pub(super) struct WaitFailure {
    pub(super) error: CliError,
    /// The service that has failed, unless something else has replaced or removed its version.
    service: Option<String>,
}

impl WaitFailure {
    pub(super) fn is_caused_by(&self, service: &str) -> bool {
        self.service.as_deref() == Some(service)
    }
}

impl From<CliError> for WaitFailure {
    fn from(error: CliError) -> Self {
        Self { error, service: None }
    }
}

/// `open` is in the order in which the services start.
pub(super) async fn wait(
    daemon: &mut Daemon,
    board: &ProgressBoard,
    mut open: Vec<AwaitedService>,
    waiting: &Waiting,
) -> Result<(), WaitFailure> {
    let poller = Poller::new(waiting.wait_timeout);
    if waiting.omits_logs {
        open.iter_mut().for_each(|service| service.watch.omit_logs());
    }

    loop {
        for mut service in std::mem::take(&mut open) {
            let name = &service.name;
            let progress = service.watch.poll(daemon, poller, name).await?;
            // The first open service gets no extra time, so a cycle still ends the wait.
            if !open.is_empty() && progress.has_dependencies {
                service.watch.reset_stuck_timer();
            }

            let line = format!("service {name}");
            match (service.watch.judge(&progress, Instant::now()), poller.exceeded()) {
                (outcome @ (Outcome::Converged | Outcome::Held), _) => {
                    let held = (outcome == Outcome::Held).then_some(&progress.message);
                    let detail = held.or(progress.accepted.as_ref());
                    let detail = detail.map(|text| format!(": {text}")).unwrap_or_default();
                    board.done(&line, &format!("{}{detail}", service.count(&progress)));
                    warn(board, &progress);
                }
                // A later service may be stuck behind an earlier one.
                (Outcome::Failed, _) if open.is_empty() => {
                    if board.is_live() {
                        board.failed(&line, "Failed");
                    }
                    let service = (progress.cause != WITHDRAWN).then(|| name.clone());
                    return Err(WaitFailure {
                        error: service_progress::failed(&progress),
                        service,
                    });
                }
                (_, Some(limit)) => {
                    return Err(service_progress::timed_out(&progress, limit).into());
                }
                (_, None) => {
                    board.working(&line, &service.while_waiting(&progress, board));
                    open.push(service);
                }
            }
        }

        if open.is_empty() {
            return Ok(());
        }
        poller.pause().await;
    }
}
