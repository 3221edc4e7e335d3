//! Held updates, sleep and autoscaling of a second application, while nodes and leaders fail.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::steps::delivery::{Website, is_asleep, service_field};
use serde_json::Value as Json;

use super::Event;
use crate::checks::{Violation, check_migrations, expect_effect, recover};
use crate::machine::Machine;
use crate::shop::FREE_WITNESS;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("migrations", migrations).exclusive(),
    Event::new("canaries", canaries).exclusive(),
    Event::new("blue-green", blue_green).exclusive(),
    Event::new("sleep-and-wake", sleep_and_wake).exclusive(),
    Event::new("autoscale", autoscale).exclusive(),
];

const SERVICE: &str = "blog";

fn migrations(world: &World) -> Result<()> {
    let site = install(world, &["--replicas=2"])?;
    deploy_bad(world, &site, "bad-migration")?;

    // The next deploy arrives while this version's migration is running.
    update(world, "superseded", &[])?;
    world.pause(2)?;
    deploy_good(world, &site, &[])?;
    remove(world)
}

fn canaries(world: &World) -> Result<()> {
    try_versions(world, "--canary=1 for")
}

fn blue_green(world: &World) -> Result<()> {
    try_versions(world, "--blue-green=keep")
}

/// The bad version gets a long period, so that it can't pass while a fault keeps its traffic away.
fn try_versions(world: &World, option: &str) -> Result<()> {
    let site = install(world, &["--replicas=2", &format!("{option} 1h")])?;
    let visitors = site.visit(2, "/", Duration::from_millis(200));
    deploy_bad(world, &site, "bad-server")?;
    deploy_good(world, &site, &[&format!("{option} 15s")])?;

    visitors.finish();
    remove(world)
}

fn sleep_and_wake(world: &World) -> Result<()> {
    let site = install(world, &["--sleep-after=3s"])?;
    for _ in 0..2 {
        world.retry(120, || {
            ensure!(is_asleep(world.manager()?.host(), SERVICE)?, "the service stays awake");
            Ok(())
        })?;
        inject_fault(world)?;
        site.check_version("first").context("a request did not wake the service")?;
    }
    remove(world)
}

fn autoscale(world: &World) -> Result<()> {
    let site = install(world, &["--scale=1-3 requests=3"])?;
    let visitors = site.visit(9, "/slow", Duration::from_millis(50));
    inject_fault(world)?;
    world.retry(240, || {
        let count = world.manager()?.host().running_tasks(SERVICE)?.len();
        ensure!(count == 3, "the service has {count} tasks instead of 3");
        Ok(())
    })?;

    deploy_good(world, &site, &[])?;
    let count = field(world, "/Delivery/Scale/Replicas")?;
    expect_effect(count == 3, "the deploy has reset the autoscaled count")?;

    visitors.finish();
    remove(world)
}

fn install(world: &World, options: &[&str]) -> Result<Website> {
    fs::write(world.path("witness/blog.py"), include_str!("../../shop/blog.py"))?;
    let command = format!(
        "service create -d --name {SERVICE} --env VERSION=first --init \
         --http blog.test:8000 --label shoal.http-cert=none \
         --mount type=bind,source=/usr,target=/usr,readonly \
         --mount type=bind,source={},target=/witness --label {FREE_WITNESS}=off",
        world.path("witness")
    );
    let migration = "--pre-deploy=exec /usr/bin/python3 /witness/blog.py migrate";
    let rest = [migration, "shop/base", "/usr/bin/python3", "/witness/blog.py"];
    run(world, &command, &[options, &rest[..]].concat())?;

    let site = Website::new(&world.lab, &world.node(1).address(), "blog.test");
    world.retry(150, || site.check_version("first"))?;
    Ok(site)
}

fn remove(world: &World) -> Result<()> {
    check_migrations(world)?;
    world.run(&format!("service rm {SERVICE}")).map(drop)
}

/// Runs a command with further arguments, which may contain spaces.
fn run(world: &World, command: &str, args: &[&str]) -> Result<()> {
    world.note(&format!("$ shoal {command} {args:?}"));
    let words: Vec<&str> = command.split_whitespace().chain(args.iter().copied()).collect();
    world.manager()?.host().shoal(&words)?.ok().map(drop)
}

fn update(world: &World, version: &str, options: &[&str]) -> Result<()> {
    let command = format!("service update -d --env-add VERSION={version}");
    run(world, &command, &[options, &[SERVICE][..]].concat())
}

fn field(world: &World, pointer: &str) -> Result<Json> {
    service_field(world.manager()?.host(), SERVICE, pointer)
}

fn deploy_bad(world: &World, site: &Website, version: &str) -> Result<()> {
    let stable = world.manager()?.host().wait_for_running(SERVICE, 2, integration::LONG)?;
    update(world, version, &[])?;
    let lost = inject_fault(world)?.map(|node| node.host().name());
    let is_accepted = wait_for_outcome(world)?;

    let running = world.manager()?.host().running_tasks(SERVICE)?;
    for task in stable.into_iter().filter(|task| Some(task.node.as_str()) != lost) {
        let is_running = running.iter().any(|it| it.id == task.id);
        ensure!(is_running, Violation::StableTaskReplaced(task.id));
    }
    expect_effect(!is_accepted, "the deployed version is broken")?;
    world.retry(60, || site.check_version("first"))
}

fn deploy_good(world: &World, site: &Website, options: &[&str]) -> Result<()> {
    update(world, "good", options)?;
    inject_fault(world)?;
    ensure!(wait_for_outcome(world)?, "a good version was rolled back");
    world.retry(60, || site.check_version("good"))
}

/// Returns `true` if the update completes, and `false` if it is rolled back. The administrator
/// reruns a migration that was lost with its host.
fn wait_for_outcome(world: &World) -> Result<bool> {
    let status = world.retry(240, || {
        if field(world, "/Delivery/Hold/Phase")? == "paused" {
            let command = format!("service update -d --force {SERVICE}");
            world.run(&command)?;
            world.manual_steps.lock().push(command);
        }

        let status = field(world, "/UpdateStatus")?;
        let has_ended =
            matches!(status["State"].as_str(), Some("completed" | "rollback_completed"));
        ensure!(has_ended, "the update has not ended: {status}");
        Ok(status)
    })?;

    world.note(&status.to_string());
    check_migrations(world)?;
    Ok(status["State"] == "completed")
}

/// Kills the leader's daemon, or cuts the power of a node that the shop can do without, and repairs
/// the fault. Returns the node that has lost its tasks, if any.
fn inject_fault(world: &World) -> Result<Option<Machine<'_>>> {
    world.pause(world.random_below(12))?;
    let shape = world.plan.shape;
    let lost = if shape.has_workers() && world.random_below(2) == 0 {
        let primary = world.primary()?;
        let has_spare = shape.has_spare_managers();
        let node = world.any_node(|node| node != primary && (has_spare || !node.is_manager()))?;
        node.power_off()?;
        world.pause(1 + world.random_below(25))?;
        node.power_on()?;
        Some(node)
    } else {
        let leader = world.leader()?;
        world.note(&format!("the daemon of {leader} is killed"));
        leader.host().kill()?;
        leader.start_daemon()?;
        None
    };

    world.leader()?;
    recover(world)?;
    Ok(lost)
}
