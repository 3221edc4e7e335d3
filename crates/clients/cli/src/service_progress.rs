//! Waits for one service, and shows its progress like Docker.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::time::Instant;

use base::Millis;
use docker_api::object::ServiceProgress;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget};
use types::delivery::WaitIntent;
use types::{Diagnosis, TaskState};

use crate::args::service_options::Waiting;
use crate::client::Daemon;
use crate::commands::{now, print_line};
use crate::error::CliError;
use crate::output::printable;
use crate::output::status::one_line;
use crate::polling::Poller;
use crate::wait::{NOT_LISTENING, Outcome, ServiceWatch};

/// Waits for the service `id`, called `name` in the output that Docker's CLI has too.
pub(crate) async fn wait(
    daemon: &mut Daemon,
    id: &str,
    name: &str,
    waiting: &Waiting,
) -> Result<(), CliError> {
    wait_with(ServiceWatch::new(now(), WaitIntent::Update), daemon, id, name, waiting).await
}

pub(crate) async fn wait_with(
    mut watch: ServiceWatch,
    daemon: &mut Daemon,
    id: &str,
    name: &str,
    waiting: &Waiting,
) -> Result<(), CliError> {
    let poller = Poller::new(waiting.wait_timeout);
    let mut screen = Screen::new(waiting.quiet);
    let follow = async {
        loop {
            let progress = watch.poll(daemon, poller, id).await?;
            let outcome = watch.judge(&progress, Instant::now());
            screen.show(&progress, outcome);
            match (outcome, poller.exceeded()) {
                (Outcome::Wait, None) => poller.pause().await,
                (Outcome::Wait, Some(limit)) => {
                    return Err(timed_out(&progress, limit));
                }
                (outcome, _) => return Ok((outcome, progress)),
            }
        }
    };
    let ended = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => None,
        ended = Box::pin(follow) => Some(ended),
    };
    screen.end();

    let Some((outcome, progress)) = ended.transpose()? else {
        print_line("Operation continuing in background.")?;
        return print_line(format!("Use `shoal service ps {name}` to check progress."));
    };
    if outcome == Outcome::Failed {
        return Err(failed(&progress));
    }

    if let Some(note) = note(&progress) {
        eprintln!("{note}");
    }
    if outcome == Outcome::Converged && !waiting.quiet {
        if let Some(verdict) = &progress.accepted {
            print_line(format!("{}: {verdict}", progress.name))?;
        }
        print_line(format!("verify: Service {name} converged"))?;
    }
    if let Some(diagnosis) = &progress.diagnosis {
        eprintln!("{}\nhint: {}", printable(&diagnosis.cause), hint(diagnosis));
    }
    Ok(())
}

/// The note on a finished wait, unless its diagnosis says the same.
pub(crate) fn note(progress: &ServiceProgress) -> Option<&String> {
    progress
        .note
        .as_ref()
        .filter(|_| progress.diagnosis.is_none() || progress.cause != NOT_LISTENING)
}

/// `true` if the progress message is a failure that the command's error will report. A log would
/// otherwise have it once for each attempt.
pub(crate) fn is_reported_later(progress: &ServiceProgress) -> bool {
    progress.diagnosis.is_some() && progress.cause != NOT_LISTENING
}

/// The next step, with the further evidence below it.
pub(crate) fn hint(diagnosis: &Diagnosis) -> String {
    Vec::from_iter(diagnosis.lines_after_cause().map(printable)).join("\n  ")
}

pub(crate) fn failed(progress: &ServiceProgress) -> CliError {
    if let Some(diagnosis) = &progress.diagnosis {
        return CliError::failed(printable(&diagnosis.cause)).hint(hint(diagnosis));
    }

    let name = &progress.name;
    CliError::failed(format!("service {name}: {}", progress.message))
        .hint(format!("for the details and what to do, run `shoal explain {name}`"))
}

pub(crate) fn timed_out(progress: &ServiceProgress, limit: Millis) -> CliError {
    const CONTINUES: &str = "the operation continues in the background";

    let ServiceProgress { name, message, .. } = progress;
    let waited = crate::output::human::format_go_duration(limit);
    let timeout = format!("service {name} did not converge within {waited}");
    match &progress.diagnosis {
        Some(diagnosis) => CliError::timed_out(printable(&diagnosis.cause))
            .hint(format!("{}\n{timeout}, and {CONTINUES}", hint(diagnosis))),
        None => CliError::timed_out(format!("{timeout}: {message}"))
            .hint(format!("{CONTINUES}: see `shoal explain {name}`")),
    }
}

