//! Edits of the stack file that concern the database's volume.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value as Json, json};

use super::Event;
use crate::checks::expect_effect;
use crate::shop::deploy_command;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("rename-database", rename_database).exclusive(),
    Event::new("dump-database", dump_database).exclusive(),
];

/// Renames the service and back, because the other events know it by its name.
fn rename_database(world: &World) -> Result<()> {
    let rename = |project: &mut Json| {
        let removed = project["services"].as_object_mut().and_then(|all| all.remove("db"));
        let mut database = removed.unwrap_or_default();
        database["networks"] = json!({ "default": { "aliases": ["db"] } });
        project["services"]["postgres"] = database;
    };

    let command = deploy_command(world, rename)?;
    let refused = world.manager()?.attempt(&command)?;
    let is_refused = refused.code != 0 && refused.err.contains("--prune");
    ensure!(is_refused, "the rename without --prune was not rejected: {}", refused.err);
    world.run(&format!("{command} --prune"))?;

    world.pause(5)?;
    world.run(&format!("{} --prune", deploy_command(world, |_| {})?)).map(drop)
}

/// A job reads the database's files, which only their node has.
fn dump_database(world: &World) -> Result<()> {
    let dump = world.path("witness/dump");
    drop(fs::remove_file(&dump));
    let add_job = |project: &mut Json| {
        let database = project["services"]["db"].clone();
        // The files change while they are read, and a listing is proof enough.
        let script = "tar -cf - -C /data . | tar -tf - >/witness/dump";
        project["services"]["dump"] = json!({
            "image": "shop/base", "command": ["/bin/sh", "-c", script], "user": database["user"],
            "labels": database["labels"], "volumes": database["volumes"],
            "deploy": { "mode": "replicated-job" },
        });
    };

    world.run(&deploy_command(world, add_job)?)?;
    let files = fs::read_to_string(&dump)?;
    expect_effect(files.contains("./pg/global/pg_control"), "the job has dumped an empty volume")?;
    world.run("service rm shop_dump").map(drop)
}
