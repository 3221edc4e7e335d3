//! The soak test, `cargo xtask soak`: a real application on real daemons, through a random series
//! of the events that a cluster sees in production.
//!
//! The test acts only as the manual tells a user to, and judges the result from outside the
//! cluster. `events` lists what can happen, and `checks` what must hold.

mod checks;
mod client;
mod events;
mod faults;
mod machine;
mod operator;
mod plan;
mod shop;
mod world;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base::IdGenerator;
use clap::Parser;

use crate::checks::Violation;
use crate::events::{Deck, Step};
use crate::plan::{Plan, Shape};
use crate::world::World;

#[derive(Parser)]
#[command(name = "cargo xtask soak", about = "Run an application through random cluster events")]
#[command(after_help = include_str!("help.txt"))]
struct Args {
    /// Chooses the cluster's shape, the application's options and the events
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Start no further event after this many minutes
    #[arg(long, default_value_t = 15)]
    minutes: u32,
    /// Use this shape instead of the seed's
    #[arg(long, value_enum)]
    shape: Option<Shape>,
    /// Run these events instead of random ones; A+B runs B during A
    #[arg(long, value_name = "EVENT,...", value_delimiter = ',', value_parser = Step::parse)]
    events: Vec<Step>,
    /// Create the cluster with this older binary, and upgrade it first
    #[arg(long, value_name = "PROGRAM")]
    upgrade_from: Option<PathBuf>,
    /// Where to save the logs
    #[arg(long, value_name = "DIR", default_value = "target/test-logs/soak-runs")]
    logs: PathBuf,
    /// List the events and exit
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.list {
        events::all().for_each(|event| println!("{}", event.name));
        return ExitCode::SUCCESS;
    }

    match soak(&args) {
        Ok(count) => {
            println!("seed {} passed {count} events", args.seed);
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("seed {} FAILED: {error:#}", args.seed);
            ExitCode::FAILURE
        }
    }
}

fn soak(args: &Args) -> Result<usize> {
    integration::isolate(&std::env::temp_dir())?;

    let mut random = IdGenerator::new(args.seed.into());
    let plan = Plan::new(args.shape.unwrap_or(Shape::of_seed(args.seed)), &mut random);
    println!("seed {}: {plan:?}", args.seed);
    for step in &args.events {
        ensure!((step.event.fits)(plan.shape), "{step} needs another --shape");
    }

    let world = Arc::new(World::new(plan, IdGenerator::new(random.generate().as_u128()))?);
    world.stop_on_signal()?;
    let result = std::thread::scope(|scope| {
        scope.spawn(|| checks::watch(&world));
        let result = run_events(&world, args, Deck::new(plan.shape, random));
        // A broken rule is the likely cause of any other error.
        let result = world.pause(3).and(result);
        world.finish();
        result
    });

    let logs = args.logs.join(args.seed.to_string());
    world.save_logs(&logs)?;
    result.with_context(|| format!("see {}", logs.display()))
}

fn run_events(world: &World, args: &Args, deck: Deck) -> Result<usize> {
    if let Some(program) = &args.upgrade_from {
        world.nodes().for_each(|node| node.host().set_program(program.clone()));
    }
    world.form_cluster().and_then(|()| shop::install(world)).context("set-up")?;
    checks::settle(world).context("set-up")?;

    let end = Instant::now() + Duration::from_secs(u64::from(args.minutes) * 60);
    let upgrade = args.upgrade_from.as_ref().map(|_| Step::parse("upgrade")).transpose()?;
    let drawn = deck.take_while(|_| args.events.is_empty() && Instant::now() < end);
    let mut count = 0;
    println!("{:<52} {:>11} {:>8} {:>5}  MANUAL STEPS", "EVENT", "FAILED", "OUTAGE", "LOST");
    for step in upgrade.into_iter().chain(args.events.iter().copied()).chain(drawn) {
        run_step(world, step).with_context(|| step.to_string())?;
        count += 1;
    }
    Ok(count)
}

fn run_step(world: &World, step: Step) -> Result<()> {
    world.note(&format!("=== {step}"));
    let before = checks::Baseline::take(world);
    let delay = world.random_below(8);
    let (result, routine_result) = std::thread::scope(|scope| {
        let routine = step.routine.map(|routine| {
            scope.spawn(move || world.pause(delay).and_then(|()| (routine.run)(world)))
        });
        ((step.event.run)(world), routine.map(|thread| thread.join().expect("events don't panic")))
    });
    result?;
    checks::recover(world)?;

    // A command may fail in the middle of a fault, as long as it says so and works afterwards.
    if let Some((routine, Err(error))) = step.routine.zip(routine_result) {
        if error.is::<Violation>() {
            return Err(error);
        }
        world.note(&format!("trying {} again after: {error:#}", routine.name));
        (routine.run)(world)?;
    }

    let lost = checks::check_writes(world, step.event.cost, &before)?;
    checks::settle(world)?;
    checks::check_managers(world)?;
    checks::check_application(world)?;
    events::floating_ip::check_owner(world)?;

    let traffic = world.client.traffic_since(before.time);
    let failed = format!("{} of {}", traffic.failed, traffic.sent);
    let outage = traffic.outage.as_secs_f64();
    let manual = std::mem::take(&mut *world.manual_steps.lock()).join("; ");
    println!("{:<52} {failed:>11} {outage:>6.1} s {lost:>5}  {manual}", step.to_string());
    Ok(())
}
