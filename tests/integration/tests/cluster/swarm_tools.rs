//! Tests what deploy scripts, collectors and watchdogs that were written for Swarm rely on.

use std::fs;

use integration::steps::busybox::{BUSYBOX, SERVICE_BUSYBOX};
use integration::steps::cli::run;
use integration::steps::web::get_json;
use integration::{Host, IMAGE, LONG, eventually, joined};

/// Waits for the only container of the service `web`, and returns its ID.
fn container_after(host: &Host, previous: &str) -> String {
    let find = || run(host, "ps -q --no-trunc -f name=web").trim().to_owned();
    let is_new = |id: String| id.len() == 64 && id != previous;
    eventually("a new container", LONG, || Ok(is_new(find()))).unwrap();
    find()
}

#[test]
fn a_tasks_container_can_be_found_backed_up_and_replaced() {
    let lab = joined(1, 0).unwrap();
    integration::load_image(&lab).unwrap();
    let host = lab.host(1);
    let options = "--restart-condition on-failure --restart-delay 1ms --mount src=data,dst=/data";
    run(host, &format!("service create --update-monitor 1ms --name web {options} {IMAGE}"));
    let first = container_after(host, "");

    let task = host.tasks("web").unwrap().remove(0).id;
    let shown = get_json(host, &format!("/containers/{task}/json")).unwrap();
    assert_eq!(shown["Status"]["ContainerStatus"]["ContainerID"], first);
    assert_eq!(shown["Id"], first);
    assert_eq!(run(host, &format!("ps -q --no-trunc -f id={task:.12}")).trim(), first);

    run(host, &format!("run --rm --volumes-from {first} {BUSYBOX} {IMAGE} touch /data/seen"));
    assert!(host.data_dir().join("volumes/data/_data/seen").exists());

    run(host, &format!("restart {first}"));
    let second = container_after(host, &first);
    assert!(host.run(&format!("rm {second}")).is_err());
    run(host, &format!("rm -f {second}"));
    assert!(host.run(&format!("container inspect {second}")).is_err());
    container_after(host, &second);
}

#[test]
fn collectors_can_tell_whose_logs_and_cgroups_they_read() {
    let lab = joined(1, 0).unwrap();
    integration::load_image(&lab).unwrap();
    let host = lab.host(1);
    let label = "com.docker.swarm.service.name";
    run(host, &format!("swarm update --log-driver json-file --log-opt labels={label}"));
    run(host, &format!("service create --update-monitor 1ms --name web {IMAGE}"));
    let id = container_after(host, "");

    let shown = get_json(host, &format!("/containers/{id}/json")).unwrap();
    let log = || fs::read_to_string(shown["LogPath"].as_str().unwrap());
    let pair = format!(r#""{label}":"web""#);
    eventually("a log line", LONG, || Ok(log()?.contains(&format!(r#""attrs":{{{pair}}}"#))))
        .unwrap();

    let read = |path: String| fs::read_to_string(host.data_dir().join(path)).unwrap();
    assert!(read(format!("docker/containers/{id}/config.v2.json")).contains(&pair));
    assert_eq!(read(format!("image/overlay2/layerdb/mounts/{id}/mount-id")), id);
    assert!(read(format!("/proc/{}/cgroup", shown["State"]["Pid"])).contains(&id));

    let info = get_json(host, "/info").unwrap().to_string();
    assert!(!info.contains(label), "viewers can read this: {info}");
    for (flag, value) in [("--log-driver", "nonsense"), ("--log-opt", "max-size=x")] {
        assert!(host.attempt(&format!("swarm update {flag} {value}")).unwrap().err.contains(flag));
    }
    run(host, "swarm update --log-driver local");
    run(host, "service update --constraint-add node.role==manager web");
    assert_eq!(container_after(host, ""), id, "a new default replaces no task");
}

#[test]
fn statuses_tell_scripts_that_a_run_or_an_update_is_over() {
    let lab = joined(1, 0).unwrap();
    integration::load_image(&lab).unwrap();
    let host = lab.host(1);
    let create = "service create --update-monitor 1ms";
    let once = "--name once --restart-condition none";
    run(host, &format!("{create} {once} {SERVICE_BUSYBOX} {IMAGE} true"));
    let desired = || run(host, "service ps --format {{.DesiredState}} once");
    eventually("the end of the run", LONG, || Ok(desired().trim() == "Shutdown")).unwrap();
    run(host, "service scale once=1");

    let status = || get_json(host, "/services/web").unwrap()["UpdateStatus"]["State"].clone();
    run(host, &format!("{create} --name web -p 8080:80 {IMAGE}"));
    run(host, "service update -d --publish-add 8081:80 web");
    assert_eq!(status(), "completed");
    run(host, "service rollback web");
    assert_eq!(status(), "rollback_completed");
    run(host, "service scale -d web=2");
    assert!(status().is_null());
}

#[test]
fn cgroups_are_writable_on_request() {
    let lab = integration::steps::cli::workstation();
    for (value, expected) in [("true", true), ("false", false)] {
        let options = format!("--security-opt writable-cgroups={value} {BUSYBOX}");
        let mounts = run(lab.host(1), &format!("run --rm {options} {IMAGE} cat /proc/mounts"));
        assert_eq!(
            mounts.contains(" cgroup rw") || mounts.contains(" cgroup2 rw"),
            expected,
            "{mounts}"
        );
    }
}
