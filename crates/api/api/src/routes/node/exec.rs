//! `/exec`, and the `exec` and `resize` routes of `/containers`. Every command that a client starts
//! is logged.

use std::sync::Arc;

use docker_api::object::container_id_for_name;
use docker_api::{ApiRequest, ApiResult};
use interfaces::runtime::{ContainerState, RuntimeError};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::{AttachOptions, ExecConfig, InputWriter, OutputReader};
use serde::Deserialize;
use serde_json::json;
use types::{ErrorCode, Fault};

use super::containers::{find, find_running, is_named, refuse_paused};
use super::set_object_name;
use crate::attach::{self, DetachKeys, OnDisconnect};

/// `true` if the container or exec that a path names is on this node. A service with that name
/// takes precedence over an ID prefix.
pub(crate) fn is_local(
    node: &Node,
    path: &str,
    name: &str,
    is_service: impl Fn(&str) -> bool,
) -> bool {
    if path.starts_with("/exec/") {
        return node.runtime.inspect_exec(name).is_ok();
    }
    match find(node, name) {
        Ok(found) => is_named(&found, name) || !is_service(name),
        Err(fault) => fault.code != ErrorCode::NotFound && !is_service(name),
    }
}

/// Program that is to be run and its settings, with Docker's field names.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExecRequest {
    cmd: Vec<String>,
    env: Vec<String>,
    working_dir: String,
    user: String,
    tty: bool,
    attach_stdin: bool,
    attach_stdout: Option<bool>,
    attach_stderr: Option<bool>,
    privileged: bool,
    console_size: Option<(u16, u16)>,
    detach_keys: String,
}

pub(crate) async fn create(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let wanted: ExecRequest = request.json().await?;
    let facts = find_running(&node, &request.parameter)?;
    refuse_paused(&facts, "exec")?;
    let action = action("exec_create", &wanted.cmd);
    DetachKeys::parse(&wanted.detach_keys)?;
    // A command that was quoted by mistake has its arguments and variables in the first word.
    let program = wanted.cmd.first().and_then(|it| it.split([' ', '=']).next()).unwrap_or_default();
    set_object_name(&request, &format!("{}: {program}", facts.name));
    if !wanted.user.is_empty() {
        node.runtime.check_user(&facts.id, &wanted.user).await.or_fault(FaultStyle::Bare)?;
    }
    let config = ExecConfig {
        args: wanted.cmd,
        env: wanted.env,
        workdir: wanted.working_dir,
        user: wanted.user,
        tty: wanted.tty,
        stdin: wanted.attach_stdin,
        without_stdout: wanted.attach_stdout == Some(false),
        without_stderr: wanted.attach_stderr == Some(false),
        privileged: wanted.privileged,
        window: wanted.console_size,
        detach_keys: wanted.detach_keys,
    };
    let id = node.runtime.create_exec(&facts.id, config).or_fault(FaultStyle::Node)?;
    node.events.container(&facts, &action, &[("execID", &id)]);
    Ok(docker_api::created(&json!({ "Id": id })))
}

