//! Upgrades a cluster in which an update is paused and a job is running.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use integration::steps::busybox;
use integration::{Host, IMAGE, LONG, eventually, joined};
use types::limits::FORMAT_LEVEL;

use crate::{level, upgrade};

const WORKER: usize = 4;

#[test]
fn a_paused_update_stays_paused_and_a_running_job_completes_once() {
    let lab = joined(3, 1).unwrap();
    let manager = lab.host(1);

    manager.run(&format!("service create -q --name web --replicas 3 {IMAGE}")).unwrap();
    let update = "service update -q --update-order start-first --entrypoint /missing web";
    manager.attempt(update).unwrap().failure().unwrap();

    let folder = lab.folder().join("job");
    std::fs::create_dir(&folder).unwrap();
    let mount = format!("--mount type=bind,source={},target=/job", folder.display());
    let options = format!("--name job --mode replicated-job --restart-condition none {mount}");
    let script = "echo run >>/job/runs; until [ -e /job/done ]; do /bin/busybox sleep 1; done";
    busybox::create(manager, &options, script);
    eventually("the job to start", LONG, || Ok(running(manager)?.len() == 4)).unwrap();

    let before = running(manager).unwrap();
    for number in [3, 2, 1] {
        upgrade(lab.host(number)).unwrap();
        lab.settle().unwrap();
        assert_eq!(running(manager).unwrap(), before, "after h{number}");
        assert_eq!(update_state(manager).unwrap(), "paused");
    }
    eventually("the new level", LONG, || Ok(level(manager) == FORMAT_LEVEL)).unwrap();

    check_stop_first_on_worker(manager).unwrap();
    upgrade(lab.host(WORKER)).unwrap();
    lab.settle().unwrap();
    assert_eq!(running(manager).unwrap(), before);

    // The new slot can only run if it gets the version from before the paused update.
    manager.run("service scale -d web=4").unwrap();
    eventually("a fourth task", LONG, || Ok(manager.running_tasks("web")?.len() == 4)).unwrap();
    manager.run("service update -q --entrypoint /whoami web").unwrap();
    assert_eq!(update_state(manager).unwrap(), "completed");

    std::fs::write(folder.join("done"), "").unwrap();
    eventually("the end of the job", LONG, || {
        Ok(manager.run("service ls --filter name=job")?.contains("1/1 completed"))
    })
    .unwrap();
    assert_eq!(std::fs::read_to_string(folder.join("runs")).unwrap(), "run\n");
}

/// The worker still runs the earlier release, and its old task holds a port and a volume.
fn check_stop_first_on_worker(manager: &Host) -> Result<()> {
    manager.run(&format!(
        "service create -q --name db --constraint node.hostname==h{WORKER} \
         -p mode=host,published=8080,target=80 --mount source=data,target=/data {IMAGE}"
    ))?;
    let old = manager.wait_for_running("db", 1, LONG)?;

    manager.run("service update -q --env-add A=b db")?;
    let new = manager.wait_for_running("db", 1, LONG)?;
    ensure!(new[0].id != old[0].id, "the task wasn't replaced");
    Ok(())
}

fn running(manager: &Host) -> Result<BTreeSet<String>> {
    let tasks = [manager.tasks("web")?, manager.tasks("job")?].concat();
    Ok(tasks.into_iter().filter(|task| task.state == "Running").map(|task| task.id).collect())
}

fn update_state(manager: &Host) -> Result<String> {
    Ok(manager.run("service inspect -f {{.UpdateStatus.State}} web")?.trim().to_owned())
}
