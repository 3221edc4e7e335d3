//! Managers whose Raft files are damaged, or go back to an older copy.

use std::sync::atomic::Ordering;

use anyhow::{Result, ensure};

use super::Event;
use crate::machine::Machine;
use crate::plan::Shape;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("raft-log-loses-its-end", log_loses_its_end).only(Shape::has_spare_managers),
    Event::new("raft-files-reverted", files_reverted).only(Shape::has_spare_managers),
    Event::new("raft-snapshot-rots", snapshot_rots).only(|it| !it.has_spare_managers()).exclusive(),
];

/// Restarts a manager's daemon after `harm`, and waits until it has rejoined.
fn expect_repair(manager: Machine<'_>, harm: impl FnOnce() -> Result<()>) -> Result<()> {
    let before = manager.host().raft_id()?;
    manager.stop_daemon()?;
    harm()?;
    manager.start_daemon()?;

    manager.world.retry(120, || {
        ensure!(manager.host().raft_id()? != before, "{manager} still has its old Raft ID");
        Ok(())
    })
}

fn log_loses_its_end(world: &World) -> Result<()> {
    let manager = world.any_node(|node| node.is_manager())?;
    expect_repair(manager, || manager.host().lose_end_of_log())
}

fn files_reverted(world: &World) -> Result<()> {
    let manager = world.any_node(|node| node.is_manager())?;
    manager.stop_daemon()?;
    manager.host().save_raft_files()?;
    manager.start_daemon()?;

    let label = format!("node update --label-add soak={} {manager}", world.random_below(1_000));
    world.retry(60, || manager.run(&label))?;
    world.pause(5)?;
    expect_repair(manager, || manager.host().revert_raft_files())
}

/// The only manager's memory is the last good copy, so nothing may stop it before that is saved.
fn snapshot_rots(world: &World) -> Result<()> {
    let manager = world.manager()?;
    manager.host().damage_snapshot()?;
    world.has_damaged_snapshot.store(true, Ordering::Relaxed);

    // This is refused at first, unless a new snapshot happens to have replaced the damaged one.
    world.retry(60, || manager.run("swarm init --force-new-cluster")).map(drop)
}