/// The action of an event, which holds the command line.
fn action(word: &str, args: &[String]) -> String {
    let program = args.first().map_or("", String::as_str);
    format!("{word}: {program} {}", args.get(1..).unwrap_or_default().join(" "))
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Start {
    detach: bool,
    tty: bool,
    console_size: Option<(u16, u16)>,
}

pub(crate) async fn start(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let start: Start = request.json().await?;
    let facts = node.runtime.inspect_exec(&request.parameter).map_err(|_| no_exec(&request))?;
    if facts.state != ContainerState::Created {
        let message = format!("exec command {} has already run", facts.id);
        return Err(Fault::new(ErrorCode::Conflict, message));
    }
    let container = find_running(&node, &facts.container)?;
    refuse_paused(&container, "exec")?;
    let action = action("exec_start", &facts.config.args);
    node.events.container(&container, &action, &[("execID", &facts.id)]);
    let wanted = AttachOptions {
        stdin: facts.config.stdin,
        stdout: !facts.config.without_stdout,
        stderr: !facts.config.without_stderr,
        recent: true,
        lossless: true,
    };
    let runtime = node.runtime.clone();
    if let Some((rows, columns)) = start.console_size {
        runtime.set_exec_window(&facts.id, rows, columns);
    }
    if start.detach {
        runtime.start_exec(&facts.id, None).await.map_err(|error| match error {
            RuntimeError::NotExecutable { .. } => {
                Fault::new(ErrorCode::Invalid, format!("{NOT_STARTED}: {error}"))
                    .cause(FaultStyle::Node.fault(error).cause)
            }
            error => FaultStyle::Node.fault(error),
        })?;
        return Ok(docker_api::empty());
    }
    let tty = facts.config.tty;
    let keys = if tty { DetachKeys::parse(&facts.config.detach_keys)? } else { DetachKeys::none() };
    let id = facts.id.clone();
    // A client that doesn't repeat `Tty` expects frames, even from a terminal.
    let tty = tty && start.tty;
    let started = runtime.start_exec(&id, Some(wanted)).await;
    let abandoned = match container.standalone {
        // As with dockerd: Docker's command keeps the detach keys to itself, and just leaves.
        true => OnDisconnect::KeepRunning,
        false => OnDisconnect::HangUp { typed_into: facts.config.stdin },
    };
    respond(request.hijack_for_input(facts.config.stdin), started, tty, (keys, abandoned))
}

/// Sends the streams to the client. As in Docker, a command that can't be run reports that in its
/// output.
fn respond(
    hijack: Option<docker_api::Hijack>,
    started: Result<Option<(OutputReader, InputWriter)>, RuntimeError>,
    tty: bool,
    (keys, abandoned): (DetachKeys, OnDisconnect),
) -> ApiResult {
    let kind = docker_api::output_content_type(tty);
    let streams = match started {
        Ok(Some(streams)) => streams,
        Ok(None) => return Ok(docker_api::empty()),
        Err(error @ RuntimeError::NotExecutable { .. }) => {
            let text = format!("{NOT_STARTED}: {error}\r\n");
            let bytes = match tty {
                true => bytes::Bytes::from(text),
                false => docker_api::frame(docker_api::StdStream::Stdout, &[text.as_bytes()]),
            };
            let Some(hijack) = hijack else {
                let once = futures::stream::iter([Ok::<_, std::convert::Infallible>(bytes)]);
                return Ok(docker_api::stream(kind, once));
            };
            let (response, taken) = hijack.accept(kind);
            tokio::spawn(async move {
                if let Some(mut client) = taken.await {
                    let _ = tokio::io::AsyncWriteExt::write_all(&mut client, &bytes).await;
                    let _ = tokio::io::AsyncWriteExt::shutdown(&mut client).await;
                }
            });
            return Ok(response);
        }
        Err(error) => return Err(FaultStyle::Node.fault(error)),
    };
    let Some(hijack) = hijack else {
        return Ok(docker_api::stream(kind, attach::output(streams, tty)));
    };
    let (response, taken) = hijack.accept(kind);
    tokio::spawn(async move {
        if let Some(client) = taken.await {
            attach::attach_client(client, streams, tty, keys, abandoned, async {}).await;
        }
    });
    Ok(response)
}

pub(crate) async fn get(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let facts = node.runtime.inspect_exec(&request.parameter).map_err(|_| no_exec(&request))?;
    let (running, pid, code) = match &facts.state {
        ContainerState::Running { pid, .. } => (true, *pid, None),
        ContainerState::Exited(exit) => (false, 0, Some(exit.code)),
        ContainerState::Created => (false, 0, None),
        ContainerState::Lost => (false, 0, Some(137)),
    };
    let container = container_id_for_name(&facts.container);
    let config = &facts.config;
    let (entrypoint, arguments) = config.args.split_first().unwrap_or((&facts.id, &[]));
    Ok(docker_api::json(&json!({
        "ID": facts.id,
        "Running": running,
        "ExitCode": code,
        "ProcessConfig": {
            "tty": config.tty,
            "entrypoint": entrypoint,
            "arguments": arguments,
            "privileged": config.privileged,
            "user": config.user,
        },
        "OpenStdin": config.stdin,
        "OpenStderr": !config.without_stderr,
        "OpenStdout": !config.without_stdout,
        "CanRemove": false,
        "ContainerID": container,
        "DetachKeys": "",
        "Pid": pid,
    })))
}

fn no_exec(request: &ApiRequest) -> Fault {
    Fault::new(ErrorCode::NotFound, format!("No such exec instance: {}", request.parameter))
}

fn window(request: &ApiRequest) -> Result<(u16, u16), Fault> {
    let number = |name: &str| {
        let found = request.query.number::<u16>(name)?;
        found.ok_or_else(|| Fault::invalid(name, "specify the terminal's height and width"))
    };
    Ok((number("h")?, number("w")?))
}

pub(crate) async fn resize(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let (rows, columns) = window(&request)?;
    let resized = node.runtime.resize_exec(&request.parameter, rows, columns).await;
    resized.or_fault(FaultStyle::Node)?;
    Ok(docker_api::empty())
}

pub(crate) async fn resize_container(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let (rows, columns) = window(&request)?;
    let facts = find_running(&node, &request.parameter)?;
    node.runtime.resize(&facts.id, rows, columns).await.or_fault(FaultStyle::Node)?;
    let height = rows.to_string();
    let width = columns.to_string();
    node.events.container(&facts, "resize", &[("height", &height), ("width", &width)]);
    Ok(docker_api::empty())
}

/// Docker's prefix for the reason.
const NOT_STARTED: &str = "OCI runtime exec failed: exec failed: unable to start container process";
