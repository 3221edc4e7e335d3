//! Everyday work on the application. Each of these can also happen during an event of another kind.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result};

use super::Event;
use crate::checks::{check_release, expect_effect};
use crate::shop::{self, VOLUME};
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("deploy", deploy).exclusive(),
    Event::new("update-secret", update_secret).exclusive(),
    Event::new("update-database", update_database).exclusive(),
    Event::new("toggle-userns", toggle_userns).exclusive(),
    Event::new("back-up-volume", back_up_volume).exclusive(),
    Event::new("run-job", run_job).exclusive(),
];

pub(super) fn deploy(world: &World) -> Result<()> {
    world.release.lock().version += 1;
    shop::deploy(world)?;
    expect_release(world)
}

pub(super) fn expect_release(world: &World) -> Result<()> {
    let since = Instant::now();
    world.pause(3)?;

    // A node that is cut off keeps serving its old tasks. The check after the event covers it.
    let states = world.query("node ls --format {{.Status}}")?;
    if states.lines().all(|state| state == "Ready") { check_release(world, since) } else { Ok(()) }
}

fn update_secret(world: &World) -> Result<()> {
    world.release.lock().motto += 1;
    fs::write(world.path("motto"), world.release.lock().motto.to_string())?;
    world.run(&format!("secret update motto {}", world.path("motto")))?;
    expect_release(world)
}

pub(super) fn update_database(world: &World) -> Result<()> {
    world.release.lock().database_setting += 1;
    shop::deploy(world)?;

    let setting = world.query("exec shop_db /bin/printenv SETTING")?;
    let is_current = setting == world.release.lock().database_setting.to_string();
    expect_effect(is_current, "the database has its old setting")
}

/// The setting stays for the following events, so failovers and restores happen both ways.
fn toggle_userns(world: &World) -> Result<()> {
    let is_on = !world.release.lock().has_userns;
    world.release.lock().has_userns = is_on;
    shop::deploy(world)?;

    let map = world.query("exec shop_db /bin/cat /proc/self/uid_map")?;
    expect_effect(map.ends_with(" 65536") == is_on, "the database has its old user namespace")
}

pub(super) fn back_up_volume(world: &World) -> Result<()> {
    // The command is rejected while a scheduled backup is running.
    let output = world.retry(30, || world.run(&format!("volume backup {VOLUME}")))?;
    let id = output.split(' ').nth(1).context("the backup has no ID")?;

    let mut snapshots = fs::read_dir(world.path("backups/volumes/snapshots"))?.flatten();
    let is_stored = snapshots.any(|file| file.file_name().to_string_lossy().starts_with(id));
    expect_effect(is_stored, "the backup is not in the repository")
}

fn run_job(world: &World) -> Result<()> {
    let before = shop::job_runs(world).len();
    // The command is rejected during a scheduled run.
    world.retry(15, || world.run("service run -q shop_report"))?;
    expect_effect(shop::job_runs(world).len() > before, "the job has not run")
}
