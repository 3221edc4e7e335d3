//! `shoal service logs`, and the time formats of `--since`. Log bytes are written unchanged.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::{Duration, Instant};

use base::{Millis, Timestamp};
use bytes::Bytes;
use docker_api::{LogPosition, Query, StdStream, StreamDemuxer, percent_encode};
use http::{Method, Response};
use types::ErrorCode;

use super::now;
use crate::client::{Daemon, next_chunk, request};
use crate::error::CliError;
use crate::output::human;

#[derive(clap::Args, Debug)]
pub(crate) struct Logs {
    #[command(flatten)]
    pub(crate) options: LogOptions,
    /// Names or IDs of services or tasks
    #[arg(value_name = "SERVICE|TASK", required = true)]
    pub(crate) targets: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct LogOptions {
    /// Show the labels and variables that the log options add to each line
    #[arg(long)]
    pub(crate) details: bool,
    /// Keep streaming new log lines
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Show only the lines that match a regular expression; start it with (?i) to ignore case
    #[arg(
        long,
        value_name = "PATTERN",
        default_value = "",
        hide_default_value = true,
        allow_hyphen_values = true
    )]
    pub(crate) grep: String,
    /// Show IDs instead of names
    #[arg(long)]
    pub(crate) no_resolve: bool,
    /// Do not show task IDs
    #[arg(long)]
    pub(crate) no_task_ids: bool,
    /// Do not truncate the output
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Print only the log lines, without task and node prefixes
    #[arg(long)]
    pub(crate) raw: bool,
    /// Show logs since a timestamp (2026-01-31T12:00:00) or a relative time (10m)
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    pub(crate) since: String,
    /// Number of lines to show from the end of each task's log, or all
    #[arg(short = 'n', long, value_name = "N", default_value = "all")]
    pub(crate) tail: String,
    /// Show a timestamp on each line
    #[arg(short, long)]
    pub(crate) timestamps: bool,
    /// Show logs up to a timestamp (2026-01-31T12:00:00) or a relative time (10m)
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    pub(crate) until: Option<String>,
}

pub(super) async fn run(daemon: &mut Daemon, args: &Logs) -> Result<(), CliError> {
    let mut tail = tail(&args.options.tail)?;
    let started = now();
    let mut since = parse_time("since", &args.options.since, started)?;
    let until = time_param("until", args.options.until.as_deref().unwrap_or_default())?;
    let mut printer = Printer { args, widest: 0, positions: BTreeMap::new(), attempt: 0 };
    let mut lost: Option<Instant> = None;
    let mut was_answered = false;
    loop {
        let path = path(args, tail, since) + &until;
        let ended =
            match daemon.send(request(Method::GET, &path, docker_api::Body::default())?).await {
                Ok(response) => {
                    was_answered = true;
                    printer.print_all(response, &mut lost).await
                }
                Err(error) => Err(error),
            };
        let Err(error) = ended else { return Ok(()) };
        // The lines pass through the leader, so resume with the next one.
        let is_passing = error.is_disconnected
            || !matches!(
                error.code,
                None | Some(ErrorCode::Invalid | ErrorCode::NotFound | ErrorCode::Unauthenticated)
            );
        let is_first_failure = lost.is_none();
        let waited = lost.get_or_insert_with(Instant::now).elapsed();
        if !args.options.follow || !was_answered || !is_passing || waited > LEADER_WAIT_MAX {
            return Err(error);
        }
        tokio::time::sleep(LEADER_POLL).await;
        // A remote connection is reopened only once, because ssh may prompt the user.
        if is_first_failure
            && error.is_disconnected
            && let Ok(reopened) = daemon.reconnect().await
        {
            *daemon = reopened;
        }
        printer.attempt += 1;
        // `--tail` only applies to the first request. After that, every new line is wanted.
        if tail.take().is_some() {
            since = since.max(started);
        }
        if let Some(newest) = printer.positions.values().map(LogPosition::at_ns).max() {
            since = since.max(Timestamp((newest / 1_000_000).saturating_sub(OVERLAP.0)));
        }
    }
}

fn path(args: &Logs, tail: Option<u64>, since: Timestamp) -> String {
    let targets = args.targets.iter().map(|target| format!("&target={}", percent_encode(target)));
    let tail = tail.map_or_else(|| "all".to_owned(), |lines| lines.to_string());
    format!(
        "/shoal/logs?stdout=1&stderr=1&timestamps=1&details=1&follow={}&tail={tail}\
         &since={}&grep={}{}",
        args.options.follow,
        seconds(since.0),
        percent_encode(&args.options.grep),
        targets.collect::<String>()
    )
}

/// A line, and who wrote it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LogLine {
    at_ns: u64,
    task: String,
    service: String,
    node: String,
    task_name: String,
    node_name: String,
    /// The details that come from the log options, as `a=1,b=2`.
    attributes: String,
    text: Bytes,
}

