//! Starts and stops a project's containers, with dependencies, hooks and inline secrets.
//!
//! A wait fails if its container exits or turns unhealthy.

use compose::YamlNode;
use compose::container::{InlineFile, inline_files, label};
use http::Method;
use serde_json::{Value as Json, json};

use super::context::{ComposeContext, Container, Order, POLL_PERIOD, for_each_concurrent};
use crate::client::{read_json, request};
use crate::commands::container::logs::Output;
use crate::error::CliError;

impl ComposeContext<'_> {
    /// Starts the chosen services, each when its dependencies are ready.
    pub(super) async fn start(&self) -> Result<(), CliError> {
        let service = async |name: &str| {
            let (running, stopped): (Vec<_>, Vec<_>) =
                self.replicas(name).await?.into_iter().partition(Container::is_active);
            running.iter().for_each(|item| self.board.done(&item.progress_label(), "Running"));
            if !stopped.is_empty() {
                self.wait_for_dependencies(name, &stopped).await?;
            }
            for hook in self.service(name)["pre_start"].items() {
                let count = if hook["per_replica"].is_set() {
                    usize::MAX
                } else {
                    running.is_empty().into()
                };
                for item in stopped.iter().take(count) {
                    let words = ("Running pre_start", "Prepared");
                    self.board
                        .step(&item.progress_label(), words, self.run_before(item, hook))
                        .await?;
                }
            }
            let start = async |item: &Container| {
                let started = async {
                    self.copy_inline_files(name, &item.path("")).await?;
                    self.execute(&item.path("/start")).await?;
                    self.run_hooks(item, "post_start").await
                };
                self.board.step(&item.progress_label(), ("Starting", "Started"), started).await
            };
            for_each_concurrent(&stopped, start).await
        };
        self.in_order(Order::DependenciesFirst, service).await
    }

    /// Waits for the chosen services that `name` depends on, and says so on the lines of `waiting`.
    pub(super) async fn wait_for_dependencies(
        &self,
        name: &str,
        waiting: &[Container],
    ) -> Result<(), CliError> {
        let needs = self.service(name)["depends_on"].entries();
        for (other, need) in needs.filter(|(other, _)| self.selected.contains(*other)) {
            let (goal, words) = match need["condition"].text() {
                "service_healthy" => (Goal::Healthy, "to be healthy"),
                "service_completed_successfully" => (Goal::Completed, "to complete"),
                _ => continue,
            };
            let text = format!("Waiting for {other} {words}");
            waiting.iter().for_each(|item| self.board.working(&item.progress_label(), &text));
            match self.wait_for_service(other, goal).await {
                Ok(()) => {}
                Err(error) if !need["required"].is_set() => self.board.warn(&error.message),
                Err(error) => {
                    waiting
                        .iter()
                        .for_each(|item| self.board.failed(&item.progress_label(), "Not started"));
                    return Err(CliError {
                        message: format!("{name} cannot start: {error}"),
                        ..error
                    });
                }
            }
        }
        Ok(())
    }

    pub(super) async fn wait_for_service(&self, service: &str, goal: Goal) -> Result<(), CliError> {
        if self.dry_run.is_some() {
            return Ok(());
        }
        for item in self.replicas(service).await? {
            let result = loop {
                match goal.evaluate(&self.get::<Json>(&item.path("/json")).await?["State"]) {
                    Some(result) => break result,
                    None if goal == Goal::Completed => {
                        self.board.working(&item.progress_label(), "Running")
                    }
                    None => {
                        self.board.working(&item.progress_label(), "Waiting for its health check")
                    }
                }
                tokio::time::sleep(POLL_PERIOD).await;
            };
            let word = result.map_err(|reason| {
                self.board.failed(&item.progress_label(), &reason);
                let error = CliError::failed(format!("{} {reason}", item.progress_label()));
                error.hint(format!("see `shoal logs {}`", item.name()))
            })?;
            self.board.done(&item.progress_label(), word);
        }
        Ok(())
    }

    /// `path` is the container's in the API.
    pub(super) async fn copy_inline_files(
        &self,
        service: &str,
        path: &str,
    ) -> Result<(), CliError> {
        let files = inline_files(&self.project, self.service(service))?;
        if files.is_empty() {
            Ok(())
        } else {
            self.put_files(&format!("{path}/archive?path=/"), &files).await
        }
    }

    pub(super) async fn put_files(&self, path: &str, files: &[InlineFile]) -> Result<(), CliError> {
        let mut archive = tar::Builder::new(Vec::new());
        for InlineFile { path, content, owner, mode } in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(*mode);
            header.set_uid(owner.0);
            header.set_gid(owner.1);
            header.set_mtime(crate::commands::now().0 / 1_000);
            archive.append_data(&mut header, path.trim_start_matches('/'), &content[..])?;
        }
        let requested = request(Method::PUT, path, docker_api::full(archive.into_inner()?))?;
        self.change(async |daemon| read_json(daemon.send(requested).await?).await).await
    }

    pub(super) async fn run_hooks(
        &self,
        container: &Container,
        kind: &str,
    ) -> Result<(), CliError> {
        for hook in self.service(container.service())[kind].items() {
            self.exec(container, kind, process(hook)).await?;
        }
        Ok(())
    }

    /// Runs a program in a container. Its output is shown if it fails.
    pub(super) async fn exec(
        &self,
        container: &Container,
        step: &str,
        mut body: Json,
    ) -> Result<(), CliError> {
        if self.dry_run.is_some() {
            return Ok(());
        }
        body["AttachStdout"] = json!(true);
        body["AttachStderr"] = json!(true);
        let created = self.post(&container.path("/exec"), &body).await?;
        let path = format!("/exec/{}", created["Id"].as_str().unwrap_or_default());
        let output = self.last_output(Method::POST, &format!("{path}/start")).await?;
        check_exit(step, &self.get::<Json>(&format!("{path}/json")).await?["ExitCode"], &output)
    }

    async fn last_output(&self, method: Method, path: &str) -> Result<Vec<u8>, CliError> {
        let mut daemon = self.daemon().await?;
        let mut last = Vec::new();
        let mut output = Output::open(&mut daemon, method, path).await?;
        while let Some((_, bytes)) = output.next().await? {
            last.extend(bytes);
            last.drain(..last.len().saturating_sub(OUTPUT_BYTES_MAX));
        }
        Ok(last)
    }

    /// A `pre_start` hook: a container of its own, with the networks and volumes of `container`.
    async fn run_before(&self, container: &Container, hook: &YamlNode) -> Result<(), CliError> {
        if self.dry_run.is_some() {
            return Ok(());
        }
        let name = format!("{}-pre-start", container.name());
        let service = container.service();
        let like = self.body(&self.template(service).await?, &name, None)?;
        let mut body = process(hook);
        let variables = [&self.service(service)["environment"], &hook["environment"]];
        body["Env"] = json!(variables.map(compose::variables).concat());
        body["Image"] = hook["image"].to_json();
        for key in [label::PROJECT, label::SERVICE, label::ONE_OFF, label::HASH] {
            body["Labels"][key] = like["Labels"][key].clone();
        }
        for (network, _) in
            like["NetworkingConfig"]["EndpointsConfig"].as_object().into_iter().flatten()
        {
            body["NetworkingConfig"]["EndpointsConfig"][network] = json!({});
        }
        body["HostConfig"] = json!({
            "Privileged": hook["privileged"].is_set(),
            "NetworkMode": like["HostConfig"]["NetworkMode"],
            "VolumesFrom": [container.0.id],
        });
        let path = self.create(service, "", &body).await?;
        let result = async {
            self.execute(&format!("{path}/start")).await?;
            let logs = format!("{path}/logs?stdout=1&stderr=1&follow=1");
            let output = self.last_output(Method::GET, &logs).await?;
            let end = self.post(&format!("{path}/wait"), &Json::Null).await?;
            check_exit("pre_start", &end["StatusCode"], &output)
        };
        result.await.and(self.delete(&format!("{path}?force=1&v=1")).await)
    }

    /// Stops the chosen services, each before those that it depends on.
    pub(super) async fn stop(&self, timeout: Option<i64>) -> Result<(), CliError> {
        let stop = async |item: Container| self.stop_container(&item, timeout).await;
        self.in_order(Order::DependentsFirst, async |name| {
            for_each_concurrent(self.replicas(name).await?, &stop).await
        })
        .await
    }

    pub(super) async fn stop_container(
        &self,
        item: &Container,
        timeout: Option<i64>,
    ) -> Result<(), CliError> {
        if !item.is_active() {
            return Ok(());
        }
        self.dry_run.iter().for_each(|changes| changes.stop(item));
        self.board
            .step(&item.progress_label(), ("Stopping", "Stopped"), self.end(item, "stop", timeout))
            .await
    }

    pub(super) async fn restart_container(
        &self,
        item: &Container,
        timeout: Option<i64>,
    ) -> Result<(), CliError> {
        let restarted = async {
            self.end(item, "restart", timeout).await?;
            self.run_hooks(item, "post_start").await
        };
        self.board.step(&item.progress_label(), ("Restarting", "Started"), restarted).await
    }

    async fn end(
        &self,
        item: &Container,
        action: &str,
        timeout: Option<i64>,
    ) -> Result<(), CliError> {
        // A hook that fails must not make a container impossible to stop.
        if item.0.state == "running"
            && let Err(error) = self.run_hooks(item, "pre_stop").await
        {
            self.board.warn(&format!("{}: {error}", item.progress_label()));
        }
        let timeout = timeout.map(|seconds| seconds.to_string()).unwrap_or_default();
        self.execute(&item.path(&format!("/{action}?t={timeout}"))).await
    }

    /// `query` is added to the request that removes it.
    pub(super) async fn remove_container(
        &self,
        item: &Container,
        timeout: Option<i64>,
        query: &str,
    ) -> Result<(), CliError> {
        self.stop_container(item, timeout).await?;
        self.dry_run.iter().for_each(|changes| changes.remove(item));
        let path = item.path(&format!("?force=1&{query}"));
        self.board.step(&item.progress_label(), ("Removing", "Removed"), self.delete(&path)).await
    }
}

