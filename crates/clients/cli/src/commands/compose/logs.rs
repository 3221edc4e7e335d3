//! `compose logs`: prints the output of a project's containers with their names, following restarts
//! and new containers.
//!
//! Each line is printed exactly once. Positions are timestamps from the daemon's clock.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use base::time::{format_rfc3339_ns, parse_rfc3339_ns};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Method;
use serde_json::Value as Json;
use types::ErrorCode;

use super::Services;
use super::context::{ComposeContext, Container, POLL_PERIOD, ProjectLoader};
use crate::commands::container::logs::Output;
use crate::commands::print_line;
use crate::commands::service_logs::{tail, time_param};
use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(super) struct Logs {
    /// Keep streaming logs until all containers have exited
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of each container's log
    #[arg(short = 'n', long, default_value = "all", value_name = "LINES")]
    tail: String,
    /// Show logs since a timestamp (2026-01-31T12:00:00) or a relative time (10m)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show logs before a timestamp or a relative time
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<String>,
    /// Only show the logs of this replica
    #[arg(long, value_name = "NUMBER")]
    index: Option<u64>,
    /// Short for --timestamps
    #[arg(short = 't')]
    times: bool,
    #[command(flatten)]
    look: Look,
    #[command(flatten)]
    services: Services,
}

#[derive(clap::Args, Clone, Copy, Debug)]
pub(super) struct Look {
    /// Show a timestamp on each line
    #[arg(long)]
    timestamps: bool,
    /// Do not prefix lines with container names
    #[arg(long)]
    no_log_prefix: bool,
    /// Do not use colors
    #[arg(long)]
    no_color: bool,
}

pub(super) struct Follower<'a> {
    context: &'a ComposeContext<'a>,
    look: Look,
    /// Services whose lines are printed.
    shown: BTreeSet<String>,
    index: Option<u64>,
    /// The query for a container that has no position yet.
    first_query: String,
    width: Cell<usize>,
    positions: RefCell<BTreeMap<String, Position>>,
}

#[derive(Clone, Default)]
struct Position {
    /// Time of the last line that was printed.
    line_ns: Option<u64>,
    /// `FinishedAt` of the last exit that was reported.
    end: Json,
}

pub(super) async fn run(at: ProjectLoader<'_>, args: &Logs) -> Result<(), CliError> {
    tail(&args.tail)?;
    let context = at.open(&args.services.names).await?;
    let look = Look { timestamps: args.times || args.look.timestamps, ..args.look };
    let mut follower = Follower::new(&context, look, context.selected.clone());
    let time = |name, text: &Option<String>| time_param(name, text.as_deref().unwrap_or_default());
    let since = time("since", &args.since)?;
    let until = time("until", &args.until)?;
    follower.index = args.index;
    follower.first_query = format!("tail={}{since}{until}", args.tail);
    if args.follow {
        return follower.follow(&Cell::new(true), &|_, _| ()).await;
    }
    for container in follower.containers().await? {
        follower.print(&container, "").await?;
    }
    Ok(())
}

impl<'a> Follower<'a> {
    fn new(context: &'a ComposeContext<'a>, look: Look, shown: BTreeSet<String>) -> Self {
        let (index, first_query, width, positions) = Default::default();
        Self { context, look, shown, index, first_query, width, positions }
    }

    /// Skips past output and exits.
    pub(super) async fn from_now(
        context: &'a ComposeContext<'a>,
        look: &Look,
        shown: BTreeSet<String>,
    ) -> Result<Self, CliError> {
        let this = Self::new(context, *look, shown);
        let info = context.get::<Json>("/info").await?;
        let line_ns = info["SystemTime"].as_str().and_then(parse_rfc3339_ns);
        for item in this.containers().await? {
            let end = context.get::<Json>(&item.path("/json")).await?["State"]["FinishedAt"].take();
            this.positions.borrow_mut().insert(item.0.id, Position { line_ns, end });
        }
        Ok(this)
    }

    async fn containers(&self) -> Result<Vec<Container>, CliError> {
        let mut all = self.context.containers().await?;
        all.retain(|item| self.index.is_none_or(|index| item.number() == index));
        self.width
            .set(all.iter().map(|item| self.name(item).len()).fold(self.width.get(), usize::max));
        Ok(all)
    }

