//! Runs the benchmarks, prints Shoal's results next to those of the programs it is compared with,
//! and appends them to `target/bench.jsonl`.
//!
//! Both sides of a comparison are always measured in the same run.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bench::raft::Commits;
use bench::{
    Figure, api, build, cluster, containers, create, dns, network, pull, raft, reach, run,
    scheduler, takeover, tunnel,
};
use clap::Parser;
use mimalloc::MiMalloc;
use serde_json::json;

/// Use the same allocator as `shoal`, so that the results apply to it.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Runs benchmarks and writes the results to target/bench.jsonl.
#[derive(Parser)]
struct Args {
    /// Benchmarks to run: containers, pull, scheduler, raft, failover, digest, writes, create,
    /// deploy, takeover, recovery, elections, idle, rollout, cluster, plug, network, dns, reach,
    /// tunnel, api, run, build, web, sites, logs
    /// [default: all]. The parts of cluster are cluster-tasks and cluster-stacks. The parts of plug
    /// are plug-database, plug-files, plug-resync, plug-restore and plug-pgbench
    names: Vec<String>,
    /// Duration of each measurement of `raft` and `writes`, in seconds
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of rounds per measurement; the median is shown
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Number of trials for leader failover, task reachability, and each round of `run --rm`
    #[arg(long, default_value_t = 20)]
    trials: usize,
    /// Duration of `elections`, in minutes
    #[arg(long, default_value_t = 30)]
    minutes: u64,
    /// Run `cluster` with only this number of stacks
    #[arg(long, conflicts_with = "size")]
    stacks: Option<usize>,
    /// Run `cluster` with only this size, and without stacks
    #[arg(long, num_args = 2, value_names = ["AGENTS", "TASKS"])]
    size: Option<Vec<usize>>,
    /// How long `cluster` samples the leader's CPU time, in seconds
    #[arg(long, default_value_t = 30)]
    sample: u64,
    /// Print the memory used per running task and exit; this runs in its own process to get a clean
    /// heap
    #[arg(long, hide = true)]
    bytes_per_task: bool,
    /// Pull an image into a directory, and print the time and peak memory
    #[arg(long, hide = true, num_args = 2, value_names = ["IMAGE", "FOLDER"])]
    pull: Option<Vec<String>>,
    /// Run one node's tunnel daemon until standard input is closed
    #[arg(long, hide = true)]
    tunnel_node: Option<String>,
}

