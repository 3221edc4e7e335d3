//! Measures standalone containers from the command line, compared with dockerd, podman and runc.
//!
//! The engines take turns in each round. CPU time is that of the whole machine, so that daemons,
//! shims and kernel threads count too.

pub(crate) mod engine;
mod sandbox;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::Lab;

use self::engine::{Engine, EngineKind};
use crate::containers::create_archive;
use crate::create::poll_until;
use crate::figure::{Figure, median};

/// Milliseconds of wall time and of CPU time.
type Cost = [f64; 2];

/// Medians of `rounds`, a row for each peer; a round of `run --rm true` has `trials` containers.
///
/// # Errors
/// Fails if Shoal cannot be measured. A peer that cannot be measured is skipped with a reason.
pub fn measure(rounds: usize, trials: usize) -> Result<Vec<Figure>> {
    ensure!(rounds > 0 && trials > 0, "--rounds and --trials must be at least 1");
    let lab = Lab::new(EngineKind::RUNNERS.len())?;
    let archive = create_archive(lab.folder())?;
    let mut engines = Vec::new();
    for (kind, host) in EngineKind::RUNNERS.into_iter().zip(lab.hosts()) {
        match Engine::start(kind, host, &archive) {
            Ok(engine) => engines.push((engine, Vec::new())),
            Err(error) if kind == EngineKind::Shoal => return Err(error),
            Err(reason) => println!("run: no {}: {reason:#}", kind.name()),
        }
    }
    for _ in 0..rounds {
        for (engine, costs) in &mut engines {
            costs.push(round(engine, trials).context(engine.kind.name())?);
        }
    }
    let names = [
        "run --rm true".to_owned(),
        format!("{AT_ONCE} run -d commands at once"),
        format!("{AT_ONCE} containers found by a new daemon"),
    ];
    let mut figures = Vec::new();
    for (at, name) in names.iter().enumerate() {
        for (part, what) in ["time", "CPU"].into_iter().enumerate() {
            let mut medians = engines.iter().filter_map(|(engine, costs)| {
                let values = costs.iter().map(|round| Some(round[at]?[part]));
                Some((median(&values.collect::<Option<Vec<_>>>()?), engine.kind.name()))
            });
            let (ours, _) = medians.next().context("nothing was measured for Shoal")?;
            let name = format!("{name}, {what}");
            let figure = |peer| Figure { name: name.clone(), unit: "ms", ours, peer, rounds };
            figures.push(figure(medians.next()));
            figures.extend(medians.map(Some).map(figure));
        }
    }
    Ok(figures)
}

fn round(engine: &mut Engine, trials: usize) -> Result<[Option<Cost>; 3]> {
    let item = cost(|| (0..trials).try_for_each(|_| engine.run_true()))?;
    let many = cost(|| engine.run_at_once(AT_ONCE))?;
    let running = engine.running()?.len();
    ensure!(running == AT_ONCE, "{running} of {AT_ONCE} containers run");
    let mut found = None;
    if engine.stop_daemon()? {
        found = Some(cost(|| {
            engine.start_daemon()?;
            poll_until("all containers in the list", || Ok(engine.running()?.len() == AT_ONCE))
        })?);
    }
    engine.remove_all()?;
    Ok([Some(item.map(|all| all / trials as f64)), Some(many), found])
}

fn cost(work: impl FnOnce() -> Result<()>) -> Result<Cost> {
    std::thread::sleep(SETTLE * 4);
    let busy = busy_ms()?;
    let started = Instant::now();
    work()?;
    let took = started.elapsed();
    std::thread::sleep(SETTLE);
    Ok([took.as_secs_f64() * 1e3, busy_ms()? - busy])
}

/// Sums user, nice, system, irq and softirq of `/proc/stat`, which counts hundredths of a second.
fn busy_ms() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/stat")?;
    let ticks: Vec<f64> = text.split_whitespace().skip(1).map_while(|n| n.parse().ok()).collect();
    ensure!(ticks.len() > 6, "cannot parse /proc/stat");
    Ok([0, 1, 2, 5, 6].iter().map(|at| ticks[*at] * 10.0).sum())
}

const AT_ONCE: usize = 100;
/// The kernel frees namespaces and cgroups after the command has returned.
const SETTLE: Duration = Duration::from_millis(250);