    fn name<'c>(&self, container: &'c Container) -> &'c str {
        let short = container.name().strip_prefix(&self.context.project.scoped_name(&[""]));
        short.unwrap_or(container.name())
    }

    /// Prints until `may_end` is set and no shown container runs. `on_exit` gets service and code.
    pub(super) async fn follow(
        &self,
        may_end: &Cell<bool>,
        on_exit: &dyn Fn(&str, i32),
    ) -> Result<(), CliError> {
        let mut runs = FuturesUnordered::new();
        let mut busy = BTreeMap::new();
        let mut seen = BTreeMap::new();
        loop {
            let is_last = may_end.get();
            let all = self.containers().await?;
            for item in all.into_iter().filter(|item| item.0.state != "created") {
                let id = item.0.id.clone();
                if busy.contains_key(&id) {
                    continue;
                }
                // A short run may lie between two looks while services are being started.
                let is_at_rest = is_last && !item.is_active();
                if seen.insert(id.clone(), is_at_rest) != Some(true) || !is_at_rest {
                    busy.insert(
                        id.clone(),
                        self.shown.is_empty() || self.shown.contains(item.service()),
                    );
                    runs.push(async move { self.follow_run(&item, on_exit).await.map(|()| id) });
                }
            }
            if is_last && !busy.values().any(|is_shown| *is_shown) {
                return Ok(());
            }
            let mut pause = std::pin::pin!(tokio::time::sleep(POLL_PERIOD * 2));
            loop {
                tokio::select! {
                    biased;
                    () = &mut pause => break,
                    Some(id) = runs.next() => drop(busy.remove(&id?)),
                }
            }
        }
    }

    async fn follow_run(
        &self,
        item: &Container,
        on_exit: &dyn Fn(&str, i32),
    ) -> Result<(), CliError> {
        let is_shown = self.shown.contains(item.service());
        // Inspect first, so that all lines before an exit are printed before it is reported.
        let Some(shown) = self.context.find(&item.path("/json")).await? else { return Ok(()) };
        let state = &shown["State"];
        let has_ended = state["Status"] == "exited" || state["Status"] == "restarting";
        if is_shown {
            self.print(item, if has_ended { "" } else { "follow=1" }).await?;
        }
        let mut positions = self.positions.borrow_mut();
        let reported = &mut positions.entry(item.0.id.clone()).or_default().end;
        if has_ended && *reported != state["FinishedAt"] {
            reported.clone_from(&state["FinishedAt"]);
            if is_shown {
                print_line(format!("{} exited with code {}", self.name(item), state["ExitCode"]))?;
            }
            on_exit(item.service(), state["ExitCode"].as_i64().unwrap_or(1) as i32);
        }
        Ok(())
    }

    async fn print(&self, item: &Container, more: &str) -> Result<(), CliError> {
        let after = self.positions.borrow().get(&item.0.id).and_then(|position| position.line_ns);
        let query =
            after.map_or(self.first_query.clone(), |at| format!("since={}", format_rfc3339_ns(at)));
        let path = item.path(&format!("/logs?stdout=1&stderr=1&timestamps=1&{query}&{more}"));
        let printed = self.context.with_daemon(async |daemon| {
            let mut output = Output::open(daemon, Method::GET, &path).await?;
            let mut pending = [Vec::new(), Vec::new()];
            while let Some((stream, bytes)) = output.next().await? {
                let line = &mut pending[usize::from(stream == docker_api::StdStream::Stderr)];
                for part in bytes.split_inclusive(|byte| *byte == b'\n') {
                    line.extend(part);
                    if line.ends_with(b"\n") || line.len() > LINE_BYTES_MAX {
                        self.print_line(item, &std::mem::take(line), after)?;
                    }
                }
            }
            let mut rest = pending.iter().filter(|line| !line.is_empty());
            rest.try_for_each(|line| self.print_line(item, line, after))
        });
        match printed.await {
            // The container is gone, or keeps no logs.
            Err(CliError {
                code: Some(ErrorCode::NotFound | ErrorCode::Unimplemented), ..
            }) => Ok(()),
            result => result,
        }
    }

    fn print_line(
        &self,
        item: &Container,
        line: &[u8],
        after: Option<u64>,
    ) -> Result<(), CliError> {
        let mut text = line.strip_suffix(b"\n").unwrap_or(line);
        let head = text.split(|byte| *byte == b' ').next().unwrap_or_default();
        if let Some(at) = str::from_utf8(head).ok().and_then(parse_rfc3339_ns) {
            if Some(at) <= after {
                return Ok(());
            }
            self.positions.borrow_mut().entry(item.0.id.clone()).or_default().line_ns = Some(at);
            if !self.look.timestamps {
                text = text.get(head.len() + 1..).unwrap_or_default();
            }
        }
        let mut prefix = console::style(format!("{:1$}  | ", self.name(item), self.width.get()));
        if !self.look.no_color {
            let at = self.shown.iter().position(|name| name == item.service()).unwrap_or(0);
            prefix = prefix.color256(COLOURS[at % COLOURS.len()]);
        }
        let prefix = if self.look.no_log_prefix { String::new() } else { prefix.to_string() };
        Ok(std::io::stdout().write_all(&[prefix.as_bytes(), text, b"\n"].concat())?)
    }
}

/// Colours from the terminal's own palette, without red.
const COLOURS: [u8; 10] = [6, 3, 2, 5, 4, 14, 11, 10, 13, 12];
/// A longer line is printed in parts.
const LINE_BYTES_MAX: usize = 1 << 20;