/// One measurement.
struct Row {
    name: String,
    unit: &'static str,
    ours: f64,
    peer: Option<(f64, &'static str)>,
    rounds: usize,
}

impl From<Figure> for Row {
    fn from(figure: Figure) -> Self {
        let Figure { name, unit, ours, peer, rounds } = figure;
        Self { name, unit, ours, peer, rounds }
    }
}

const BENCHMARKS: [&str; 33] = [
    "containers",
    "pull",
    "scheduler",
    "raft",
    "failover",
    "digest",
    "writes",
    "create",
    "deploy",
    "takeover",
    "recovery",
    "elections",
    "idle",
    "rollout",
    "cluster",
    "cluster-tasks",
    "cluster-stacks",
    "plug",
    "plug-database",
    "plug-files",
    "plug-resync",
    "plug-restore",
    "plug-pgbench",
    "network",
    "dns",
    "reach",
    "tunnel",
    "api",
    "run",
    "build",
    "web",
    "sites",
    "logs",
];

fn main() -> Result<()> {
    nss::init();
    // The DNS benchmark starts this binary as its resolver.
    netd::run_if_netd();
    // The container benchmark starts this binary as its shim.
    shim::run_if_shim();
    let args = Args::parse();
    if args.bytes_per_task {
        println!("{}", scheduler::bytes_per_running_task(10_000, 10, 100_000));
        return Ok(());
    }
    if let Some(node) = &args.tunnel_node {
        return tunnel::run_node(node);
    }
    if let Some(unknown) = args.names.iter().find(|name| !BENCHMARKS.contains(&name.as_str())) {
        bail!("`{unknown}` is not a benchmark: {}", BENCHMARKS.join(", "));
    }
    let runtime = tokio::runtime::Runtime::new().context("cannot start the runtime")?;
    if let Some([image, dir]) = args.pull.as_deref() {
        return runtime.block_on(pull::pull(image, Path::new(dir)));
    }
    measure(&args, &runtime)
}

fn measure_scale(args: &Args, wanted: &dyn Fn(&str) -> bool) -> Result<()> {
    if wanted("elections") {
        show(bench::elections::measure(Duration::from_secs(args.minutes * 60))?)?;
    }
    if wanted("idle") {
        show(bench::idle::measure()?)?;
    }
    if wanted("web") {
        show(bench::web::measure(args.rounds)?)?;
    }
    if wanted("sites") {
        show(bench::sites::measure(args.rounds)?)?;
    }
    if wanted("logs") {
        show(bench::logs::measure(args.rounds)?)?;
    }
    if wanted("deploy") {
        show(bench::deploy::measure(args.rounds)?)?;
    }
    if wanted("rollout") {
        show(bench::rollout::measure()?)?;
    }
    measure_cluster(args, &|part| wanted("cluster") || wanted(part))
}

fn measure_cluster(args: &Args, wanted: &dyn Fn(&str) -> bool) -> Result<()> {
    let effort = cluster::Effort { sample: Duration::from_secs(args.sample), trials: 200 };
    if wanted("cluster-stacks") && args.size.is_none() {
        for stacks in args.stacks.map_or(cluster::stacks::SIZES.to_vec(), |stacks| vec![stacks]) {
            let effort = cluster::Effort { trials: 100, ..effort };
            cluster::stacks::measure(stacks, effort, &mut |figure| show([figure]))?;
        }
    }
    if wanted("cluster-tasks") && args.stacks.is_none() {
        let sizes = match args.size.as_deref() {
            Some(&[agents, tasks]) => vec![(agents, tasks)],
            _ => cluster::SIZES.to_vec(),
        };
        for size in sizes {
            cluster::measure(size, effort, &mut |figure| show([figure]))?;
        }
    }
    Ok(())
}

fn measure_plug(rounds: usize, wanted: &dyn Fn(&str) -> bool) -> Result<()> {
    if wanted("plug-database") {
        show(bench::plug::measure(rounds)?)?;
    }
    if wanted("plug-files") {
        show(bench::plug::many_files::measure(rounds)?)?;
    }
    if wanted("plug-resync") {
        show(bench::plug::resync::measure()?)?;
    }
    if wanted("plug-restore") {
        show(bench::restore::measure()?)?;
    }
    if wanted("plug-pgbench") {
        show(bench::plug::pgbench::measure(rounds)?)?;
    }
    Ok(())
}

fn measure(args: &Args, runtime: &tokio::runtime::Runtime) -> Result<()> {
    let wanted = |name: &str| args.names.is_empty() || args.names.iter().any(|n| n == name);
    print_head();
    if wanted("scheduler") {
        show(measure_scheduler(args.rounds)?)?;
    }
    if wanted("containers") {
        show(runtime.block_on(containers::measure(args.trials))?)?;
    }
    if wanted("pull") {
        show(pull::measure(args.rounds)?)?;
    }
    if wanted("raft") {
        show(runtime.block_on(measure_raft(args))?)?;
    }
    if wanted("failover") {
        show([runtime.block_on(measure_failover(args.trials))?])?;
    }
    if wanted("digest") {
        show([runtime.block_on(raft::digest_delay(tempfile::tempdir()?.path()))?])?;
    }
    if wanted("writes") {
        let time = Duration::from_secs(args.seconds);
        show(runtime.block_on(bench::writes::measure(args.rounds, time))?)?;
    }
    if wanted("recovery") {
        show(runtime.block_on(bench::recovery::measure(args.rounds))?)?;
    }
    if wanted("create") {
        show(create::measure(args.rounds)?)?;
    }
    if wanted("takeover") {
        show(takeover::measure(args.trials)?)?;
    }
    measure_scale(args, &wanted)?;
    measure_plug(args.rounds, &|part| wanted("plug") || wanted(part))?;
    if wanted("network") {
        show(runtime.block_on(network::changes(args.rounds))?)?;
        show(runtime.block_on(network::packets(args.rounds))?)?;
    }
    if wanted("dns") {
        show(runtime.block_on(dns::measure(args.rounds))?)?;
    }
    if wanted("reach") {
        show(reach::measure(args.trials)?)?;
    }
    if wanted("tunnel") {
        show(tunnel::measure(args.rounds)?)?;
    }
    if wanted("api") {
        show(runtime.block_on(api::measure(args.rounds))?)?;
    }
    if wanted("build") {
        show(build::measure(args.rounds)?)?;
    }
    if wanted("run") {
        show(run::measure(args.rounds, args.trials)?)?;
    }
    println!("load {}", load());
    Ok(())
}

fn measure_scheduler(rounds: usize) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let shapes = [
        ("1000 nodes x 100000 services of 1", 1_000, 100_000, 1),
        ("10000 nodes x 1000000 replicas of 10 services", 10_000, 10, 100_000),
    ];
    for (name, nodes, services, replicas) in shapes {
        let view = scheduler::pending(nodes, services, replicas);
        let runs: Vec<scheduler::PlacementRun> =
            (0..rounds).map(|_| scheduler::place_all(view.clone(), 20_000)).collect();
        let median = |value: fn(&scheduler::PlacementRun) -> f64| {
            let mut all: Vec<f64> = runs.iter().map(value).collect();
            all.sort_by(f64::total_cmp);
            all[all.len() / 2]
        };
        let row = |name: String, unit, ours| Row { name, unit, ours, peer: None, rounds };
        rows.push(row(format!("scheduler {name}"), "placements/s", median(|p| p.rate())));
        let apply = median(|p| p.applying.as_secs_f64() * 1e6 / p.tasks as f64);
        rows.push(row(format!("apply of the same, {name}"), "us/placement", apply));
    }
    let itself = std::env::current_exe().context("cannot find this executable")?;
    let output = Command::new(itself).arg("--bytes-per-task").output();
    let output = output.context("cannot start a process to measure memory in")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let ours = text.trim().parse().with_context(|| format!("not a number of bytes: `{text}`"))?;
    let name = "memory of a running task, all told".into();
    rows.push(Row { name, unit: "bytes", ours, peer: None, rounds: 1 });
    Ok(rows)
}

