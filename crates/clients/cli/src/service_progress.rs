//! Polls a service until it converges, and shows progress like Docker. [`ConvergenceTracker`]
//! decides when to stop waiting.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use base::Millis;
use docker_api::object;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget};
use types::{Service, Slot, SlotKey, TaskState};

use crate::args::service_options::Waiting;
use crate::client::{Daemon, ListFilters};
use crate::commands::task::{PsOptions, TaskRow};
use crate::commands::{now, print_line, service_logs};
use crate::error::CliError;
use crate::output::status::one_line;
use crate::records;
use crate::trial_progress::TrialProgress;
use crate::wait::{ConvergenceTracker, Outcome, TaskView, Verdict};

/// Waits for the service `id`, called `name` in the texts.
pub(crate) async fn wait(
    daemon: &mut Daemon,
    id: &str,
    name: &str,
    waiting: &Waiting,
) -> Result<(), CliError> {
    wait_with(ConvergenceTracker::new(now()), daemon, id, name, waiting).await
}

pub(crate) async fn wait_with(
    mut judge: ConvergenceTracker,
    daemon: &mut Daemon,
    id: &str,
    name: &str,
    waiting: &Waiting,
) -> Result<(), CliError> {
    let started = Instant::now();
    let mut trials = TrialProgress::default();
    let mut screen = Screen::new(waiting.quiet);
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let (service, tasks) = observe(daemon, id).await?;
        let mut verdict = judge.evaluate(&service, &tasks, started.elapsed());
        trials.add_to(&mut verdict, daemon, &service).await;
        screen.show(&verdict, &tasks, &service);
        match verdict.outcome {
            Outcome::Converged => {
                screen.end();
                if !waiting.quiet {
                    if let Some(decision) = judge.decision(&service) {
                        print_line(format!("{name}: {}", decision.verdict))?;
                    }
                    print_line(format!("verify: Service {name} converged"))?;
                }
                return Ok(());
            }
            Outcome::Held(note) => {
                screen.end();
                eprintln!("{note}");
                return Ok(());
            }
            Outcome::Failed(reason) => {
                screen.end();
                let error = failed(name, &reason, judge.is_login_missing(&service, &tasks));
                return Err(with_hold_details(error, daemon, &judge, &service).await);
            }
            Outcome::Wait => {}
        }
        if let Some(limit) = waiting.wait_timeout
            && started.elapsed() >= limit.as_duration()
        {
            screen.end();
            return Err(timed_out(name, limit, &verdict.waits_for));
        }
        tokio::select! {
            biased;
            _ = &mut interrupted => {
                screen.end();
                print_line("Operation continuing in background.")?;
                return print_line(format!("Use `shoal service ps {name}` to check progress."));
            }
            () = tokio::time::sleep(POLL_PERIOD) => {}
        }
    }
}

const LOGIN: &str = "the image may be private: run `shoal login` for its registry, then `shoal \
                     service update --with-registry-auth` to send your credentials to the nodes";

pub(crate) fn failed(name: &str, reason: &str, is_login_missing: bool) -> CliError {
    let hint = match is_login_missing {
        true => LOGIN.to_owned(),
        false => format!("see `shoal service ps --no-trunc {name}`"),
    };
    CliError::failed(format!("service {name}: {reason}")).hint(hint)
}

/// Adds the last log lines of the task that made a held update fail.
pub(crate) async fn with_hold_details(
    mut error: CliError,
    daemon: &mut Daemon,
    judge: &ConvergenceTracker,
    service: &Service,
) -> CliError {
    if let Some(task) = judge.decision(service).and_then(|decision| decision.verdict.task) {
        error.message += &service_logs::excerpt(daemon, task).await;
    }
    if service.hold().is_some() {
        error.hint = format!("to see how to continue, run `shoal explain {}`", service.spec.name);
    }
    error
}

pub(crate) fn timed_out(name: &str, limit: Millis, reason: &str) -> CliError {
    let waited = crate::output::human::format_go_duration(limit);
    CliError::timed_out(format!("service {name} did not converge within {waited}: {reason}")).hint(
        format!(
            "the operation continues in the background: see `shoal service ps --no-trunc {name}`"
        ),
    )
}

