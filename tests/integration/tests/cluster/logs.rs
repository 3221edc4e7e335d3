//! Tests `service logs`, which collects logs from all nodes through any manager.

use std::collections::BTreeSet;
use std::io::{BufRead, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use integration::steps::cli::raw_request;
use integration::{
    IMAGE, LONG, MACHINE_IMAGE, MACHINE_MOUNT, eventually, import_machine, in_namespace, joined,
    running,
};

#[test]
fn lines_of_all_tasks_are_shown_with_their_source() {
    let lab = running(2, 1, "web", 3).unwrap();
    for host in [lab.host(1), lab.host(2)] {
        eventually("a line of each task", LONG, || {
            let lines = host.shoal(&["service", "logs", "web"])?.lines()?;
            let names: BTreeSet<&str> = lines
                .iter()
                .filter_map(|line| line.split_once('@'))
                .map(|(name, _)| name)
                .collect();
            anyhow::ensure!(names.len() == 3, "{lines:#?}");
            Ok(true)
        })
        .unwrap();
    }
    let item = lab.host(1).shoal(&["service", "logs", "--tail", "1", "--raw", "web"]).unwrap();
    assert_eq!(item.lines().unwrap().len(), 3);
    let stamped = lab.host(1).shoal(&["service", "logs", "-t", "web"]).unwrap().lines().unwrap();
    assert!(stamped.iter().all(|line| line.starts_with("20") && line.contains("Z web.")));

    lab.host(1).run(&format!("service create -d --name idle --replicas 0 {IMAGE}")).unwrap();
    let idle = lab.host(1).shoal(&["service", "logs", "idle"]).unwrap();
    assert_eq!(idle.err, "", "a service without tasks is no reason for a warning");
}

#[test]
fn a_line_of_the_first_release_is_found_after_crashes_deploys_and_a_restart() {
    let lab = joined(1, 1).unwrap();
    import_machine(&lab).unwrap();
    let manager = lab.host(1);
    manager.run("swarm update --task-history-limit 1").unwrap();
    let create = format!(
        "service create -d --no-resolve-image --name app --restart-delay 1ms \
         --constraint node.hostname==h2 -e RELEASE=1 {MACHINE_MOUNT} {MACHINE_IMAGE} /bin/bash -c"
    );
    let script = "trap exit TERM; echo release $RELEASE; echo other; ((RELEASE == 2)) && exit 1; \
                  while sleep 0.1; do :; done";
    manager.shoal(&Vec::from_iter(create.split(' ').chain([script]))).unwrap().ok().unwrap();
    let logs = |options: &str| {
        anyhow::Ok(manager.run(&format!("service logs --raw {options} app"))?.trim_end().to_owned())
    };
    for (release, starts) in [(1, 1), (2, 3), (3, 1)] {
        manager.run(&format!("service update -d --env-add RELEASE={release} app")).unwrap();
        let pattern = format!("--grep ^rel.*{release}$");
        eventually(&pattern, LONG, || Ok(logs(&pattern)?.lines().count() >= starts)).unwrap();
    }
    eventually("the history", LONG, || Ok(manager.run("service ps -q app")?.lines().count() <= 2))
        .unwrap();
    lab.host(2).stop().unwrap();
    lab.host(2).start().unwrap();

    let first = eventually("the node", LONG, || logs("-t --grep (?i)RELEASE.1").map(Some)).unwrap();
    let (time, text) = first.split_once(' ').unwrap();
    assert_eq!(text, "release 1");
    assert_eq!(logs(&format!("--until {time} --grep release")).unwrap(), "release 1");
    let last = logs("--tail 1 --grep release").unwrap();
    assert!(last.starts_with("release 2") && last.contains('3') && !last.contains('1'), "{last}");
    let labelled = manager.run("service logs --no-task-ids --grep 1 app").unwrap();
    assert_eq!(labelled.trim_end(), "app.1@h2    | release 1");
    let refusal = manager.attempt("service logs --grep ( app").unwrap().failure().unwrap();
    assert!(refusal.contains("unclosed group"), "{refusal}");

    lab.host(2).run("swarm leave").unwrap();
    assert!(!lab.host(2).data_dir().join("logs").exists());
}

#[test]
fn followers_are_refused_by_name_and_starve_no_other_request() {
    let lab = running(1, 0, "web", 1).unwrap();
    let manager = lab.host(1);
    let request = b"GET /services/web/logs?stdout=1&stderr=1&follow=1 HTTP/1.1\r\nHost: a\r\n\r\n";
    let follow = |_| {
        let (_, mut stream) = raw_request(manager, request);
        let lines = (&mut stream).split(b'\n').map(Result::unwrap);
        lines.into_iter().find(|line| String::from_utf8_lossy(line).contains("listening")).unwrap();
        stream
    };
    let _followers = Vec::from_iter((0..160).map(follow));
    let refusal = manager.attempt("service logs -f web").unwrap().failure().unwrap();
    assert!(refusal.contains("h1 has reached its limit of 160 log followers"), "{refusal}");

    let ping = |_| raw_request(manager, b"GET /_ping HTTP/1.1\r\nHost: a\r\n\r\n").1;
    let _idle = Vec::from_iter((0..1_950).map(ping));
    assert!(manager.run("service logs web").unwrap().contains("listening"));
    let refusal = manager.attempt("events").unwrap().failure().unwrap();
    assert!(refusal.contains("its limit of 2048 connections"), "{refusal}");
}

#[test]
fn incomplete_logs_are_shown_and_end_with_an_error() {
    let lab = running(1, 1, "web", 2).unwrap();
    let manager = lab.host(1);
    eventually("both lines", LONG, || Ok(manager.run("service logs web")?.lines().count() >= 2))
        .unwrap();
    lab.host(2).stop().unwrap();

    let logs = manager.attempt("service logs web").unwrap();
    assert!(logs.code == 1 && logs.out.contains("@h1") && logs.err.contains("node h2"), "{logs:?}");

    // Docker's clients fail at a frame of stream 3, and read no further.
    let request = b"GET /services/web/logs?stdout=1&stderr=1 HTTP/1.0\r\n\r\n";
    let mut response = Vec::new();
    raw_request(manager, request).1.read_to_end(&mut response).unwrap();
    let response = String::from_utf8_lossy(&response);
    let (lines, error) = response.split_once("\x03\0\0\0").unwrap();
    assert!(lines.contains("listening") && !error.contains("listening"), "{response}");
    assert!(error.contains("incomplete log stream: node h2"), "{response}");

    manager.run("node rm --force h2").unwrap();
    manager.run("service logs web").unwrap();
}

#[test]
fn following_logs_continues_after_a_daemon_restart() {
    let lab = running(1, 1, "web", 2).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    let tasks = manager.running_tasks("web").unwrap();
    let task = tasks.iter().find(|task| task.node == worker.name()).unwrap();
    let netns = worker.task_netns(&task.id);
    let write = |text: &'static str| {
        in_namespace(&netns, move || {
            let mut stream = TcpStream::connect("127.0.0.1:80")?;
            write!(stream, "GET /log?lines=1&text={text} HTTP/1.1\r\nConnection: close\r\n\r\n")?;
            stream.read_to_end(&mut Vec::new())?;
            Ok(())
        })
        .unwrap();
    };
    let path = lab.folder().join("followed");
    let url = format!("unix://{}", manager.socket().display());
    let mut follower = Command::new(integration::program("shoal", "SHOAL_BIN", false).unwrap())
        .args(["-H", &url, "service", "logs", "-f", "--raw", "web"])
        .stdout(std::fs::File::create(&path).unwrap())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let followed = |text: &str| {
        let lines = std::fs::read_to_string(&path).unwrap();
        // Each request is logged too.
        lines.lines().filter(|line| line.contains(text) && !line.contains("/log")).count()
    };
    write("before");
    eventually("the first line", LONG, || Ok(followed("before") == 1)).unwrap();
    worker.stop().unwrap();
    write("meanwhile");
    worker.start().unwrap();
    write("after");
    let seen = eventually("the lines since", LONG, || Ok(followed("after") == 1));
    let counts = ["before", "meanwhile", "after"].map(followed);
    follower.kill().unwrap();
    follower.wait().unwrap();
    seen.unwrap();
    assert_eq!(counts, [1, 1, 1], "each line once");
}
