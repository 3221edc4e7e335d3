//! Measures the CPU time of deploying and removing a stack of 100 services without containers,
//! compared with Docker Swarm. Each side uses its own CLI, and pays for it.

use std::fmt::Write as _;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::IMAGE;

use crate::cpu::{children_ms, exact_cpu_time};
use crate::docker::Docker;
use crate::figure::{Figure, median};
use crate::production::cluster_of;

const SERVICES: usize = 100;
/// Both daemons finish some of their work after the command has returned.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// One product's daemon, and a way to run its CLI.
struct Engine<'a> {
    daemon: u32,
    run: &'a dyn Fn(&[&str]) -> Result<String>,
}

#[derive(Default)]
struct Rounds {
    cpu_ms: Vec<f64>,
    elapsed_ms: Vec<f64>,
}

/// # Errors
/// Fails if Shoal cannot be measured. A peer that cannot be started is skipped with a reason.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = cluster_of(1, 0)?;
    let host = lab.host(1);
    let file = lab.folder().join("stack.yml");
    fs::write(&file, stack_file()?)?;
    let file = file.to_str().context("the directory's name is not UTF-8")?;
    let docker = Docker::start(lab.folder());
    let docker = docker.inspect_err(|reason| println!("deploy: no peer: {reason:#}")).ok();

    let mut ours = Rounds::default();
    let mut theirs = Rounds::default();
    for round in 0..rounds {
        let stack = format!("stack{round}");
        let shoal = Engine { daemon: host.pid()?, run: &|args| host.shoal(args)?.ok() };
        ours.add(&shoal, file, &stack)?;
        if let Some(docker) = &docker {
            let swarm = Engine { daemon: docker.pid()?, run: &|args| docker.docker(args) };
            theirs.add(&swarm, file, &stack)?;
        }
    }

    let figure = |what: &str, ours: &[f64], theirs: &[f64]| Figure {
        name: format!("deploy and remove {SERVICES} services without containers, {what}"),
        unit: "ms",
        ours: median(ours),
        peer: docker.as_ref().map(|_| (median(theirs), "docker swarm")),
        rounds,
    };
    Ok(vec![
        figure("CPU time", &ours.cpu_ms, &theirs.cpu_ms),
        figure("elapsed", &ours.elapsed_ms, &theirs.elapsed_ms),
    ])
}

impl Rounds {
    fn add(&mut self, engine: &Engine<'_>, file: &str, stack: &str) -> Result<()> {
        let count =
            || Ok::<_, anyhow::Error>((engine.run)(&["service", "ls", "-q"])?.lines().count());
        let deploy = ["stack", "deploy", "--detach", "--resolve-image=never", "-c", file, stack];
        let (deploy_cpu, deploy_time) = engine.cost_of(&deploy)?;
        ensure!(count()? == SERVICES, "the deploy has not created all services");
        let (removal_cpu, removal_time) = engine.cost_of(&["stack", "rm", stack])?;
        ensure!(count()? == 0, "the removal has left services");

        self.cpu_ms.push(deploy_cpu + removal_cpu);
        self.elapsed_ms.push((deploy_time + removal_time).as_secs_f64() * 1e3);
        Ok(())
    }
}

impl Engine<'_> {
    /// The CPU milliseconds of the CLI and the daemon, and how long the command took.
    fn cost_of(&self, args: &[&str]) -> Result<(f64, Duration)> {
        let cpu_ms =
            || anyhow::Ok(exact_cpu_time(self.daemon)?.as_secs_f64() * 1e3 + children_ms()?);
        let before = cpu_ms()?;
        let started = Instant::now();
        (self.run)(args)?;
        let elapsed = started.elapsed();
        std::thread::sleep(SETTLE_TIME);
        Ok((cpu_ms()? - before, elapsed))
    }
}

fn stack_file() -> Result<String> {
    let mut text = "version: '3.8'\nservices:\n".to_owned();
    for number in 0..SERVICES {
        let settings = format!("environment: [NUMBER={number}], deploy: {{replicas: 0}}");
        writeln!(text, "  service{number}: {{image: '{IMAGE}', {settings}}}")?;
    }
    Ok(text)
}
