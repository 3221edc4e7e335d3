//! Adds a held update's request counts and remaining time to the progress of a waiting command.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use types::{Service, ServiceId};

use crate::client::Daemon;
use crate::commands::explain::Explanation;
use crate::wait::Verdict;

const TERMINAL_PERIOD: Duration = Duration::from_secs(1);
/// Without a terminal, each change prints another line.
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// The latest text for each service, and when it was fetched.
#[derive(Default)]
pub(crate) struct TrialProgress(BTreeMap<ServiceId, (Instant, String)>);

impl TrialProgress {
    pub(crate) async fn add_to(
        &mut self,
        verdict: &mut Verdict,
        daemon: &mut Daemon,
        service: &Service,
    ) {
        let id = service.id;
        if !service.hold().is_some_and(|hold| hold.phase.serves_new_tasks()) {
            self.0.remove(&id);
            return;
        }

        let period = if io::stdout().is_terminal() { TERMINAL_PERIOD } else { LOG_PERIOD };
        if self.0.get(&id).is_none_or(|(fetched, _)| fetched.elapsed() >= period) {
            // Only the leader has the counts, and an election must not fail the wait.
            let path = format!("/shoal/explain/service/{id}?trial=1");
            let trial = daemon.get::<Explanation>(&path).await.unwrap_or_default();
            self.0.insert(id, (Instant::now(), trial.lines.join("; ")));
        }

        if let Some((_, text)) = self.0.get(&id).filter(|(_, text)| !text.is_empty()) {
            verdict.waits_for = format!("{}: {text}", verdict.waits_for);
        }
    }
}
