//! Service and task logs in Docker's format. The response headers are sent before the first line is
//! available.

use std::collections::BTreeMap;
use std::future::ready;

use bytes::Bytes;
use docker_api::object::{log_attributes, log_details};
use docker_api::{ApiRequest, ApiResult, StdStream, frame};
use futures::StreamExt;
use manager::ClusterRequest;
use manager::api::{LogItem, LogReach, LogRequest, TaskLine, find};
use state::Snapshot;
use types::{ErrorCode, Fault, TaskId};

pub(crate) async fn service_logs(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    let form = LogFormat { tty: service.spec.task.container.tty, ..LogFormat::parse(&request)? };
    let id = service.id.to_string();
    logs(cluster, request, vec![id], form).await
}

pub(crate) async fn task_logs(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let task = find::task(&cluster.view, &request.parameter)?;
    let revision = cluster.view.revision(task.service, task.revision);
    let tty = revision.is_some_and(|revision| revision.spec.container.tty);
    let form = LogFormat { tty, ..LogFormat::parse(&request)? };
    let id = task.id.to_string();
    logs(cluster, request, vec![id], form).await
}

/// The logs of several services and tasks, with names on each line. Warnings about missing lines go
/// to the system stream.
pub(crate) async fn combined_logs(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let targets: Vec<String> = request.query.all("target").map(str::to_owned).collect();
    if targets.is_empty() {
        return Err(Fault::new(
            ErrorCode::Invalid,
            "specify a service or task with the target parameter",
        ));
    }
    let form = LogFormat { names: true, ..LogFormat::parse(&request)? };
    logs(cluster, request, targets, form).await
}

/// Format of the log lines that a client asks for: streams, timestamps and details.
#[derive(Clone, Copy, Default)]
struct LogFormat {
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    details: bool,
    /// Names among the details, and warnings.
    names: bool,
    /// Terminal output is sent without frames, as Docker does.
    tty: bool,
}

impl LogFormat {
    fn parse(request: &ApiRequest) -> Result<Self, Fault> {
        let flag = |name| request.query.flag(name);
        let stdout = flag("stdout");
        let stderr = flag("stderr");
        if !stdout && !stderr {
            let message = "Bad parameters: you must choose at least one stream";
            return Err(Fault::new(ErrorCode::Invalid, message));
        }
        let timestamps = flag("timestamps");
        let details = flag("details");
        Ok(Self { stdout, stderr, timestamps, details, names: false, tty: false })
    }
}

async fn logs(
    cluster_request: ClusterRequest,
    request: ApiRequest,
    targets: Vec<String>,
    form: LogFormat,
) -> ApiResult {
    let query = &request.query;
    let tail = match query.get("tail") {
        "" | "all" => None,
        _ => query.number("tail")?,
    };
    let grep = query.get("grep").to_owned();
    runtime::LogPattern::new(&grep)?;
    let wanted = LogRequest {
        targets,
        grep,
        reach: if form.names { LogReach::FormerTasks } else { LogReach::History },
        follow: query.flag("follow"),
        tail,
        since: docker_api::time_param(query, "since", cluster_request.api.now())?,
        until: docker_api::time_param(query, "until", cluster_request.api.now())?,
    };
    let follows = wanted.follow;
    let items = cluster_request.logs(wanted).await?;
    let cluster = cluster_request.api;
    let mut attributes = Attributes::new();
    let mut first_gap = None;
    let with_end = items.map(Some).chain(futures::stream::iter([None]));
    let frames = with_end.filter_map(move |item| {
        ready(match item {
            Some(Ok(LogItem::Line(line))) => {
                let own = match form.details {
                    true => attributes_of(&mut attributes, || cluster.snapshot(), &line),
                    false => &[],
                };
                encode_line(form, &line, own).map(Ok)
            }
            Some(Ok(LogItem::Warning(text))) if form.names => {
                Some(Ok(frame(StdStream::System, &[text.as_bytes()])))
            }
            // Docker's clients fail at such a frame, so it has to come after all lines.
            Some(Ok(LogItem::Warning(text))) => {
                tracing::warn!(text, "logs are incomplete");
                first_gap.get_or_insert(text);
                None
            }
            // This is a limit. Any other fault breaks the stream, so that its reader resumes.
            Some(Err(fault)) if fault.code == ErrorCode::FailedPrecondition => {
                first_gap = None;
                Some(Ok(failure(form, &fault)))
            }
            Some(Err(fault)) => Some(Err(fault)),
            None => {
                let gap = first_gap.take().filter(|_| !follows);
                gap.map(|gap| Ok(failure(form, &format_args!("incomplete log stream: {gap}"))))
            }
        })
    });
    let mut response = docker_api::stream(docker_api::output_content_type(form.tty), frames);
    // A leader of release 0.5 ignores `grep`, which a client has to notice.
    response.headers_mut().insert("shoal-searches", http::HeaderValue::from_static("1"));
    Ok(response)
}