impl LogLine {
    /// Parses `TIME DETAILS TEXT`. The details are pairs such as `shoal.task.name=web.1`.
    fn parse(frame: &Bytes) -> Option<Self> {
        let space = |from: usize| Some(from + frame[from..].iter().position(|byte| *byte == b' ')?);
        let time = space(0)?;
        let details = space(time + 1)?;
        let word = |from: usize, to: usize| std::str::from_utf8(&frame[from..to]).ok();
        let pairs = Query::parse(&word(time + 1, details)?.replace(',', "&"));
        let of = |key: &str| pairs.get(key).to_owned();
        let attributes = word(time + 1, details)?
            .split(',')
            .filter(|pair| !SOURCE_DETAILS.contains(&pair.split('=').next().unwrap_or_default()));
        Some(Self {
            at_ns: base::time::parse_rfc3339_ns(word(0, time)?)?,
            task: of("com.docker.swarm.task.id"),
            service: of("com.docker.swarm.service.id"),
            node: of("com.docker.swarm.node.id"),
            task_name: of("shoal.task.name"),
            node_name: of("shoal.node.name"),
            attributes: attributes.collect::<Vec<_>>().join(","),
            text: frame.slice(details + 1..),
        })
    }
}

/// Prints each line once, even if it is received twice.
struct Printer<'a> {
    args: &'a Logs,
    widest: usize,
    /// By task.
    positions: BTreeMap<String, LogPosition>,
    /// How often the logs have been requested again.
    attempt: u32,
}

impl Printer<'_> {
    async fn print_all(
        &mut self,
        response: Response<docker_api::Body>,
        lost: &mut Option<Instant>,
    ) -> Result<(), CliError> {
        if !self.args.options.grep.is_empty() && !response.headers().contains_key("shoal-searches")
        {
            return Err(CliError::failed("--grep: the leader runs 0.5, which can't search logs"));
        }
        let mut body = response.into_body();
        let mut frames = StreamDemuxer::default();
        let mut has_gap = false;
        while let Some(bytes) = next_chunk(&mut body).await? {
            frames.push(&bytes);
            let broken = |_| CliError::invalid_response(&"the stream is not in the log format");
            while let Some((stream, frame)) = frames.next_frame().map_err(broken)? {
                if stream == StdStream::System {
                    let text = String::from_utf8_lossy(&frame);
                    // As in Docker, this ends the log.
                    if let Some(reason) = text.strip_prefix("Error grabbing logs: ") {
                        return Err(CliError::failed(reason.trim_end()));
                    }
                    eprintln!("WARNING: {text}");
                    has_gap = true;
                } else if let Some(line) = LogLine::parse(&frame) {
                    *lost = None;
                    self.print(&line, stream)?;
                }
            }
        }
        // A follower gets a node's lines once that node is back.
        match has_gap && !self.args.options.follow {
            true => Err(CliError::failed("the logs are incomplete")),
            false => Ok(()),
        }
    }

    fn print(&mut self, line: &LogLine, stream: StdStream) -> Result<(), CliError> {
        let place = self.positions.entry(line.task.clone()).or_default();
        if !place.is_new(self.attempt, line.at_ns) {
            return Ok(());
        }
        let mut bytes = line_prefix(line, self.args, &mut self.widest).into_bytes();
        bytes.extend_from_slice(&line.text);
        if bytes.last() != Some(&b'\n') {
            bytes.push(b'\n');
        }
        let mut out = std::io::stdout();
        let mut err = std::io::stderr();
        let stream: &mut dyn Write = if stream == StdStream::Stderr { &mut err } else { &mut out };
        stream.write_all(&bytes)?;
        stream.flush()?;
        Ok(())
    }
}

/// `web.1.hgh62r83yrec@node1    | `, and the time before it when asked for.
fn line_prefix(line: &LogLine, args: &Logs, widest: &mut usize) -> String {
    let mut text = String::new();
    if args.options.timestamps {
        text.push_str(&base::time::format_rfc3339_ns(line.at_ns));
        text.push(' ');
    }
    let details =
        if args.options.details { format!("{} ", line.attributes) } else { String::new() };
    if args.options.raw {
        return text + &details;
    }
    let mut name = if args.options.no_resolve || line.task_name.is_empty() {
        let slot = line.task_name.rsplit('.').next().unwrap_or_default();
        format!("{}.{slot}", line.service)
    } else {
        line.task_name.clone()
    };
    if !args.options.no_task_ids {
        let task =
            if args.options.no_trunc { line.task.clone() } else { human::short_id(&line.task) };
        name = format!("{name}.{task}");
    }
    let is_unnamed = args.options.no_resolve || line.node_name.is_empty();
    let node = if is_unnamed { &line.node } else { &line.node_name };
    let name = format!("{name}@{node}");
    *widest = (*widest).max(name.chars().count());
    format!("{text}{name:<width$}    | {details}", width = *widest)
}

/// The details that say who wrote a line.
const SOURCE_DETAILS: [&str; 5] = [
    "com.docker.swarm.node.id",
    "com.docker.swarm.service.id",
    "com.docker.swarm.task.id",
    "shoal.node.name",
    "shoal.task.name",
];
/// How long lines that are followed may be without a leader that carries them.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(60);
const LEADER_POLL: Duration = Duration::from_millis(500);
/// After a reconnect, this much of the past is requested again, because lines of different tasks
/// arrive out of order and those of a node that was down arrive late.
const OVERLAP: Millis = Millis::from_secs(120);

