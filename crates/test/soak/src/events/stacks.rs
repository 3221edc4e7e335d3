//! Failures of a second stack that runs beside the application.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;

use super::Event;
use crate::checks::expect_effect;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("share-unmounted", share_unmounted).exclusive(),
    Event::new("atomic-deploy-fails", atomic_deploy_fails).exclusive(),
];

/// A bind source with the user's data disappears, and returns after `status` has named it.
fn share_unmounted(world: &World) -> Result<()> {
    let share = world.path("share");
    let away = world.path("share-unmounted");
    let file = world.path("archive.yaml");
    let service = json!({
        "image": "shop/base", "command": ["/bin/sleep", "1d"], "stop_signal": "KILL",
        "volumes": ["/usr:/usr:ro", format!("{share}:/data")],
    });
    fs::create_dir_all(&share)?;
    fs::write(&file, json!({ "services": { "files": service } }).to_string())?;
    world.run(&format!("stack deploy -q --wait-timeout 150s -c {file} archive"))?;

    fs::rename(&share, &away)?;
    world.run("service update -d --force archive_files")?;
    let reported = world.retry(60, || {
        let status = world.manager()?.host().attempt("status")?.out;
        ensure!(status.contains(&share), "status doesn't name the missing bind source");
        Ok(())
    });
    expect_effect(!Path::new(&share).exists(), "the missing bind source was created")?;
    reported?;

    fs::rename(&away, &share)?;
    world.retry(120, || world.query("exec archive_files /bin/true"))?;
    world.run("stack rm archive").map(drop)
}

/// The client doesn't wait, so only the leader can roll the stack back and `status` report that.
fn atomic_deploy_fails(world: &World) -> Result<()> {
    let file = world.path("reports.yaml");
    let write = |web: &str, worker: &str| {
        let service = |time: &str| {
            json!({
                "image": "shop/base", "command": ["/bin/sleep", time], "stop_signal": "KILL",
                "volumes": ["/usr:/usr:ro"], "deploy": { "update_config": { "monitor": "2s" } },
            })
        };
        let services = json!({ "web": service(web), "worker": service(worker) });
        fs::write(&file, json!({ "services": services }).to_string())
    };
    write("1d", "1d")?;
    world.run(&format!("stack deploy -q --wait-timeout 150s -c {file} reports"))?;

    write("never", "2d")?;
    world.run(&format!("stack deploy -q -d --atomic -c {file} reports"))?;
    world.retry(120, || {
        let status = world.manager()?.host().attempt("status")?.out;
        ensure!(
            status.contains("stack reports was rolled back"),
            "status doesn't name the rollback"
        );
        Ok(())
    })?;
    let worker =
        world.query("service inspect -f {{.Spec.TaskTemplate.ContainerSpec}} reports_worker")?;
    ensure!(!worker.contains("2d"), "the worker has stayed on the failed release");

    world.run("stack rollback -q --wait-timeout 150s reports")?;
    world.run("stack rm reports").map(drop)
}
