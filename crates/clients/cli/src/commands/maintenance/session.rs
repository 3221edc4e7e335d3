//! Sends the requests of one rolling upgrade or reboot, and shows its progress.
//!
//! The run restarts the leader and the CLI's own daemon, so every request may have to be repeated.

use std::time::{Duration, Instant};

use bytes::Bytes;
use docker_api::object::UnlockKey;
use http::Method;
use maintenance::{Job, LOCK_TIME, Progress, RunRequest, Upload};
use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use types::ErrorCode;

use super::RunOptions;
use crate::client::{self, Daemon};
use crate::commands::{now, print_line};
use crate::error::{CliError, ExitKind};
use crate::output::printable;
use crate::output::status::{StatusLine, WithoutTerminal};

const POLL_PERIOD: Duration = Duration::from_millis(500);
/// Covers an election, and the time until a silent node counts as down.
const RETRY_MAX: Duration = Duration::from_secs(90);

pub(super) struct Session<'a> {
    pub(super) daemon: &'a mut Daemon,
    pub(super) unlock_key: Option<UnlockKey>,
    options: &'a RunOptions,
    job: &'a Job,
    holder: String,
    screen: Option<StatusLine>,
}

impl<'a> Session<'a> {
    pub(super) fn new(daemon: &'a mut Daemon, options: &'a RunOptions, job: &'a Job) -> Self {
        let holder = format!("{}-{}", now().0, std::process::id());
        Self { daemon, unlock_key: None, options, job, holder, screen: None }
    }

    /// Repeats a request through an election, and until a killed command's lock has expired.
    pub(super) async fn request<T: DeserializeOwned>(
        &mut self,
        request: &RunRequest,
    ) -> Result<T, CliError> {
        let started = Instant::now();
        loop {
            match self.send(request).await {
                Err(error) if started.elapsed() < self.patience(&error) => self.pause(&error).await,
                result => {
                    self.clear();
                    return result;
                }
            }
        }
    }

    pub(super) async fn upload(
        &mut self,
        upload: &Upload,
        content: &Bytes,
    ) -> Result<(), CliError> {
        let Upload { node_id, node_name, sha256 } = upload;
        let path = format!("/shoal/nodes/{node_id}/package?sha256={sha256}");
        let started = Instant::now();
        loop {
            self.show(&format!("{node_name}: receiving its package"));
            let request = client::request(Method::PUT, &path, docker_api::full(content.clone()))?;
            match self.daemon.send(request).await {
                Ok(response) => return client::read_json(response).await,
                Err(error) if started.elapsed() < self.patience(&error) => self.pause(&error).await,
                Err(error) => {
                    let message = format!("cannot send the package to {node_name}: {error}");
                    return Err(CliError::failed(printable(&message)));
                }
            }
        }
    }

    /// Takes the lock, and asks for steps until the run is complete or has failed.
    pub(super) async fn drive(&mut self, last: String) -> Result<(), CliError> {
        let holder = self.holder.clone();
        self.request::<()>(&RunRequest::Begin { job: self.job.clone(), last, holder }).await?;

        if let Err(error) = self.follow().await {
            // If this fails too, the lock expires.
            let stop = RunRequest::Stop { holder: self.holder.clone() };
            let _ = self.send::<()>(&stop).await;
            let hint = resume_hint(self.job, error.exit);
            return Err(error.hint(hint));
        }
        self.end().await.map(drop)
    }

    /// Returns the names of the nodes that may still have temporary files.
    pub(super) async fn end(&mut self) -> Result<Vec<String>, CliError> {
        let end = RunRequest::End { holder: self.holder.clone(), kind: self.job.kind().to_owned() };
        self.request(&end).await
    }