async fn measure_raft(args: &Args) -> Result<Vec<Row>> {
    let time = Duration::from_secs(args.seconds);
    let mut rows = Vec::new();
    for clients in [1, 500] {
        let mut ours: Vec<Commits> = Vec::new();
        for _ in 0..args.rounds {
            let dir = tempfile::tempdir()?;
            ours.push(raft::commits(dir.path(), clients, time).await?);
        }
        type Value = fn(&Commits) -> f64;
        let values: [(&str, &'static str, Value); 2] = [
            ("commits", "1/s", |c| c.per_second),
            ("commit p50", "ms", |c| c.p50.as_secs_f64() * 1e3),
        ];
        for (what, unit, value) in values {
            let median = |runs: &[Commits]| {
                let mut all: Vec<f64> = runs.iter().map(value).collect();
                all.sort_by(f64::total_cmp);
                all.get(all.len() / 2).copied()
            };
            rows.push(Row {
                name: format!("raft {what}, {clients} clients, 3 members, 1 KiB"),
                unit,
                ours: median(&ours).context("no round was run")?,
                peer: None,
                rounds: args.rounds,
            });
        }
    }
    Ok(rows)
}

async fn measure_failover(trials: usize) -> Result<Row> {
    let dir = tempfile::tempdir()?;
    let mut waits = raft::failover(dir.path(), trials).await?;
    waits.sort_unstable();
    let p50 = waits.get(waits.len() / 2).context("no trial was run")?;
    let ours = p50.as_secs_f64() * 1e3;
    let name = "leader lost to next accepted write, p50".into();
    Ok(Row { name, unit: "ms", ours, peer: None, rounds: trials })
}

fn print_head() {
    println!(
        "{:<NAME_WIDTH$} {:>14} {:>14} {:>8} {:>7}  unit",
        "benchmark", "ours", "peer", "ratio", "rounds"
    );
}

/// Prints results immediately, because a later benchmark may fail.
fn show(rows: impl IntoIterator<Item = impl Into<Row>>) -> Result<()> {
    let rows: Vec<Row> = rows.into_iter().map(Into::into).collect();
    for row in &rows {
        let (peer, ratio) = match row.peer {
            Some((peer, name)) => (format!("{peer:.2} {name}"), format!("{:.2}", row.ours / peer)),
            None => ("-".into(), "-".into()),
        };
        let ours = format!("{:.2}", row.ours);
        println!(
            "{:<NAME_WIDTH$} {ours:>14} {peer:>14} {ratio:>8} {:>7}  {}",
            row.name, row.rounds, row.unit
        );
    }
    append(&rows)
}

fn append(rows: &[Row]) -> Result<()> {
    let path = Path::new("target/bench.jsonl");
    let file = OpenOptions::new().create(true).append(true).open(path);
    let mut file = file.with_context(|| format!("cannot write {}", path.display()))?;
    let load = load();
    let commit = commit();
    for row in rows {
        let line = json!({
            "name": row.name, "unit": row.unit, "ours": row.ours,
            "peer": row.peer.map(|(value, _)| value), "peer_name": row.peer.map(|(_, name)| name),
            "rounds": row.rounds, "load": load, "commit": commit,
        });
        writeln!(file, "{line}")?;
    }
    Ok(())
}

fn load() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().next().and_then(|load| load.parse().ok()).unwrap_or(0.0)
}

fn commit() -> String {
    let output = Command::new("git").args(["rev-parse", "--short", "HEAD"]).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    text.unwrap_or_default()
}

/// The width of the longest name.
const NAME_WIDTH: usize = 78;
