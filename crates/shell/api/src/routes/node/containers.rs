//! Containers of this node: those of the cluster's tasks.
//!
//! Owns: finding one by what a client names, and showing it as docker's.
//! Does not know: tasks beyond their labels. Invariant: nothing here removes a container: that is
//! the cluster's to do.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;

use base::{Millis, Timestamp};
use engine::object::{
    ContainerState as StateView, ContainerSummary, HostSummary, add_settings, container_id_of,
    familiar, log_attributes, log_details, task_of_container,
};
use engine::{Answer, ApiRequest, Stream};
use futures::StreamExt;
use ports::runtime::{ContainerState, Health, HealthCounts, LogOptions, LogStream, Runtime};
use runtime::{ContainerFacts, HealthReport, MountFacts};
use serde_json::{Value, json};
use types::{ErrorCode, Fault, TaskId};

use super::fault;
use super::system::is_running;
use crate::server::cluster_of;
use membership::Node;

const FILTERS: &[&str] = &[
    "ancestor",
    "annotation",
    "exited",
    "health",
    "id",
    "is-task",
    "label",
    "name",
    "network",
    "status",
];

/// The id that clients see: 64 digits.
pub(crate) fn long_id(facts: &ContainerFacts) -> String {
    container_id_of(&facts.id)
}

fn state_name(state: &ContainerState) -> &'static str {
    match state {
        ContainerState::Created => "created",
        ContainerState::Running { .. } => "running",
        ContainerState::Exited(_) => "exited",
        ContainerState::Lost => "dead",
    }
}

/// Docker's word for what the checks of a container's health come to.
fn health_name(counts: Option<&HealthCounts>) -> &'static str {
    match counts.map(HealthCounts::health) {
        None => "none",
        Some(Health::Unhealthy) => "unhealthy",
        Some(Health::Good) => "healthy",
        Some(Health::Starting) => "starting",
    }
}

fn health_of(state: &ContainerState) -> &'static str {
    match state {
        ContainerState::Running { health, .. } => health_name(health.as_ref()),
        _ => "none",
    }
}

/// As docker's lists say it: `Up 5 seconds`, `Exited (1) 2 minutes ago`.
fn status(state: &ContainerState, now: Timestamp) -> String {
    match state {
        ContainerState::Created => "Created".into(),
        ContainerState::Running { started_at, health, .. } => {
            let up = format!("Up {}", engine::human_duration(now.since(*started_at)));
            match health_name(health.as_ref()) {
                "none" => up,
                "starting" => format!("{up} (health: starting)"),
                health => format!("{up} ({health})"),
            }
        }
        ContainerState::Exited(exit) => {
            format!("Exited ({}) {} ago", exit.code, engine::human_duration(now.since(exit.at)))
        }
        ContainerState::Lost => "Dead".into(),
    }
}

pub(crate) fn summary(facts: &ContainerFacts) -> ContainerSummary {
    ContainerSummary {
        id: long_id(facts),
        names: vec![format!("/{}", facts.name)],
        image: match facts.image.as_str() {
            "" => facts.image_id.clone(),
            image => familiar(image).to_owned(),
        },
        image_id: facts.image_id.clone(),
        command: facts.command.join(" "),
        created: facts.created.0 / 1_000,
        labels: facts.labels.clone(),
        state: state_name(&facts.state).to_owned(),
        host_config: HostSummary { network_mode: "default".into() },
        network_settings: json!({ "Networks": {} }),
        ..ContainerSummary::default()
    }
}

pub(crate) async fn list(node: Arc<Node>, request: ApiRequest) -> Answer {
    let filters = request.query.filters(FILTERS)?;
    // Docker's clients write -1 for none.
    let limit = request.query.number::<i64>("limit")?.and_then(|n| usize::try_from(n).ok());
    let limit = limit.unwrap_or(0);
    let all = request.query.flag("all") || limit > 0 || !filters.values("status").is_empty();
    let is_task = filters.flag("is-task")?;
    let now = node.now();
    let on_networks = on_networks(&node, filters.values("network")).await?;
    let mut found: Vec<ContainerFacts> = node.runtime.containers();
    found.retain(|facts| {
        let exited = |code: &str| match &facts.state {
            ContainerState::Exited(exit) => code == exit.code.to_string(),
            _ => false,
        };
        let image = |wanted: &str| {
            let image = familiar(&facts.image);
            image == wanted || image.split([':', '@']).next() == Some(wanted)
        };
        (all || is_running(&facts.state))
            && is_task != Some(false)
            && filters.prefix("id", &long_id(facts))
            && filters.any("name", |part| format!("/{}", facts.name).contains(part))
            && filters.exact("status", state_name(&facts.state))
            && filters.any("exited", exited)
            && filters.any("ancestor", image)
            && filters.exact("health", health_of(&facts.state))
            && on_networks.as_ref().is_none_or(|those| those.contains(&facts.id))
            // None has any.
            && filters.values("annotation").is_empty()
            && filters.labels("label", &facts.labels)
    });
    found.sort_by_key(|facts| std::cmp::Reverse(facts.created));
    if limit > 0 {
        found.truncate(limit);
    }
    let shown: Vec<ContainerSummary> = found
        .iter()
        .map(|facts| ContainerSummary { status: status(&facts.state, now), ..summary(facts) })
        .collect();
    Ok(engine::json(&shown))
}

