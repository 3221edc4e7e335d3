//! A second service keeps its data on a CSI volume, and its host loses power.

use std::fs;

use anyhow::{Context, Result, ensure};
use integration::CsiStorage;
use serde_json::json;

use super::Cost::MaxLoss;
use super::Event;
use crate::checks::{expect_effect, recover};
use crate::machine::Machine;
use crate::plan::Shape;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[Event::new("csi-host-loses-power", host_loses_power)
    .only(Shape::has_workers)
    .costs(MaxLoss)
    .exclusive()];

fn host_loses_power(world: &World) -> Result<()> {
    let storage = CsiStorage::new(&world.lab)?;
    world.nodes().try_for_each(|node| storage.install(node.host(), node.number, ""))?;
    deploy(world)?;
    let (first, task) = world.retry(60, || find_task(world))?;
    first.run(&format!("exec {task} /bin/mkdir /data/confirmed"))?;
    first.run(&format!("exec {task} /bin/sync -f /data"))?;

    fs::write(storage.dir.join(format!("lost-disk-host-{}", first.number)), "")?;
    first.power_off()?;
    world.pause(20)?;
    recover(world)?;
    let files = world.retry(120, || {
        let (second, task) = find_task(world)?;
        second.run(&format!("exec {task} /bin/ls /data"))
    })?;
    expect_effect(files.contains("confirmed"), "the CSI volume has lost a confirmed write")?;
    first.power_on()?;

    // The old host's driver has to forget its mount before the disk can be deleted.
    world.run("stack rm ledger")?;
    world.retry(120, || {
        let state = storage.state()?;
        let mut volumes = state["volumes"].as_object().into_iter().flat_map(|it| it.values());
        ensure!(volumes.all(|volume| volume["staged"] == json!({})), "{state}");
        world.run("volume rm ledger_data")
    })?;
    world.nodes().try_for_each(|node| node.run("plugin rm --force disks").map(drop))?;

    let state = storage.state()?;
    let is_clean = state["violations"] == json!([]) && state["volumes"] == json!({});
    expect_effect(is_clean, &format!("the CSI driver is left with {state}"))
}

fn deploy(world: &World) -> Result<()> {
    let file = world.path("ledger.yaml");
    let service = json!({
        "image": "shop/base", "command": ["/bin/sleep", "1d"], "stop_signal": "KILL",
        "labels": { "shoal.isolation-stop": "15s" },
        "volumes": ["/usr:/usr:ro", { "type": "cluster", "source": "data", "target": "/data" }],
        "deploy": { "placement": { "constraints": ["node.role==worker"] } },
    });
    let volume =
        json!({ "driver": "disks", "x-cluster-spec": { "access_mode": { "mount_volume": {} } } });
    let stack = json!({ "services": { "files": service }, "volumes": { "data": volume } });
    fs::write(&file, stack.to_string())?;

    // The leader may not have reported its new plugin yet.
    let deploy = format!("stack deploy -q --wait-timeout 150s -c {file} ledger");
    world.retry(30, || world.run(&deploy)).map(drop)
}

/// Returns the ID of the service's running task, with its host.
fn find_task(world: &World) -> Result<(Machine<'_>, String)> {
    let mut tasks = world.manager()?.host().running_tasks("ledger_files")?;
    let task = tasks.pop().context("no task is running")?;
    let host = world.nodes().find(|node| node.host().name() == task.node);
    Ok((host.context("the task's node is unknown")?, task.id))
}
