//! Removes what an isolated test leaves outside its namespaces: cgroups, trace instances, loop
//! devices and files.
//!
//! The sweeper shares the test's mounts, so it can read the test's disks and its `/proc`. It is
//! outside the PID namespace, so it outlives the test.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, umount2};

use crate::command::tool;
use crate::network::NAME_PREFIX;
use crate::{cleanup, stalls};

/// Waits until its standard input is closed, and then cleans up after the test in `scratch`.
pub(crate) fn run(scratch: &Path) -> Result<()> {
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    stalls::release_disks(scratch);

    // If this process is visible in /proc, init has failed before it could start the test.
    if !Path::new("/proc/self").exists() {
        release_processes()?;
        umount2("/proc", MntFlags::MNT_DETACH)?;
    }

    cleanup::instances(scratch).iter().for_each(|id| cleanup::remove_instance(id));
    for entry in std::fs::read_dir(scratch)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with(NAME_PREFIX) {
            cleanup::detach_loop_devices(&name);
        }
    }

    umount2(scratch, MntFlags::MNT_DETACH)?;
    let scratch = scratch.to_str().context("the directory's name is not UTF-8")?;
    tool("find", &[scratch, "-xdev", "-delete"]).map(drop)
}

/// Waits until the kernel has killed the test's processes, and removes their cgroups.
fn release_processes() -> Result<()> {
    let started = Instant::now();
    let mut cgroups = BTreeSet::new();

    // Init stays in /proc until its parent reaps it.
    while cleanup::pids().iter().any(|pid| *pid != 1) {
        ensure!(started.elapsed() < EXIT_TIMEOUT, "processes of the test survive SIGKILL");
        cgroups.extend(cleanup::pids().into_iter().flat_map(cleanup::cgroups_of));
        cleanup::thaw(&cgroups);
        std::thread::sleep(Duration::from_millis(10));
    }

    cgroups.iter().for_each(|cgroup| cleanup::remove_cgroup(cgroup));
    Ok(())
}

/// A process that is writing to a busy disk can take a while to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);