/// The containers on any of these networks, which are named by name or id; `None`: any container.
async fn on_networks(node: &Node, names: &[String]) -> Result<Option<BTreeSet<String>>, Fault> {
    let mut there = BTreeSet::new();
    for name in names {
        match node.network().get(name).await {
            Ok(network) => there.extend(network.containers.into_iter().map(|one| one.id)),
            Err(fault) if fault.code == ErrorCode::NotFound => {}
            Err(fault) => return Err(fault),
        }
    }
    Ok((!names.is_empty()).then_some(there))
}

/// `true` if a text is the whole name or ID of a container, and not just the beginning of its ID.
pub(crate) fn is_named(facts: &ContainerFacts, text: &str) -> bool {
    let name = text.trim_start_matches('/');
    [facts.id.as_str(), &facts.name, &long_id(facts)].contains(&name)
}

pub(crate) fn find_running(node: &Node, text: &str) -> Result<ContainerFacts, Fault> {
    let facts = find(node, text)?;
    if is_running(&facts.state) {
        return Ok(facts);
    }
    let message = format!("container {} is not running", facts.name);
    Err(Fault::new(ErrorCode::Conflict, message))
}

/// By id, by name, or by the beginning of an id.
pub(crate) fn find(node: &Node, text: &str) -> Result<ContainerFacts, Fault> {
    let all = node.runtime.containers();
    let name = text.trim_start_matches('/');
    let by_task = task_of_container(text).map(|task| task.to_string());
    let by_id = |one: &&ContainerFacts| one.id == name || Some(&one.id) == by_task.as_ref();
    let by_name = || all.iter().find(|one| one.name == name);
    if let Some(found) = all.iter().find(by_id).or_else(by_name) {
        return Ok(found.clone());
    }
    let begins = |one: &&ContainerFacts| {
        !name.is_empty() && (one.id.starts_with(name) || long_id(one).starts_with(name))
    };
    let mut found = all.iter().filter(begins);
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one.clone()),
        (None, _) => Err(Fault::new(ErrorCode::NotFound, format!("No such container: {text}"))),
        (Some(_), Some(_)) => {
            let message = format!("multiple IDs found with provided prefix: {text}");
            Err(Fault::new(ErrorCode::Invalid, message))
        }
    }
}

/// The last checks, as docker shows them.
fn health(facts: &ContainerFacts) -> Option<Value> {
    let status = health_of(&facts.state);
    let check = |check: &HealthReport| {
        json!({
            "Start": Timestamp(check.began_ms).to_string(),
            "End": Timestamp(check.ended_ms).to_string(),
            "ExitCode": check.code,
            "Output": check.output,
        })
    };
    let last = facts.checks.last();
    (status != "none" || last.is_some()).then(|| {
        json!({
            "Status": if status == "none" { "unhealthy" } else { status },
            "FailingStreak": last.map_or(0, |last| last.failures_in_row),
            "Log": facts.checks.iter().map(check).collect::<Vec<_>>(),
        })
    })
}

fn mount(mount: &MountFacts) -> Value {
    let mut shown = json!({
        "Type": mount.kind,
        "Source": mount.source,
        "Destination": mount.target,
        "Mode": "",
        "RW": mount.writable,
        "Propagation": mount.propagation,
    });
    if mount.kind == "volume" {
        shown["Name"] = json!(mount.name);
        shown["Driver"] = json!("local");
        // Docker's word where nothing is said.
        shown["Mode"] = json!("z");
        shown["Propagation"] = json!("");
    }
    shown
}

/// Go's word for no time.
const NEVER: &str = "0001-01-01T00:00:00Z";

fn shown_state(state: &ContainerState) -> StateView {
    let never = NEVER.to_owned();
    let mut shown = StateView {
        status: state_name(state).to_owned(),
        started_at: never.clone(),
        finished_at: never,
        ..StateView::default()
    };
    match state {
        ContainerState::Running { pid, started_at, .. } => {
            (shown.running, shown.pid) = (true, *pid);
            shown.started_at = started_at.to_string();
        }
        ContainerState::Exited(exit) => {
            (shown.exit_code, shown.oom_killed) = (exit.code, exit.oom);
            shown.finished_at = exit.at.to_string();
        }
        ContainerState::Created => {}
        ContainerState::Lost => shown.dead = true,
    }
    shown
}

