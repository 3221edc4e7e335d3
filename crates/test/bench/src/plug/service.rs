//! The service `app`, a shell program whose replicated volume `data` stays on the workers.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use integration::{Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, eventually, import_machine};

pub(super) fn directory(host: &Host) -> PathBuf {
    host.data_dir().join("volumes/data/_data")
}

pub(super) fn create_volume(lab: &Lab, host: &Host) -> Result<()> {
    import_machine(lab)?;
    host.shoal(&["volume", "create", "data"])?.ok()?;
    eventually("the volume", LONG, || {
        Ok(lab.host(1).volume_column("data", "Node")? == [host.name()])
    })
}

/// The program's `$0` is the lab's directory.
pub(super) fn start(lab: &Lab, labels: &[&str], program: &str) -> Result<()> {
    let words = "service create -d --name app --no-resolve-image --constraint node.role==worker";
    let volume = format!("--mount={}", mount(labels));
    let shared = format!("--mount=type=bind,source={},target=/lab", lab.folder().display());
    let rest = [&volume, &shared, MACHINE_MOUNT, MACHINE_IMAGE, "/bin/sh", "-c", program, "/lab"];
    lab.host(1).shoal(&words.split(' ').chain(rest).collect::<Vec<_>>())?.ok().map(drop)
}

pub(super) fn set_labels(lab: &Lab, labels: &[&str]) -> Result<()> {
    let update = ["service", "update", "-q", "--mount-add", &mount(labels), "app"];
    lab.host(1).shoal(&update)?.ok().map(drop)
}

fn mount(labels: &[&str]) -> String {
    [&["source=data,target=/data", "shoal.copies=1"], labels].concat().join(",volume-label=")
}

/// Waits until `standby` has a copy that is younger than this call.
pub(super) fn wait_for_copy(lab: &Lab, standby: &Host) -> Result<()> {
    let since = Instant::now();
    eventually("a new copy", 5 * LONG, || {
        // Polling faster would take CPU time from the sync.
        std::thread::sleep(Duration::from_millis(500));
        let waited = since.elapsed().as_secs();
        let copy = lab.host(1).volume_column("data", "Copy")?.concat();
        let (name, age) = copy.split_once(", ").context(copy.clone())?;
        let age: u64 = age.trim_end_matches(" s old").parse().context(copy.clone())?;
        Ok(name == standby.name() && age < waited)
    })
}
