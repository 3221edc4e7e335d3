//! `GET /containers/{id}/logs`, with Docker's options and framing.

use std::future::ready;
use std::sync::Arc;

use base::Timestamp;
use bytes::Bytes;
use docker_api::object::{log_attributes, log_details};
use docker_api::{ApiRequest, ApiResult, StdStream};
use futures::StreamExt;
use interfaces::runtime::{ContainerBackend, LogLine, LogOptions, LogStream};
use node::Node;
use runtime::ContainerInfo;
use standalone::ContainerSettings;
use types::{ErrorCode, Fault, LogDriver, TaskSpec};

use super::attach::exit_recorded;
use super::find;
use crate::attach::end_after;
use crate::server::cluster_of;

pub(crate) async fn get(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let query = &request.query;
    let stdout = query.flag("stdout");
    let stderr = query.flag("stderr");
    if !stdout && !stderr {
        let message = "Bad parameters: you must choose at least one stream";
        return Err(Fault::new(ErrorCode::Invalid, message));
    }
    let facts = find(&node, &request.parameter)?;
    let settings = node.containers.get(&facts.id).map(|container| container.settings());
    if settings.as_ref().is_some_and(|settings| settings.host.log_config.driver == "none") {
        let message = "configured logging driver does not support reading";
        return Err(Fault::new(ErrorCode::Unimplemented, message));
    }
    let moment = |name: &str| {
        let at = docker_api::time_param(query, name, node.now())?;
        Ok::<_, Fault>((at != 0).then_some(Timestamp(at)))
    };
    let mut options = LogOptions {
        follow: query.flag("follow"),
        tail: match query.get("tail") {
            "" | "all" => None,
            _ => query.number::<i64>("tail")?.and_then(|lines| u64::try_from(lines).ok()),
        },
        since: moment("since")?,
        until: moment("until")?,
        grep: None,
    };
    // Docker takes the tail first, and only then leaves out what is too late.
    let until = options.until.take_if(|_| options.tail.is_some());
    let is_in_time = move |line: &LogLine| until.is_none_or(|it| line.at_ns / 1_000_000 <= it.0);
    let timestamps = query.flag("timestamps");
    let tty = facts.tty;
    let details = match query.flag("details") {
        true => details(&node, &facts, settings.as_deref()).await,
        false => String::new(),
    };
    // A long line arrives in chunks, but gets only one timestamp.
    let mut begins = [true; 2];
    let lines = node.runtime.logs(&facts.id, options);
    let lines = lines.take_while(move |line| ready(line.as_ref().map_or(true, is_in_time)));
    let lines = lines.filter_map(move |line| {
        let line = match line {
            Ok(line) if line.stream == LogStream::Gap && !stderr => {
                LogLine { stream: LogStream::Stdout, ..line }
            }
            Ok(line) => line,
            Err(error) => return ready(Some(Err(error))),
        };
        let is_stderr = line.stream != LogStream::Stdout;
        let wanted = if is_stderr { stderr } else { stdout };
        let begin = &mut begins[usize::from(is_stderr)];
        let mut head = String::new();
        if timestamps && *begin {
            head = base::time::format_rfc3339_ns(line.at_ns) + " ";
        }
        if *begin {
            head += &details;
        }
        *begin = line.data.last() == Some(&b'\n');
        let written = frame_line(tty, &head, &line);
        ready(wanted.then_some(Ok(written)))
    });
    let exit = query.flag("follow").then(|| exit_recorded(&node, &facts));
    let lines = lines.chain(futures::stream::iter(exit).flat_map(end_after));
    Ok(docker_api::stream(docker_api::output_content_type(tty), lines))
}

/// Encodes a line for a client, with `head` before its text.
pub(crate) fn frame_line(is_raw: bool, head: &str, line: &LogLine) -> Bytes {
    let stream = match line.stream {
        LogStream::Stdout => StdStream::Stdout,
        LogStream::Stderr | LogStream::Gap => StdStream::Stderr,
    };
    docker_api::output(is_raw, stream, &[head.as_bytes(), &line.data])
}

/// The details that the log options select for each line. Only managers know a task's.
async fn details(
    node: &Node,
    facts: &ContainerInfo,
    settings: Option<&ContainerSettings>,
) -> String {
    let chosen = async {
        if let Some(ContainerSettings { config, host, .. }) = settings {
            let options = host.log_config.config.clone();
            let log_driver = Some(LogDriver { options, ..LogDriver::default() });
            let mut spec = TaskSpec { log_driver, ..TaskSpec::default() };
            spec.container.env = config.env.to_vec();
            spec.container.labels = config.labels.clone();
            let tag = host.log_config.config.get("tag");
            let tag = tag.and_then(|template| node.runtime.log_tag(&facts.id, template));
            let mut chosen = log_attributes(&spec);
            chosen.extend(tag.map(|tag| ("tag".to_owned(), tag)));
            return Some(chosen);
        }
        let view = cluster_of(node).await.ok()?.snapshot();
        let task = view.task(facts.id.parse().ok()?)?;
        Some(log_attributes(&view.revision(task.service, task.revision)?.spec))
    };
    let chosen = chosen.await.unwrap_or_default();
    log_details(chosen.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect())
}
