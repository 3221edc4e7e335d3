//! Restores from backups, both rehearsed and real.

use anyhow::{Result, ensure};

use super::Cost::Restored;
use super::{Event, maintenance, routine};
use crate::checks::expect_effect;
use crate::machine::Machine;
use crate::plan::Shape;
use crate::shop::{self, VOLUME};
use crate::world::{World, shell};

pub(super) const EVENTS: &[Event] = &[
    Event::new("rehearse-restore", rehearse_restore).exclusive(),
    Event::new("restore-beside-a-fork", restore_beside_a_fork).costs(Restored).exclusive(),
    Event::new("lose-every-host", lose_every_host).costs(Restored).exclusive(),
    Event::new("lose-manager", lose_manager)
        .only(Shape::has_lone_manager)
        .costs(Restored)
        .exclusive(),
    Event::new("lose-manager-after-ca-rotation", lose_manager_after_ca_rotation)
        .only(Shape::has_lone_manager)
        .exclusive(),
];

/// Backs up the volume and the cluster, and returns the cluster's file.
fn back_up(world: &World) -> Result<String> {
    routine::back_up_volume(world)?;
    let file = world.path(&format!("backups/{}.shoal", world.random_below(u64::MAX)));
    world.run(&format!("swarm backup --key-file {} {file}", world.path("swarm.key")))?;
    Ok(file)
}

/// Restores the cluster on a new host, and removes the nodes that are gone.
fn restore<'a>(
    machine: Machine<'_>,
    source: &str,
    gone: impl IntoIterator<Item = Machine<'a>>,
) -> Result<()> {
    let key = machine.world.path("swarm.key");
    machine.run(&format!("swarm restore --key-file {key} {source}"))?;

    // The new host may have the name of an old one.
    let nodes = machine.run("node ls --format {{.Self}},{{.Hostname}},{{.ID}}")?;
    for node in gone {
        for id in nodes.lines().filter_map(|line| line.strip_prefix(&format!("false,{node},"))) {
            machine.run(&format!("node rm {id}"))?;
        }
    }
    Ok(())
}

fn boot_new_host(machine: Machine<'_>) -> Result<()> {
    machine.power_off()?;
    machine.erase_disk()?;
    machine.power_on()
}

/// Counts the volume's backups from other copies of the cluster, and all series of cluster backups.
fn backups_of_copies(world: &World) -> Result<(usize, usize)> {
    let foreign = world.query(&format!("volume backups {VOLUME} --format {{{{.Foreign}}}}"))?;
    let script = "ls $1 | sed -n 's/-[^-]*[.]shoal$//p' | sort -u";
    let series = shell(script, &[&world.path("backups/swarm")])?;
    Ok((foreign.matches("true").count(), series.lines().count()))
}

fn rehearse_restore(world: &World) -> Result<()> {
    let file = back_up(world)?;
    let spare = world.spare();
    let runs = shop::job_runs(world).len();
    let copies = backups_of_copies(world)?;
    let alerts = world.webhook.received("/").len();
    boot_new_host(spare)?;
    restore(spare, &format!("--rehearsal {file}"), world.nodes())?;
    spare.run(&format!("volume restore {VOLUME}"))?;

    // Every schedule comes due within this time.
    world.pause(60)?;
    let tasks = ["shop_db", "shop_web"].map(|name| spare.host().running_tasks(name));
    let running: usize = tasks.iter().flatten().map(Vec::len).sum();
    expect_effect(running == 4, "the rehearsal doesn't run the application")?;
    ensure!(!shop::job_runs(world)[runs..].contains(&spare.to_string()), "it has run the job");
    ensure!(backups_of_copies(world)? == copies, "it has written a backup");
    let sent = world.webhook.received("/").split_off(alerts).concat();
    ensure!(!sent.contains("rehearsal"), "it has sent an alert: {sent}");
    spare.power_off()
}

/// Someone restores the cluster on an isolated host without `--rehearsal`, and that fork writes
/// the newest backup in the repository.
fn restore_beside_a_fork(world: &World) -> Result<()> {
    let file = back_up(world)?;
    let spare = world.spare();
    boot_new_host(spare)?;
    let isolation = world.drop_packets(spare.host(), "")?;
    restore(spare, &file, world.nodes())?;
    spare.run(&format!("volume restore {VOLUME}"))?;
    world.retry(60, || spare.run("exec shop_db /bin/touch /data/fork"))?;
    world.retry(30, || spare.run(&format!("volume backup {VOLUME}")))?;
    spare.power_off()?;
    drop(isolation);

    world.retry(30, || world.run(&format!("volume restore {VOLUME}")))?;
    let files = world.retry(60, || world.query("exec shop_db /bin/ls /data"))?;
    expect_effect(files == "pg", "the volume has the fork's data")
}

fn lose_every_host(world: &World) -> Result<()> {
    let file = back_up(world)?;
    world.nodes().try_for_each(Machine::power_off)?;
    world.nodes().try_for_each(boot_new_host)?;

    restore(world.node(1), &file, world.nodes())?;
    world.nodes().skip(1).try_for_each(Machine::join)?;
    world.run(&format!("volume restore {VOLUME}")).map(drop)
}

/// The only manager is lost together with the database. `status` has to name the way out.
fn lose_manager(world: &World) -> Result<()> {
    let manager = world.place_database(|node| node.is_manager())?;
    let file = back_up(world)?;
    world.pause(12)?;
    boot_new_host(manager)?;
    restore(manager, &file, [manager])
}

/// Nobody takes a backup by hand, so the scheduled one has to have the new CA.
fn lose_manager_after_ca_rotation(world: &World) -> Result<()> {
    world.dispensable_primary()?;
    world.turn_on_autolock()?;
    maintenance::rotate_ca(world)?;

    let manager = world.node(1);
    boot_new_host(manager)?;
    restore(manager, &world.path("backups/swarm"), [manager])
}