pub(crate) async fn get(node: Arc<Node>, request: ApiRequest) -> Answer {
    let facts = find(&node, &request.parameter)?;
    let spec = node.runtime.configuration(&facts.id).await.map_err(|error| fault(&error))?;
    let process = &spec["process"];
    let (path, args) = match process["args"].as_array().map(Vec::as_slice) {
        Some([path, args @ ..]) => (path.clone(), args.to_vec()),
        _ => (Value::Null, Vec::new()),
    };
    let summary = summary(&facts);
    let facts_of_mounts = node.runtime.mounts(&facts.id).await.map_err(|error| fault(&error))?;
    let mounts: Vec<Value> = facts_of_mounts.iter().map(mount).collect();
    let mut state = json!(shown_state(&facts.state));
    if let Some(health) = health(&facts) {
        state["Health"] = health;
    }
    let resources = &spec["linux"]["resources"];
    let mut shown = json!({
        "Id": summary.id,
        "Created": facts.created.to_string(),
        "Path": path,
        "Args": args,
        "State": state,
        "Image": facts.image_id,
        "Name": format!("/{}", facts.name),
        "RestartCount": 0,
        "Driver": "overlay2",
        "Platform": "linux",
        "MountLabel": "",
        "ProcessLabel": "",
        "HostConfig": {
            "NetworkMode": "default",
            "Mounts": facts_of_mounts.iter().map(wanted_mount).collect::<Vec<_>>(),
            "ReadonlyRootfs": spec["root"]["readonly"].as_bool().unwrap_or(false),
            "RestartPolicy": { "Name": "", "MaximumRetryCount": 0 },
            "LogConfig": { "Type": "json-file", "Config": {} },
            "Memory": resources["memory"]["limit"].as_i64().unwrap_or(0),
            "MemorySwap": resources["memory"]["swap"].as_i64().unwrap_or(0),
            "CpuShares": resources["cpu"]["shares"].as_u64().unwrap_or(0),
            "PidsLimit": resources["pids"]["limit"],
            "OomScoreAdj": process["oomScoreAdj"].as_i64().unwrap_or(0),
            "Sysctls": spec["linux"]["sysctl"],
        },
        "Mounts": mounts,
        "Config": {
            "Hostname": spec["hostname"],
            "Image": summary.image,
            "Cmd": process["args"],
            "Env": process["env"],
            "WorkingDir": process["cwd"],
            "Labels": facts.labels,
            "Tty": facts.tty,
            "OpenStdin": false,
        },
        "NetworkSettings": { "Ports": {}, "Networks": {} },
    });
    add_task(&node, &facts, &mut shown).await;
    Ok(engine::json(&shown))
}

/// Adds the data that managers have on the container's task: its settings, and when it began.
async fn add_task(node: &Node, facts: &ContainerFacts, shown: &mut Value) {
    let (Ok(cluster), Ok(id)) = (cluster_of(node).await, facts.id.parse::<TaskId>()) else {
        return;
    };
    let view = cluster.snapshot();
    let Some(task) = view.task(id) else { return };
    if let Some(revision) = view.revision(task.service, task.revision) {
        add_settings(shown, &revision.spec);
    }
    let began = task.status.ran_since;
    if shown["State"]["StartedAt"] == NEVER && began > Timestamp::ZERO {
        shown["State"]["StartedAt"] = json!(began.to_string());
    }
}

/// As it was asked for.
fn wanted_mount(mount: &MountFacts) -> Value {
    let source = if mount.kind == "volume" { &mount.name } else { &mount.source };
    json!({
        "Type": mount.kind, "Source": source, "Target": mount.target, "ReadOnly": !mount.writable,
    })
}