/// State that a container is waited for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Healthy,
    /// Healthy, or running if it has no health check.
    Ready,
    Completed,
}

impl Goal {
    /// Returns the name of the state once it is reached, or why it never will be. `None` means keep
    /// waiting.
    fn evaluate(self, state: &Json) -> Option<Result<&'static str, String>> {
        let code = &state["ExitCode"];
        let health = &state["Health"];
        let ended = Some(Err(format!("exited with code {code}")));
        match (state["Status"].as_str().unwrap_or_default(), health["Status"].as_str()) {
            ("exited", _) if self == Self::Completed && code == 0 => Some(Ok("Completed")),
            ("running", _) if self == Self::Completed => None,
            ("running", Some("healthy")) => Some(Ok("Healthy")),
            ("running", Some("starting")) => None,
            ("running", Some(_)) => {
                let last = health["Log"].as_array().and_then(|all| all.last()?["Output"].as_str());
                Some(Err(format!("is unhealthy: {:?}", last.unwrap_or_default().trim())))
            }
            ("running", None) if self == Self::Ready => Some(Ok("Running")),
            // A container that has just exited has no process and no health status.
            ("running", None) if state["Pid"] == 0 => None,
            ("running", None) => Some(Err("has no health check".to_owned())),
            // A job may be tried again by its policy.
            ("restarting", _) if self == Self::Completed && code != 0 => None,
            ("exited" | "restarting", _) => ended,
            (other, _) => Some(Err(format!("is {other}"))),
        }
    }
}

/// The fields of a hook that requests for `exec` and for a container share.
pub(super) fn process(hook: &YamlNode) -> Json {
    json!({
        "Cmd": hook["command"].to_json(),
        "User": hook["user"].text(),
        "WorkingDir": hook["working_dir"].text(),
        "Privileged": hook["privileged"].is_set(),
        "Env": compose::variables(&hook["environment"]),
    })
}

fn check_exit(step: &str, code: &Json, output: &[u8]) -> Result<(), CliError> {
    if code == 0 {
        return Ok(());
    }
    let output = String::from_utf8_lossy(output);
    Err(CliError::failed(format!("{step} exited with code {code}: {}", output.trim())))
}

/// The end of a failed hook's output that its error shows.
const OUTPUT_BYTES_MAX: usize = 2_048;
