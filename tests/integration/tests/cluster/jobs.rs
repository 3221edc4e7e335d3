//! Tests jobs and the services that wait for them, generic resources, and tasks that must never run
//! twice.

use std::time::Duration;

use integration::steps::advice::follow_advice;
use integration::steps::busybox::create;
use integration::{Host, LONG, containers, eventually, joined, watched};

fn replicas(host: &Host, name: &str) -> anyhow::Result<String> {
    let filter = format!("name={name}");
    let args = ["service", "ls", "--filter", &filter, "--format", "{{.Replicas}}"];
    Ok(host.shoal(&args)?.ok()?.trim().to_owned())
}

#[test]
fn a_job_runs_once_and_then_its_dependents_start() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let after = "--name after --depends-on work:completed";
    create(manager, after, "echo begun; exec /bin/busybox sleep 1000");
    let work = "--name work --mode replicated-job --replicas 5 --max-concurrent 2";
    create(manager, work, "echo done; exit 0");
    eventually("the end of the job", LONG, || {
        Ok(replicas(manager, "work")? == "0/2 (5/5 completed)")
    })
    .unwrap();
    manager.wait_for_running("after", 1, LONG).unwrap();
    let output = manager.shoal(&["service", "logs", "--raw", "work"]).unwrap().ok().unwrap();
    assert_eq!(output.matches("done").count(), 5, "{output}");
    // A change runs it again.
    manager.shoal(&["service", "update", "-d", "--force", "work"]).unwrap().ok().unwrap();
    eventually("the second run", LONG, || {
        let logs = manager.shoal(&["service", "logs", "--raw", "work"])?.ok()?;
        Ok(logs.matches("done").count() >= 5 && replicas(manager, "work")?.contains("5/5"))
    })
    .unwrap();
}

#[test]
fn each_task_gets_a_resource_of_its_own() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    let config = lab.folder().join("shoal.toml");
    std::fs::write(&config, "node_generic_resources = [\"gpu=left\", \"gpu=right\"]\n").unwrap();
    manager.stop().unwrap();
    manager.set_daemon_options(&["--config", config.to_str().unwrap()]);
    manager.start().unwrap();
    let options = "--name cards --replicas 3 --generic-resource gpu=1";
    create(manager, options, "echo has $DOCKER_RESOURCE_GPU; exec /bin/busybox sleep 1000");
    eventually("both cards to be named", LONG, || {
        let logs = manager.shoal(&["service", "logs", "--raw", "cards"])?.ok()?;
        Ok(logs.contains("has left") && logs.contains("has right"))
    })
    .unwrap();
    eventually("the reason of the third", LONG, || {
        let reason = manager.shoal(&["explain", "service", "cards"])?.ok()?;
        Ok(reason.contains("insufficient resources on 1 node"))
    })
    .unwrap();
}

#[test]
fn an_at_most_once_task_never_runs_twice_even_if_its_node_is_cut_off() {
    let lab = joined(1, 2).unwrap();
    let manager = lab.host(1);
    let options = "--name ledger --isolation-stop 15s --stop-grace-period 1s --constraint \
                   node.role==worker";
    create(manager, options, "exec /bin/busybox sleep 1000");
    let first = manager.wait_for_running("ledger", 1, LONG).unwrap().remove(0);
    let cut = lab.hosts().iter().find(|host| host.name() == first.node).unwrap();
    let (samples, ()) = watched(lab.hosts(), || {
        cut.cut()?;
        eventually("another one elsewhere", LONG, || {
            let running = manager.running_tasks("ledger")?;
            Ok(running.len() == 1 && running[0].node != first.node)
        })?;
        std::thread::sleep(Duration::from_secs(1));
        cut.reconnect()
    })
    .unwrap();
    let at_once =
        samples.iter().map(|sample| sample.tasks.values().map(|t| t.len()).sum::<usize>());
    assert_eq!(at_once.max(), Some(1));
    assert!(containers(cut).unwrap().is_empty());
}

#[test]
fn a_scheduled_job_runs_on_request_and_its_failure_is_a_problem() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    let flag = lab.folder().join("works");
    let options = format!(
        "--name nightly --mode replicated-job --schedule @yearly --restart-condition none \
         --mount type=bind,source={},target=/lab,readonly",
        lab.folder().display()
    );
    create(manager, &options, "echo ran; test -e /lab/works");
    manager.attempt("service run nightly").unwrap().failure().unwrap();
    let status = manager.attempt("status --format {{.Kind}}").unwrap();
    assert_eq!((status.code, status.out.trim()), (1, "job-failed"));
    std::fs::write(flag, "").unwrap();
    follow_advice(&lab, manager, "job-failed");
    assert_eq!(manager.run("status").unwrap().trim(), "No problems.");
    assert_eq!(manager.run("service logs --raw nightly").unwrap().matches("ran").count(), 2);
}