    async fn follow(&mut self) -> Result<(), CliError> {
        let outcome = if self.job.is_reboot() { "rebooted" } else { "upgraded" };
        let mut advanced = Instant::now();
        loop {
            let progress = self.step().await?;
            for name in &progress.completed {
                self.clear();
                // A closed pipe would otherwise end the run halfway, and count as a success.
                let _ = print_line(format!("{} is {outcome}.", printable(name)));
            }
            if let Some(failure) = &progress.failure {
                let lines: Vec<String> = failure.lines().map(printable).collect();
                return Err(CliError::failed(lines.join("\n")));
            }
            if progress.is_complete {
                return Ok(());
            }
            if progress.has_advanced {
                advanced = Instant::now();
                continue;
            }

            let reasons = printable(&progress.waiting.join("; "));
            if advanced.elapsed() >= self.options.wait_timeout.as_duration() {
                return Err(CliError::timed_out(format!("timed out: {reasons}")));
            }
            match progress.remaining {
                0 => self.show(&reasons),
                count => self.show(&format!("nodes left: {count}; {reasons}")),
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    async fn step(&mut self) -> Result<Progress, CliError> {
        if let Some(key) = &self.unlock_key {
            // A manager that stays locked shows up as a step that doesn't advance.
            let _ = self.daemon.post::<()>("/shoal/maintenance/unlock", key).await;
        }

        let parallel = usize::from(self.options.parallel);
        let step = RunRequest::Step { holder: self.holder.clone(), parallel };
        match self.send(&step).await {
            // A manager that is starting, stopping or locked responds with many kinds of error.
            Err(error) if !is_final(&error) => {
                self.reconnect(&error).await;
                let waiting = vec![format!("waiting for the managers: {error}")];
                Ok(Progress { waiting, ..Progress::default() })
            }
            result => result,
        }
    }

    async fn send<T: DeserializeOwned>(&mut self, request: &RunRequest) -> Result<T, CliError> {
        let json: Json = self.daemon.post("/shoal/maintenance", request).await?;
        serde_json::from_value(json).map_err(|it| CliError::invalid_response(&it))
    }

    /// Returns how long it is worth repeating a request that fails with this error.
    fn patience(&self, error: &CliError) -> Duration {
        use ErrorCode::{Conflict, NoQuorum, OutOfDate, TimedOut, Unavailable};
        let patience = match error.code {
            Some(Conflict) => LOCK_TIME.as_duration() + POLL_PERIOD * 4,
            None | Some(NoQuorum | OutOfDate | TimedOut | Unavailable) => RETRY_MAX,
            Some(_) => Duration::ZERO,
        };
        patience.min(self.options.wait_timeout.as_duration())
    }

    async fn pause(&mut self, error: &CliError) {
        self.show(&format!("waiting: {error}"));
        tokio::time::sleep(POLL_PERIOD).await;
        self.reconnect(error).await;
    }

    async fn reconnect(&mut self, error: &CliError) {
        if error.code.is_some() {
            return;
        }
        let connected = self.daemon.reconnect().await;
        if let Ok(daemon) = connected {
            *self.daemon = daemon;
        }
    }

    fn show(&mut self, text: &str) {
        if !self.options.quiet {
            let screen = self.screen.get_or_insert_with(|| StatusLine::new(WithoutTerminal::Lines));
            screen.show(&printable(text));
        }
    }

    fn clear(&mut self) {
        if let Some(mut screen) = self.screen.take() {
            screen.end();
        }
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.clear();
    }
}

/// A new run accepts the cluster's current problems, which can only help after a timeout.
fn resume_hint(job: &Job, exit: ExitKind) -> String {
    let resume = "fix the cause and repeat the command to resume";
    if exit != ExitKind::WaitTimedOut {
        return resume.to_owned();
    }

    let then = match job.is_reboot() {
        true => "name only the remaining nodes, or the finished ones will reboot again",
        false => "start again, but once all managers are upgraded, an abort rules out a downgrade",
    };
    format!("{resume}; to ignore a new problem, run `{} --abort` and {then}", job.command())
}

fn is_final(error: &CliError) -> bool {
    use ErrorCode::{Conflict, Invalid, PermissionDenied};
    matches!(error.code, Some(Conflict | Invalid | PermissionDenied))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_abort_is_only_suggested_after_a_timeout_and_with_its_consequence() {
        let reboot = Job::Reboot { nodes: [].into(), if_required: false };
        for (job, consequence) in [(reboot, "reboot again"), (Job::Upgrade([].into()), "downgrade")]
        {
            assert!(!resume_hint(&job, ExitKind::Failed).contains("abort"));
            assert!(resume_hint(&job, ExitKind::WaitTimedOut).contains(consequence));
        }
    }
}
