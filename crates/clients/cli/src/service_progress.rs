//! Waits for one service, and shows its progress like Docker.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::time::Instant;

use base::Millis;
use docker_api::object::{ServiceProgress, TaskExit};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget};
use types::TaskState;
use types::delivery::{ProgressState, WaitIntent};

use crate::args::service_options::Waiting;
use crate::client::Daemon;
use crate::commands::{now, print_line, service_logs};
use crate::error::CliError;
use crate::output::status::one_line;
use crate::polling::Poller;
use crate::wait::{Outcome, ServiceWatch};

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
            screen.show(&progress);
            match (watch.judge(&progress, Instant::now()), poller.exceeded()) {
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
        return Err(failed(daemon, &progress, waiting).await);
    }

    if let Some(note) = &progress.note {
        eprintln!("{note}");
    }
    if outcome == Outcome::Converged && !waiting.quiet {
        if let Some(verdict) = &progress.accepted {
            print_line(format!("{}: {verdict}", progress.name))?;
        }
        print_line(format!("verify: Service {name} converged"))?;
    }
    if let Some(hint) = port_hint(&progress) {
        eprintln!("hint: {hint}");
    }
    Ok(())
}

const LOGIN: &str = "check the image's name. If the image is private, run `shoal login` for its \
                     registry, then `shoal service update --with-registry-auth` to send your \
                     credentials to the nodes";

/// Includes the last log lines of the task that has failed.
pub(crate) async fn failed(
    daemon: &mut Daemon,
    progress: &ServiceProgress,
    waiting: &Waiting,
) -> CliError {
    let name = &progress.name;
    let exit = progress.last_exit.as_ref();
    let replica = exit.filter(|exit| !exit.is_rejected && !waiting.omits_logs);
    let task = progress.failed_task_id.as_ref().or(replica.map(|exit| &exit.task_id));

    let mut message = format!("service {name}: {}", progress.message);
    if let Some(task) = task.and_then(|id| id.parse().ok()) {
        message += &service_logs::excerpt(daemon, task).await;
    }

    // An image with a digest was found when the service was deployed.
    let unresolved = exit.filter(|exit| exit.is_rejected && !exit.image.contains('@'));
    CliError::failed(message).hint(match unresolved {
        _ if progress.is_held => format!("to see how to continue, run `shoal explain {name}`"),
        _ if progress.is_login_missing => LOGIN.to_owned(),
        Some(TaskExit { image, .. }) => format!(
            "no container has started: fix the error above; if {image} is the wrong image, run \
             `shoal service update --image IMAGE {name}`"
        ),
        None => port_hint(progress).map_or_else(
            || format!("for the details and what to do, run `shoal explain {name}`"),
            str::to_owned,
        ),
    })
}

pub(crate) fn timed_out(progress: &ServiceProgress, limit: Millis) -> CliError {
    let ServiceProgress { name, message, .. } = progress;
    let waited = crate::output::human::format_go_duration(limit);
    CliError::timed_out(format!("service {name} did not converge within {waited}: {message}"))
        .hint(format!("the operation continues in the background: see `shoal explain {name}`"))
}

/// A service counts as running even if nothing listens on its port.
pub(crate) fn port_hint(progress: &ServiceProgress) -> Option<&'static str> {
    (progress.cause == crate::wait::NOT_LISTENING).then_some(
        "requests will fail until the container port in --publish, --http or the Compose file is \
         the port on which the process listens",
    )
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

    fn show(&mut self, progress: &ServiceProgress) {
        if self.quiet {
            return;
        }
        let mut text =
            format!("overall progress: {} out of {} tasks", progress.ready, progress.wanted);
        let mut countdown = None;
        if let Some(seconds) = progress.verifying_ms.map(|left| left.div_ceil(1_000)) {
            countdown = (seconds > 0).then(|| {
                format!("verify: Waiting {seconds} seconds to verify that tasks are stable...")
            });
        } else if !progress.cause.is_empty() && progress.state != ProgressState::Failed {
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
