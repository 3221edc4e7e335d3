//! `shoal top` and `shoal stats`, for containers on any node. Containers are queried concurrently,
//! so a slow one delays no other.

use std::io::{IsTerminal, Write};

use docker_api::object::ContainerSummary;
use docker_api::object::stats::ContainerStats;
use docker_api::percent_encode;
use futures::future::join_all;
use serde::Deserialize;
use serde_json::json;

use super::{Failures, print, print_one};
use crate::args::{ListFormat, ReportFormat};
use crate::client::{Daemon, ListFilters};
use crate::error::CliError;
use crate::output::{ListLayout, Row, align, human, row_of};

#[derive(clap::Args, Debug)]
pub(crate) struct Top {
    #[command(flatten)]
    format: ReportFormat,
    /// A container, a task such as web.1, or a service that has one task
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// Options as for ps(1): -ef, aux, or -o with column names
    #[arg(value_name = "PS OPTION", trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Stats {
    #[command(flatten)]
    options: StatsOptions,
    /// Containers, or tasks such as web.1 [default: all running containers on this node]
    #[arg(value_name = "CONTAINER")]
    containers: Vec<String>,
}

/// Options that `compose stats` has too.
#[derive(clap::Args, Debug)]
pub(crate) struct StatsOptions {
    /// Include stopped containers
    #[arg(short, long)]
    all: bool,
    /// Do not truncate the output
    #[arg(long)]
    no_trunc: bool,
    /// Print one sample and exit
    #[arg(long)]
    pub(crate) no_stream: bool,
    /// Output format: `table`, `json`, a Go template, or `table TEMPLATE`
    #[arg(long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ProcessList {
    titles: Vec<String>,
    processes: Vec<Vec<String>>,
}

impl ProcessList {
    pub(super) async fn of(
        daemon: &mut Daemon,
        container: &str,
        options: &[String],
    ) -> Result<Self, CliError> {
        let options = percent_encode(&options.join(" "));
        daemon
            .get(&format!("/containers/{}/top?ps_args={options}", percent_encode(container)))
            .await
    }

    pub(super) fn print(&self, format: &ReportFormat, container: &str) -> Result<(), CliError> {
        if let Some(format) = &format.format {
            return self.processes.iter().try_for_each(|process| {
                let cells = self.titles.iter().cloned().zip(process.iter().cloned());
                let owner = ("Container".to_owned(), container.to_owned());
                print_one(format, &cells.chain([owner]).collect())
            });
        }

        let lines = std::iter::once(&self.titles).chain(&self.processes);
        let lines: Vec<String> = lines.map(|row| row.join("\t")).collect();
        print(&align(&lines))
    }
}

pub(super) async fn top(daemon: &mut Daemon, args: &Top) -> Result<(), CliError> {
    let listed = ProcessList::of(daemon, &args.container, &args.options).await?;
    listed.print(&args.format, &args.container)
}

const STATS: ListLayout = ListLayout {
    table: "{{.ID}}\t{{.Name}}\t{{.CPUPerc}}\t{{.MemUsage}}\t{{.MemPerc}}\t{{.NetIO}}\t\
            {{.BlockIO}}\t{{.PIDs}}",
    headers: &[
        ("Container", "CONTAINER"),
        ("ID", "CONTAINER ID"),
        ("Name", "NAME"),
        ("CPUPerc", "CPU %"),
        ("MemUsage", "MEM USAGE / LIMIT"),
        ("MemPerc", "MEM %"),
        ("NetIO", "NET I/O"),
        ("BlockIO", "BLOCK I/O"),
        ("PIDs", "PIDS"),
    ],
    id: "ID",
};

/// Moves the cursor above the previous output.
const CURSOR_HOME: &str = "\x1b[H\x1b[J";

pub(super) async fn stats(daemon: &mut Daemon, args: &Stats) -> Result<(), CliError> {
    show_stats(daemon, &args.options, &args.containers, &ListFilters::default()).await
}

/// Without `names`, shows the containers that match `filters`.
pub(super) async fn show_stats(
    daemon: &mut Daemon,
    args: &StatsOptions,
    names: &[String],
    filters: &ListFilters,
) -> Result<(), CliError> {
    let format = ListFormat { format: args.format.clone(), quiet: false };
    let over = !args.no_stream && std::io::stdout().is_terminal();
    loop {
        let mut names = names.to_vec();
        if names.is_empty() {
            let path = format!("/containers/json?all={}", args.all);
            let all: Vec<ContainerSummary> = daemon.list(&path, filters).await?;
            names.extend(all.into_iter().map(|container| container.id));
        }
        let (read, failures) = read_all(daemon, &names).await?;
        let rows: Vec<Row> =
            read.iter().map(|(name, stats)| row(name, stats, args.no_trunc)).collect();
        if over {
            print(CURSOR_HOME)?;
        }
        STATS.print(&format, &rows)?;
        std::io::stdout().flush()?;
        if args.no_stream || rows.is_empty() {
            return failures.finish();
        }
    }
}

/// Each takes a second, the time between its two readings.
async fn read_all(
    daemon: &mut Daemon,
    names: &[String],
) -> Result<(Vec<(String, ContainerStats)>, Failures), CliError> {
    let path = |name: &str| format!("/containers/{}/stats?stream=false", percent_encode(name));
    let mut read = Vec::new();
    let mut failures = Failures::default();
    for names in names.chunks(CONCURRENCY_MAX) {
        let ask = names.iter().map(async |name| {
            let mut beside = daemon.parallel().await?;
            Some(beside.get::<ContainerStats>(&path(name)).await)
        });
        for (name, response) in names.iter().zip(join_all(ask).await) {
            let response = match response {
                Some(response) => response,
                None => daemon.get(&path(name)).await,
            };
            read.extend(failures.collect(response).map(|stats| (name.clone(), stats)));
        }
    }
    Ok((read, failures))
}

const CONCURRENCY_MAX: usize = 64;

fn row(requested: &str, stats: &ContainerStats, in_full: bool) -> Row {
    let used = stats.memory_used();
    let limit = stats.memory_stats.limit;
    let share = if limit == 0 { 0.0 } else { 100.0 * used as f64 / limit as f64 };
    let both = |(a, b): (u64, u64)| format!("{} / {}", human::size(a), human::size(b));
    row_of(json!({
        "Container": requested,
        "ID": if in_full { stats.id.clone() } else { human::short_id(&stats.id) },
        "Name": stats.name.trim_start_matches('/'),
        "CPUPerc": format!("{:.2}%", stats.cpu_percent()),
        "MemUsage": format!("{} / {}", human::memory(used), human::memory(limit)),
        "MemPerc": format!("{share:.2}%"), "NetIO": both(stats.traffic()),
        "BlockIO": both(stats.disk()), "PIDs": stats.pids_stats.current.to_string(),
        "CPUPercent": stats.cpu_percent(), "MemUsageBytes": used, "MemLimitBytes": limit,
        "ReceivedBytes": stats.traffic().0, "SentBytes": stats.traffic().1,
        "ReadBytes": stats.disk().0, "WrittenBytes": stats.disk().1,
    }))
}