pub(crate) async fn observe(
    daemon: &mut Daemon,
    id: &str,
) -> Result<(Service, Vec<TaskView>), CliError> {
    let shown: object::Service = daemon.get(&format!("/services/{id}")).await?;
    let mut wanted = ListFilters::default();
    wanted.add("service", id);
    let path = wanted.append_to("/tasks") + "&storedState=1";
    let list: Vec<object::Task> = daemon.get(&path).await?;
    let mut tasks = Vec::new();
    // A pre-deploy command is no replica, and the hold reports its result.
    for task in list.into_iter().filter(|task| !task.spec.is_pre_deploy()) {
        let is_replica = task.role.is_empty();
        let shown = TaskRow::new(task)?;
        let name = shown.name(PsOptions::default());
        let error = shown.error().to_owned();
        tasks.push(TaskView { task: shown.task, spec: shown.spec, name, error, is_replica });
    }
    let service = records::service(shown)?;
    if service.spec.mode.is_global() {
        drop_stranded(daemon, &service, &mut tasks).await?;
    }
    Ok((service, tasks))
}

/// Leaves out the tasks of a global service that no update waits for: those on nodes that are down,
/// and outdated ones on nodes that accept no tasks.
async fn drop_stranded(
    daemon: &mut Daemon,
    service: &Service,
    tasks: &mut Vec<TaskView>,
) -> Result<(), CliError> {
    let nodes: Vec<object::Node> = daemon.get("/nodes").await?;
    let nodes: BTreeMap<&str, &object::Node> = nodes.iter().map(|it| (&*it.id, it)).collect();
    let is_over = service.update.as_ref().is_some_and(|it| it.completed > base::Timestamp::ZERO);
    tasks.retain(|seen| {
        let node = seen.task.node.and_then(|id| nodes.get(id.to_string().as_str()));
        let is_outdated = seen.task.revision != service.revision;
        let is_stranded = |node: &&object::Node| {
            node.status.state == "down"
                || is_outdated && (is_over || node.spec.availability == types::Availability::Pause)
        };
        seen.task.status.state.is_terminal() || !node.is_some_and(is_stranded)
    });
    Ok(())
}

/// Where progress is drawn: bars on a terminal, lines elsewhere, nothing when quiet.
struct Screen {
    bars: Option<MultiProgress>,
    overall: Option<ProgressBar>,
    countdown: Option<ProgressBar>,
    slots: BTreeMap<SlotKey, ProgressBar>,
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

    fn show(&mut self, verdict: &Verdict, tasks: &[TaskView], service: &Service) {
        if self.quiet {
            return;
        }
        let mut text =
            format!("overall progress: {} out of {} tasks", verdict.done, verdict.desired);
        let mut countdown = None;
        if let Some(seconds) = verdict.verify_secs.filter(|seconds| *seconds > 0) {
            countdown = Some(format!(
                "verify: Waiting {seconds} seconds to verify that tasks are stable..."
            ));
        } else if !service.reasons.is_empty() || service.hold().is_some() {
            text = format!("{text}: {}", verdict.waits_for);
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
        self.show_slots(verdict.desired, tasks, service);
    }

    fn show_slots(&mut self, desired: u64, tasks: &[TaskView], service: &Service) {
        let Some(bars) = &self.bars else { return };
        if desired > BARS_MAX {
            return;
        }
        for seen in tasks.iter().filter(|seen| seen.task.is_active()) {
            let (Some(key), true) = (seen.task.slot_key(), seen.task.revision == service.revision)
            else {
                continue;
            };
            let head = match seen.task.slot {
                Slot::Replica(number) => format!("{number}/{desired}"),
                Slot::Node => seen.name.clone(),
            };
            let state = seen.task.status.state;
            let bar = self.slots.entry(key).or_insert_with(|| bars.add(line()));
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

const POLL_PERIOD: Duration = Duration::from_millis(200);
/// More bars are only a number, as Docker's.
const BARS_MAX: u64 = 20;
const STEPS: usize = 9;
const BAR_WIDTH: usize = 50;