/// Where progress is drawn: bars on a terminal, lines elsewhere, nothing when quiet.
struct Screen {
    bars: Option<MultiProgress>,
    overall: Option<ProgressBar>,
    countdown: Option<ProgressBar>,
    slots: BTreeMap<String, ProgressBar>,
    last: String,
    quiet: bool,
}

impl Screen {
    fn new(quiet: bool) -> Self {
        let on_terminal = io::stdout().is_terminal() && !quiet;
        let bars = on_terminal
            .then(|| MultiProgress::with_draw_target(ProgressDrawTarget::stdout_with_hz(10)));
        let line = || bars.as_ref().map(|bars| bars.add(line()));
        let overall = line();
        let countdown = line();
        Self { bars, overall, countdown, slots: BTreeMap::new(), last: String::new(), quiet }
    }

    fn show(&mut self, progress: &ServiceProgress, outcome: Outcome) {
        if self.quiet {
            return;
        }
        let mut text =
            format!("overall progress: {} out of {} tasks", progress.ready, progress.wanted);
        let mut countdown = None;
        // A terminal's line is overwritten, so it can show a failure until the error does.
        let is_live = self.bars.is_some() && outcome == Outcome::Wait;
        let omits_message = outcome == Outcome::Failed || !is_live && is_reported_later(progress);
        if let Some(seconds) = progress.verifying_ms.map(|left| left.div_ceil(1_000)) {
            countdown = (seconds > 0).then(|| {
                format!("verify: Waiting {seconds} seconds to verify that tasks are stable...")
            });
        } else if !progress.cause.is_empty() && !omits_message {
            text = format!("{text}: {}", progress.message);
        }
        match (&self.overall, countdown) {
            (Some(overall), countdown) => {
                overall.set_message(text);
                let countdown = countdown.unwrap_or_default();
                self.countdown.iter().for_each(|line| line.set_message(countdown.clone()));
            }
            // Lines only when something changes: a countdown would fill a log.
            (None, countdown) if text != self.last => {
                // A closed pipe shows at the last line; progress is not worth an error.
                drop(print_line(&text));
                drop(countdown.map(print_line));
                self.last = text;
            }
            (None, _) => {}
        }
        self.show_slots(progress);
    }

    fn show_slots(&mut self, progress: &ServiceProgress) {
        let Some(bars) = &self.bars else { return };
        if progress.wanted > ServiceProgress::SLOTS_MAX {
            return;
        }
        for slot in &progress.slots {
            let Some(state) = TaskState::from_name(&slot.state) else { continue };
            let head = match slot.number {
                Some(number) => format!("{number}/{}", progress.wanted),
                None => slot.name.clone(),
            };
            let bar = self.slots.entry(slot.name.clone()).or_insert_with(|| bars.add(line()));
            bar.set_message(format!("{head}: {:10} [{}]", state.name(), state_bar(state)));
        }
    }

    fn end(&mut self) {
        for bar in self.slots.values().chain(&self.overall).chain(&self.countdown) {
            bar.abandon();
        }
    }
}

fn line() -> ProgressBar {
    ProgressBar::new_spinner().with_style(one_line())
}

/// How far it is to running, [`BAR_WIDTH`] characters wide.
fn state_bar(state: TaskState) -> String {
    let width = BAR_WIDTH * step(state) / STEPS;
    let tip = if width < BAR_WIDTH { ">" } else { "" };
    format!("{:BAR_WIDTH$}", "=".repeat(width) + tip)
}

/// Docker's numbering of the states on the way: new is 1, running is 9.
fn step(state: TaskState) -> usize {
    match state {
        TaskState::New => 1,
        TaskState::Pending => 2,
        TaskState::Assigned => 3,
        TaskState::Accepted => 4,
        TaskState::Preparing => 5,
        TaskState::Ready => 7,
        TaskState::Starting => 8,
        _ => STEPS,
    }
}

const STEPS: usize = 9;
const BAR_WIDTH: usize = 50;
