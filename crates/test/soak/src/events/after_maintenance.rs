//! The primary loses power ten seconds after each kind of maintenance, and must fail over without
//! any help.

use anyhow::{Result, ensure};

use super::{Cost, Event, Step, failures};
use crate::checks::Violation;
use crate::plan::Shape;
use crate::world::World;

const DELAY_SECONDS: u64 = 10;

/// Most maintenance can leave the database on a manager, so the cluster has to have spare ones.
macro_rules! after {
    ($maintenance:literal) => {
        Event::new(concat!("power-cut-after-", $maintenance), |world| {
            cut_after(world, $maintenance)
        })
        .only(Shape::has_spare_managers)
        .costs(Cost::MaxLoss)
        .exclusive()
    };
}

pub(super) const EVENTS: &[Event] = &[
    after!("deploy-and-roll-back"),
    after!("stop-and-start-database"),
    after!("move-database"),
    after!("drain-primary"),
    after!("drain-standby").only(Shape::has_workers),
    after!("drain-and-switch-off"),
    after!("reboot-primary").only(Shape::has_workers),
    after!("reboot-standby").only(Shape::has_workers),
    after!("reboot-each-host"),
    after!("stop-primary-daemon"),
    after!("restart-leader"),
    after!("demote-leader"),
    after!("rotate-ca"),
    after!("replace-nodes"),
    after!("upgrade"),
    after!("swarm-upgrade"),
    after!("node-reboot-all"),
];

fn cut_after(world: &World, maintenance: &str) -> Result<()> {
    world.dispensable_primary()?;
    (Step::parse(maintenance)?.event.run)(world)?;
    world.pause(DELAY_SECONDS)?;

    failures::lose(world.primary()?)?;
    let steps = world.manual_steps.lock();
    ensure!(steps.is_empty(), Violation::NoFailover(steps.join("; ")));
    Ok(())
}
