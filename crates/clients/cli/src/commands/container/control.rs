//! `stop`, `kill`, `rm`, `update` and the other commands that change a container's state.
//!
//! Each name is printed once the daemon is done with it, in the order given.

use docker_api::object::Created;
use docker_api::percent_encode;
use futures::StreamExt;
use http::Method;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::path_of;
use crate::client::{Daemon, query};
use crate::commands::{Failures, print_line, print_warnings};
use crate::error::CliError;
use crate::flags::create::merge_objects;
use crate::flags::create::resources::Resources;

#[derive(clap::Args, Debug)]
pub(crate) struct Names {
    /// Container names or IDs
    #[arg(value_name = "CONTAINER", required = true)]
    pub(super) containers: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Stop {
    /// Signal to send [default: the container's stop signal]
    #[arg(short, long, value_name = "SIGNAL")]
    signal: Option<String>,
    /// Seconds to wait before killing the container, or -1 for no limit [default: the container's
    /// stop timeout]
    #[arg(short, long, alias = "time", value_name = "SECONDS")]
    timeout: Option<i64>,
    /// Container names or IDs
    #[arg(value_name = "CONTAINER", required = true)]
    containers: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Kill {
    /// Signal to send, by name or number
    #[arg(short, long, value_name = "SIGNAL", default_value = "KILL")]
    signal: String,
    /// Containers, or tasks such as web.1
    #[arg(value_name = "CONTAINER", required = true)]
    containers: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Rename {
    /// Container name or ID
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// New name for the container
    #[arg(value_name = "NEW_NAME")]
    name: String,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Update {
    /// Container names or IDs
    #[arg(value_name = "CONTAINER", required = true)]
    containers: Vec<String>,
    #[command(flatten)]
    resources: Resources,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Rm {
    /// Kill running containers first, and ignore containers that do not exist
    #[arg(short, long)]
    force: bool,
    /// Remove the link /CONTAINER/ALIAS instead of a container
    #[arg(short, long)]
    link: bool,
    /// Also remove their anonymous volumes
    #[arg(short, long)]
    volumes: bool,
    /// Container names or IDs
    #[arg(value_name = "CONTAINER", required = true)]
    containers: Vec<String>,
}

/// The answer to `wait`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ExitStatus {
    pub(super) status_code: i32,
    pub(super) error: Json,
}

/// One at a time, since a container may need the previous one.
pub(super) async fn sequentially(
    daemon: &mut Daemon,
    names: &[String],
    action: &str,
) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for name in names {
        let done = daemon.execute(Method::POST, &format!("{}/{action}", path_of(name))).await;
        failures.collect(done.and_then(|()| print_line(name)));
    }
    failures.finish()
}

/// Concurrently, so that grace periods don't add up.
async fn concurrently(
    daemon: &mut Daemon,
    names: &[String],
    method: Method,
    path: impl Fn(&str) -> String,
) -> Failures {
    let ask = async |name: &String| {
        Some(daemon.parallel().await?.execute(method.clone(), &path(name)).await)
    };
    let answers = futures::stream::iter(names).map(&ask).buffered(CONCURRENCY_MAX);
    let answers: Vec<_> = answers.collect().await;
    let mut failures = Failures::default();
    for (name, response) in names.iter().zip(answers) {
        let done = match response {
            Some(done) => done,
            None => daemon.execute(method.clone(), &path(name)).await,
        };
        failures.collect(done.and_then(|()| print_line(name)));
    }
    failures
}

/// `action` is `stop` or `restart`.
pub(super) async fn stop(daemon: &mut Daemon, action: &str, args: &Stop) -> Result<(), CliError> {
    let timeout = args.timeout.map(|seconds| seconds.to_string());
    let query = query([("signal", args.signal.as_deref()), ("t", timeout.as_deref())]);
    if action == "restart" {
        return sequentially(daemon, &args.containers, &format!("restart?{query}")).await;
    }
    let path = |name: &str| format!("{}/stop?{query}", path_of(name));
    concurrently(daemon, &args.containers, Method::POST, path).await.finish()
}

pub(super) async fn kill(daemon: &mut Daemon, args: &Kill) -> Result<(), CliError> {
    sequentially(daemon, &args.containers, &format!("kill?signal={}", percent_encode(&args.signal)))
        .await
}

pub(super) async fn rm(daemon: &mut Daemon, args: &Rm) -> Result<(), CliError> {
    let Rm { force, link, volumes, containers } = args;
    let path = |name: &str| format!("{}?force={force}&link={link}&v={volumes}", path_of(name));
    let mut failures = concurrently(daemon, containers, Method::DELETE, path).await;
    let missing = failures.0.extract_if(.., |error| *force && error.is_not_found());
    missing.for_each(|error| error.print());
    failures.finish()
}

pub(super) async fn wait(daemon: &mut Daemon, args: &Names) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for name in &args.containers {
        let ended = daemon.post::<ExitStatus>(&format!("{}/wait", path_of(name)), &()).await;
        if let Some(ended) = failures.collect(ended) {
            print_line(ended.status_code)?;
        }
    }
    failures.finish()
}

pub(super) async fn rename(daemon: &mut Daemon, args: &Rename) -> Result<(), CliError> {
    let path = format!("{}/rename?name={}", path_of(&args.container), percent_encode(&args.name));
    daemon.execute(Method::POST, &path).await
}

pub(super) async fn update(daemon: &mut Daemon, args: &Update) -> Result<(), CliError> {
    let body = merge_objects([json!(args.resources)]);
    if body == json!({}) {
        return Err(CliError::failed("nothing to change").hint("see `shoal update --help`"));
    }
    let mut failures = Failures::default();
    for name in &args.containers {
        let updated = daemon.post::<Created>(&format!("{}/update", path_of(name)), &body).await;
        failures.collect(updated.inspect(print_warnings).and_then(|_| print_line(name)));
    }
    failures.finish()
}

const CONCURRENCY_MAX: usize = 50;
