//! Runs seeds of the simulation. `cargo xtask sim --seed N` replays one exactly, and exits with
//! 1 if an invariant is violated.

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use base::Millis;
use clap::Parser;
use sim::{SimPlan, run};
use tokio::time::Instant;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// Runs the cluster's real control loops with injected faults, in virtual time.
#[derive(Parser)]
struct Args {
    /// First seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of consecutive seeds to run
    #[arg(long, default_value_t = 1)]
    count: u64,
    /// Number of simulated seconds to inject faults for
    #[arg(long, default_value_t = 60)]
    chaos: u64,
    /// Simulate a database with replicated volumes
    #[arg(long)]
    volumes: bool,
    /// Simulate pre-deploy commands, canaries and blue-green updates
    #[arg(long, conflicts_with = "volumes")]
    holds: bool,
    /// Simulate a leader that is paused, throttled or waiting for its disk
    #[arg(long, conflicts_with_all = ["volumes", "holds"])]
    overload: bool,
    /// Simulate edits of a database's stack file, drains, and the loss of each node
    #[arg(long, conflicts_with_all = ["volumes", "holds", "overload"])]
    edits: bool,
    /// Simulate deploys and rollbacks of a stack, and the loss of their client or the leader
    #[arg(long, conflicts_with_all = ["volumes", "holds", "overload", "edits"])]
    releases: bool,
    /// Start no more seeds once one has failed
    #[arg(long)]
    fail_fast: bool,
    /// Log filter, in the syntax of RUST_LOG
    #[arg(long)]
    log: Option<String>,
}

/// The simulated time on the first node.
struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, to: &mut Writer<'_>) -> std::fmt::Result {
        static BEGAN: OnceLock<Instant> = OnceLock::new();
        let now = Instant::now();
        write!(to, "{:8.3}", now.duration_since(*BEGAN.get_or_init(|| now)).as_secs_f64())
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(log) = &args.log {
        let filter = tracing_subscriber::EnvFilter::new(log);
        tracing_subscriber::fmt().with_env_filter(filter).with_timer(VirtualTime).init();
    }
    let next = AtomicU64::new(args.seed);
    let failed = AtomicU64::new(0);
    let end = args.seed.saturating_add(args.count);
    // Interleaved logs of several simulations would be unreadable.
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = if args.log.is_some() { 1 } else { cores };
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while (!args.fail_fast || failed.load(Ordering::Relaxed) == 0)
                    && let seed = next.fetch_add(1, Ordering::Relaxed)
                    && seed < end
                {
                    let plan =
                        SimPlan { chaos: Millis::from_secs(args.chaos), ..SimPlan::new(seed) };
                    let plan = if args.volumes { SimPlan::for_volumes(seed) } else { plan };
                    let plan = if args.holds { SimPlan::for_holds(seed) } else { plan };
                    let plan = if args.overload { SimPlan::for_overload(seed) } else { plan };
                    let plan = if args.edits { SimPlan::for_edits(seed) } else { plan };
                    let plan = if args.releases { SimPlan::for_releases(seed) } else { plan };
                    failed.fetch_add(u64::from(!run_seed(plan)), Ordering::Relaxed);
                }
            });
        }
    });
    let failed = failed.into_inner();
    let count = next.into_inner().min(end) - args.seed;
    let _ = writeln!(std::io::stdout(), "{count} seeds, {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs one seed and prints the result. Returns `false` if an invariant was violated.
fn run_seed(plan: SimPlan) -> bool {
    let outcome = run(plan);
    let verdict = outcome.violation.as_deref().unwrap_or("ok");
    // A closed pipe doesn't stop the run.
    let _ = write!(
        std::io::stdout().lock(),
        "seed {}: {verdict} (digest {:016x}, {} entries, {} events)\n{}",
        plan.seed,
        outcome.digest,
        outcome.entries,
        outcome.faults,
        outcome.state
    );
    outcome.violation.is_none()
}
