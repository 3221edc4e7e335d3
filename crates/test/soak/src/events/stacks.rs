//! Failures of a second stack that runs beside the application.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;

use super::Event;
use crate::checks::expect_effect;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[Event::new("share-unmounted", share_unmounted).exclusive()];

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