pub(crate) async fn logs(node: Arc<Node>, request: ApiRequest) -> Answer {
    let query = &request.query;
    let (stdout, stderr) = (query.flag("stdout"), query.flag("stderr"));
    if !stdout && !stderr {
        let message = "Bad parameters: you must choose at least one stream";
        return Err(Fault::new(ErrorCode::Invalid, message));
    }
    let facts = find(&node, &request.parameter)?;
    let moment = |name: &str| {
        let at = engine::moment(query, name, node.now())?;
        Ok::<_, Fault>((at != 0).then_some(Timestamp(at)))
    };
    let options = LogOptions {
        follow: query.flag("follow"),
        tail: match query.get("tail") {
            "" | "all" => None,
            _ => query.number("tail")?,
        },
        since: moment("since")?,
        until: moment("until")?,
    };
    let (timestamps, tty) = (query.flag("timestamps"), facts.tty && request.reads_terminals());
    let details = match query.flag("details") {
        true => details(&node, &facts).await,
        false => String::new(),
    };
    // A long line comes in pieces, and has one time.
    let mut begins = [true; 2];
    let lines = node.runtime.logs(&facts.id, options).filter_map(move |line| {
        let line = match line {
            Ok(line) => line,
            Err(error) => return ready(Some(Err(error))),
        };
        let (stream, wanted) = match line.stream {
            LogStream::Stdout => (Stream::Stdout, stdout),
            LogStream::Stderr => (Stream::Stderr, stderr),
        };
        let begin = &mut begins[usize::from(stream == Stream::Stderr)];
        let mut head = String::new();
        if timestamps && *begin {
            head = base::time::rfc3339_ns(line.at_ns) + " ";
        }
        if *begin {
            head += &details;
        }
        *begin = line.data.last() == Some(&b'\n');
        let written = engine::output(tty, stream, &[head.as_bytes(), &line.data]);
        ready(wanted.then_some(Ok(written)))
    });
    Ok(engine::stream(engine::output_kind(tty), lines))
}

/// The pairs before each line that the task's log options choose. Only managers know its options.
async fn details(node: &Node, facts: &ContainerFacts) -> String {
    let chosen = async {
        let view = cluster_of(node).await.ok()?.snapshot();
        let task = view.task(facts.id.parse().ok()?)?;
        Some(log_attributes(&view.revision(task.service, task.revision)?.spec))
    };
    let chosen = chosen.await.unwrap_or_default();
    log_details(chosen.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect())
}

pub(crate) async fn wait(node: Arc<Node>, request: ApiRequest) -> Answer {
    let facts = find(&node, &request.parameter)?;
    let condition = request.query.get("condition").to_owned();
    if !matches!(condition.as_str(), "" | "not-running" | "next-exit" | "removed") {
        let message = format!("invalid condition: \"{condition}\"");
        return Err(Fault::new(ErrorCode::Invalid, message));
    }
    // The head is sent at once: docker's command starts a container only after that.
    let ended = futures::stream::once(async move {
        let code = match node.runtime.wait(&facts.id).await {
            Ok(ContainerState::Exited(exit)) => exit.code,
            _ => LOST_CODE,
        };
        json!({ "StatusCode": code })
    });
    Ok(engine::lines(ended))
}

/// Of a container whose end nobody saw.
const LOST_CODE: i32 = 137;
/// Docker's.
const GRACE: Millis = Millis::from_secs(10);
/// Longer than anybody waits for a program's end.
const LONGEST: Millis = Millis::from_secs(365 * 86_400);

pub(crate) async fn kill(node: Arc<Node>, request: ApiRequest) -> Answer {
    let facts = find_running(&node, &request.parameter)?;
    let signal = match request.query.get("signal") {
        "" => "KILL",
        signal => signal,
    };
    let number = read_signal(signal)?;
    node.runtime.signal(&facts.id, number).await.map_err(|error| fault(&error))?;
    Ok(engine::no_content())
}

fn read_signal(name: &str) -> Result<i32, Fault> {
    let number = runtime::signal_number(name);
    number.ok_or_else(|| Fault::new(ErrorCode::Invalid, format!("invalid signal: {name}")))
}

/// The service starts another one, as docker's do.
pub(crate) async fn stop(node: Arc<Node>, request: ApiRequest) -> Answer {
    let facts = find(&node, &request.parameter)?;
    if !is_running(&facts.state) {
        let mut response = engine::no_content();
        *response.status_mut() = http::StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    let signal = match request.query.get("signal") {
        "" => None,
        name => Some(read_signal(name)?),
    };
    // Docker's clients write -1 for any length of time.
    let grace = match request.query.number::<i64>("t")? {
        None => GRACE,
        Some(seconds) => u64::try_from(seconds).map_or(LONGEST, Millis::from_secs).min(LONGEST),
    };
    if let Some(signal) = signal {
        node.runtime.signal(&facts.id, signal).await.map_err(|error| fault(&error))?;
        let ended = node.runtime.wait(&facts.id);
        if let Ok(ended) = tokio::time::timeout(grace.as_duration(), ended).await {
            return ended.map(|_| engine::no_content()).map_err(|error| fault(&error));
        }
    }
    let grace = if signal.is_some() { Millis(0) } else { grace };
    node.runtime.stop(&facts.id, grace).await.map_err(|error| fault(&error))?;
    Ok(engine::no_content())
}