fn failure(form: LogFormat, reason: &dyn std::fmt::Display) -> Bytes {
    let text = format!("Error grabbing logs: {reason}\n");
    docker_api::output(form.tty, StdStream::System, &[text.as_bytes()])
}

/// Pairs that a task's log options add to the details of its lines.
type Attributes = BTreeMap<TaskId, Vec<(String, String)>>;

fn attributes_of<'a>(
    known: &'a mut Attributes,
    view: impl FnOnce() -> Snapshot,
    line: &TaskLine,
) -> &'a [(String, String)] {
    known.entry(line.task).or_insert_with(|| {
        let view = view();
        let task = view.task(line.task);
        let revision = task.and_then(|task| view.revision(task.service, task.revision));
        revision.map(|revision| log_attributes(&revision.spec)).unwrap_or_default()
    })
}

fn encode_line(form: LogFormat, line: &TaskLine, attributes: &[(String, String)]) -> Option<Bytes> {
    let (stream, wanted) = match line.stderr {
        _ if line.is_gap && !form.stderr => (StdStream::Stdout, true),
        true => (StdStream::Stderr, form.stderr),
        false => (StdStream::Stdout, form.stdout),
    };
    if !wanted {
        return None;
    }
    let mut head = String::new();
    if form.timestamps {
        head = base::time::format_rfc3339_ns(line.at_ns) + " ";
    }
    if form.details {
        let node = line.node.to_string();
        let service = line.service.to_string();
        let task = line.task.to_string();
        let mut pairs = vec![
            ("com.docker.swarm.node.id", node.as_str()),
            ("com.docker.swarm.service.id", &service),
            ("com.docker.swarm.task.id", &task),
        ];
        if form.names {
            pairs.extend([
                ("shoal.node.name", line.node_name.as_str()),
                ("shoal.task.name", &line.task_name),
            ]);
        }
        pairs.extend(attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        head += &log_details(pairs);
    }
    Some(docker_api::output(form.tty, stream, &[head.as_bytes(), &line.data]))
}

#[cfg(test)]
mod tests {
    use base::Id;
    use types::{NodeId, ServiceId};

    use super::*;

    #[test]
    fn a_line_has_the_details_that_dockers_command_reads() {
        let id = |number| Id::from_u128(number).unwrap();
        let line = TaskLine {
            task: TaskId(id(1)),
            task_name: String::new(),
            node: NodeId(id(2)),
            node_name: String::new(),
            service: ServiceId(id(3)),
            stderr: false,
            is_gap: false,
            at_ns: 1_000_000_001,
            data: "hello\n".into(),
        };
        let form =
            LogFormat { stdout: true, timestamps: true, details: true, ..LogFormat::default() };
        let frame = encode_line(form, &line, &[]).unwrap();
        let text = std::str::from_utf8(&frame[8..]).unwrap();
        assert_eq!(
            text,
            "1970-01-01T00:00:01.000000001Z \
             com.docker.swarm.node.id=0000000000000000000000002,\
             com.docker.swarm.service.id=0000000000000000000000003,\
             com.docker.swarm.task.id=0000000000000000000000001 hello\n"
        );
        let attributes = [("a".to_owned(), "b c".to_owned())];
        let plain = LogFormat { timestamps: false, tty: true, ..form };
        let text = encode_line(plain, &line, &attributes).unwrap();
        assert!(text.starts_with(b"a=b%20c,com.docker.swarm.node.id="), "no frame, and sorted");
        assert_eq!(encode_line(form, &TaskLine { stderr: true, ..line }, &[]), None);
    }
}
