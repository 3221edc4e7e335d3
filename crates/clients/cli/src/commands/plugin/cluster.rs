//! The `--cluster` forms of `shoal plugin`. A change succeeds only once every node that is up has
//! carried it out.

use std::time::Duration;

use base::Millis;
use docker_api::object::plugin::{
    ClusterPluginRequest, ClusterPluginState as State, ClusterPluginStatus,
};
use docker_api::percent_encode;
use serde_json::json;
use tokio::time::{Instant, sleep};
use types::{is_same_plugin, parse_duration};

use super::{install, path};
use crate::args::ListFormat;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::{ListLayout, printable, row_of};

#[derive(clap::Args, Debug)]
pub(super) struct Scope {
    /// Apply to all nodes of the cluster, including those that join later
    #[arg(long)]
    pub(super) cluster: bool,
    /// With --cluster, do not wait for the nodes
    #[arg(short, long, requires = "cluster")]
    detach: bool,
    /// With --cluster, how long to wait for the nodes
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    wait_timeout: Millis,
}

const STATES: ListLayout = ListLayout {
    table: "{{.Name}}\t{{.Node}}\t{{.State}}\t{{.Message}}",
    headers: &[
        ("Name", "NAME"),
        ("Node", "NODE"),
        ("State", "STATE"),
        ("Message", "MESSAGE"),
        ("Reference", "IMAGE"),
    ],
    id: "Name",
};

pub(super) async fn ls(daemon: &mut Daemon, format: &ListFormat) -> Result<(), CliError> {
    let all: Vec<ClusterPluginStatus> = daemon.get("/shoal/plugins").await?;
    let rows = all.into_iter().map(|status| {
        row_of(json!(ClusterPluginStatus { message: one_line(&status.message), ..status }))
    });
    STATES.print(format, &rows.collect::<Vec<_>>())
}

pub(super) async fn set(
    daemon: &mut Daemon,
    scope: &Scope,
    name: &str,
    settings: Vec<String>,
) -> Result<(), CliError> {
    let reference = reference_of(daemon, name).await?;
    install::resolve(daemon, &reference, &settings).await?;
    let wanted = ClusterPluginRequest { settings, ..ClusterPluginRequest::default() };
    daemon.post::<()>(&format!("/shoal{}", path(name, "update")), &wanted).await?;
    wait(daemon, scope, name).await
}

pub(super) async fn remove(daemon: &mut Daemon, scope: &Scope, name: &str) -> Result<(), CliError> {
    daemon.delete::<()>(&format!("/shoal/plugins/{}", percent_encode(name))).await?;
    wait_for(daemon, scope, name, &format!("?removed={}", percent_encode(name))).await
}

/// Returns where the cluster pulls a plugin from.
pub(super) async fn reference_of(daemon: &mut Daemon, name: &str) -> Result<String, CliError> {
    let mut references =
        states_of(daemon, name, "").await?.into_iter().map(|status| status.reference);
    references.find(|reference| !reference.is_empty()).ok_or_else(|| {
        CliError::failed(format!("plugin \"{name}\" not found in the cluster"))
            .hint("list the cluster's plugins with `shoal plugin ls --cluster`")
    })
}

/// Waits until no node is still working on the plugin, and fails unless all have succeeded.
pub(super) async fn wait(daemon: &mut Daemon, scope: &Scope, name: &str) -> Result<(), CliError> {
    wait_for(daemon, scope, name, "").await
}

async fn wait_for(
    daemon: &mut Daemon,
    scope: &Scope,
    name: &str,
    query: &str,
) -> Result<(), CliError> {
    if scope.detach {
        return Ok(());
    }
    let deadline = Instant::now() + scope.wait_timeout.as_duration();
    let mut states = states_of(daemon, name, query).await?;
    let is_pending =
        |states: &[ClusterPluginStatus]| states.iter().any(|it| it.state == State::Pending);
    while is_pending(&states) && Instant::now() < deadline {
        sleep(POLL_PERIOD).await;
        states = states_of(daemon, name, query).await?;
    }
    for status in states.iter().filter(|status| status.state == State::Unknown) {
        match status.node.as_str() {
            "" => eprintln!("WARNING: {}", status.message),
            node => eprintln!("WARNING: {node} is down, and will catch up when it is back"),
        }
    }
    let behind =
        states.iter().filter(|status| !matches!(status.state, State::Ready | State::Unknown));
    let lines: String = behind
        .map(|status| {
            let message =
                if status.message.is_empty() { "not finished yet" } else { &status.message };
            format!("\n  {}: {}", status.node, one_line(message))
        })
        .collect();
    if lines.is_empty() {
        return Ok(());
    }
    let message =
        format!("the change to plugin {name} is stored, but not in place on all nodes:{lines}");
    let error =
        if is_pending(&states) { CliError::timed_out(message) } else { CliError::failed(message) };
    Err(error.hint("the nodes keep trying; check them with `shoal plugin ls --cluster`"))
}

async fn states_of(
    daemon: &mut Daemon,
    name: &str,
    query: &str,
) -> Result<Vec<ClusterPluginStatus>, CliError> {
    let name = name.split('@').next().unwrap_or(name);
    let mut all: Vec<ClusterPluginStatus> = daemon.get(&format!("/shoal/plugins{query}")).await?;
    all.retain(|status| is_same_plugin(&status.name, name));
    Ok(all)
}

fn one_line(text: &str) -> String {
    printable(text).split_whitespace().collect::<Vec<_>>().join(" ")
}

const POLL_PERIOD: Duration = Duration::from_millis(250);