/// Returns `&NAME=…` for a query, or nothing for an empty text.
pub(super) fn time_param(name: &str, text: &str) -> Result<String, CliError> {
    let Timestamp(at) = parse_time(name, text, now())?;
    Ok(if text.is_empty() { String::new() } else { format!("&{name}={}", seconds(at)) })
}

/// As Docker's API takes it.
fn seconds(at_ms: u64) -> String {
    format!("{}.{:03}", at_ms / 1_000, at_ms % 1_000)
}

pub(super) fn tail(text: &str) -> Result<Option<u64>, CliError> {
    if text == "all" {
        return Ok(None);
    }
    let wrong = || CliError::usage("--tail", format!("`{text}`: use a number of lines, or all"));
    text.parse().map(Some).map_err(|_| wrong())
}

/// Parses a duration before now, Unix seconds, or a date.
pub(super) fn parse_time(name: &str, text: &str, now: Timestamp) -> Result<Timestamp, CliError> {
    types::parse_time(text, now).ok_or_else(|| {
        CliError::usage(&format!("--{name}"), format!("`{text}` is not a valid time"))
            .hint("use a value such as 10m, or 2026-01-31T12:00:00Z")
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Args, Command};
    use crate::commands::service::Command as Service;

    fn args(flags: &str) -> Logs {
        let line = format!("shoal service logs {flags} web");
        let args = Args::try_parse_from(line.split_whitespace()).unwrap();
        let Command::Service(Service::Logs(logs)) = args.command else { panic!("not logs") };
        logs
    }

    fn line() -> LogLine {
        let id = base::Id::from_u128(u128::MAX).unwrap().to_string();
        LogLine {
            task: id.clone(),
            node: id.clone(),
            service: id,
            task_name: "web.1".into(),
            node_name: "node1".into(),
            at_ns: 1_795_373_999_123_456_789,
            attributes: "tier=front".into(),
            text: Bytes::new(),
        }
    }

    #[test]
    fn a_frame_is_a_line_with_its_writer() {
        let frame = "2026-11-22T18:59:59.123456789Z com.docker.swarm.task.id=t,\
                     shoal.task.name=web.1,shoal.node.name=a%2Cb,tier=front two words \n";
        let line = LogLine::parse(&Bytes::from(frame)).unwrap();
        assert_eq!((line.at_ns, line.task.as_str()), (1_795_373_999_123_456_789, "t"));
        assert_eq!((line.task_name.as_str(), line.node_name.as_str()), ("web.1", "a,b"));
        assert_eq!(line.attributes, "tier=front");
        assert_eq!(line.text, "two words \n");
        for broken in ["", "x", "x y", "no-time a=b text"] {
            assert_eq!(LogLine::parse(&Bytes::from(broken)), None, "{broken}");
        }
    }

    #[test]
    fn lines_are_prefixed_as_dockers() {
        for (flags, expected) in [
            ("", "web.1.f5lxx1zz5pno@node1    | "),
            ("--no-task-ids", "web.1@node1    | "),
            ("--raw", ""),
            ("--details --no-task-ids", "web.1@node1    | tier=front "),
            ("--raw -t", "2026-11-22T18:59:59.123456789Z "),
            ("--no-task-ids -t", "2026-11-22T18:59:59.123456789Z web.1@node1    | "),
            ("--no-trunc", "web.1.f5lxx1zz5pnorynqglhzmsp33@node1    | "),
        ] {
            assert_eq!(line_prefix(&line(), &args(flags), &mut 0), expected, "{flags}");
        }
    }

    #[test]
    fn times() {
        let now = Timestamp(1_000_000);
        for (text, millis) in [
            ("", 0),
            ("10s", 990_000),
            ("60", 60_000),
            ("60.5", 60_500),
            ("60.123456789", 60_123),
            ("1970-01-02Z", 86_400_000),
            ("1970-01-01T10", 36_000_000),
            ("1970-01-02", 86_400_000),
            ("2026-11-22T18:59:59Z", 1_795_373_999_000),
            ("2026-11-22T19:59:59.5+01:00", 1_795_373_999_500),
            ("2000-02-29T00:00:00", 951_782_400_000),
            ("2026-11-22T17:59-01:00", 1_795_373_940_000),
            ("1970-1-2T0:0:1", 86_401_000),
            ("9999-12-31", 253_402_214_400_000),
        ] {
            assert_eq!(parse_time("since", text, now), Ok(Timestamp(millis)), "{text}");
        }
        for text in
            ["yesterday", "2026-13-01", "2026-02-31", "1969-12-31", "2026-01-01T25:00:00", "-5s"]
        {
            assert!(parse_time("since", text, now).is_err(), "{text}");
        }
        assert_eq!((tail("all"), tail("3")), (Ok(None), Ok(Some(3))));
        assert!(tail("-1").is_err());
    }
}
