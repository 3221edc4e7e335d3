//! Kills a node's daemon repeatedly while containers start and stop, execs run, and images are
//! pulled.

use std::collections::BTreeSet;
use std::time::Duration;

use integration::steps::faults::below;
use integration::{
    Host, IMAGE, LONG, Lab, Layer, Leftovers, Registry, containers, create_layout, eventually,
    joined,
};

const LARGE: &str = "127.0.0.1:5000/large:1";
const BUSYBOX: &str = "/bin/busybox";
/// The default number of kills. `SHOAL_ROUNDS` overrides it.
const ROUNDS: u64 = 8;

fn create(host: &Host, name: &str, replicas: &str) {
    let mount = format!("type=bind,source={BUSYBOX},target={BUSYBOX},readonly");
    let begin = ["service", "create", "-d", "--name", name];
    let rest = ["--replicas", replicas];
    let options = ["--constraint", "node.role==worker", "--mount", &mount, IMAGE];
    host.shoal(&[&begin[..], &rest, &options].concat()).unwrap().ok().unwrap();
}

/// An image whose pull takes a while, in a registry that every host reaches.
fn with_large_image(lab: &Lab) -> Registry {
    let files = lab.folder().join("large");
    let layout = lab.folder().join("layout");
    std::fs::create_dir_all(&files).unwrap();
    let mut random = 11;
    let layers = ["one", "two", "three"].map(|name| {
        let bytes: Vec<u8> = (0..5_000_000).map(|_| below(&mut random, 256) as u8).collect();
        std::fs::write(files.join(name), bytes).unwrap();
        Layer { below: &files, files: vec![name.to_owned()] }
    });
    create_layout(&layout, &layers).unwrap();
    let registry = Registry::serve(lab, None).unwrap();
    registry.add_image(&layout, "large", "1").unwrap();
    registry
}

#[test]
fn a_daemon_that_is_killed_in_a_storm_leaves_nothing_behind_and_nothing_doubled() {
    let rounds = std::env::var("SHOAL_ROUNDS").ok().and_then(|text| text.parse().ok());
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    let before = Leftovers::baseline(worker).unwrap();
    let _registry = with_large_image(&lab);
    create(manager, "grows", "3");
    create(manager, "stays", "2");
    manager.wait_for_running("stays", 2, LONG).unwrap();
    let mut random = 7;
    for _ in 0..rounds.unwrap_or(ROUNDS) {
        let count = format!("grows={}", 1 + below(&mut random, 6));
        manager.shoal(&["service", "scale", "-d", &count]).unwrap().ok().unwrap();
        manager.shoal(&["service", "update", "-d", "--force", "stays"]).unwrap().ok().unwrap();
        let pause = Duration::from_millis(below(&mut random, 500));
        std::thread::scope(|scope| {
            // About half of the pulls are interrupted.
            scope.spawn(|| manager.shoal(&["exec", "grows.1", BUSYBOX, "sleep", "0.3"]));
            scope.spawn(|| worker.shoal(&["image", "pull", LARGE]));
            std::thread::sleep(pause);
            worker.kill().unwrap();
            worker.start().unwrap();
        });
        // The next pull starts from scratch, however far this one got.
        worker.shoal(&["image", "rm", LARGE]).unwrap();
    }
    worker.shoal(&["image", "pull", LARGE]).unwrap().ok().unwrap();
    worker.shoal(&["image", "rm", LARGE]).unwrap().ok().unwrap();
    manager.shoal(&["service", "scale", "-d", "grows=4"]).unwrap().ok().unwrap();
    let mut wanted = BTreeSet::new();
    for (name, count) in [("grows", 4), ("stays", 2)] {
        wanted
            .extend(manager.wait_for_running(name, count, LONG).unwrap().into_iter().map(|t| t.id));
    }
    eventually("exactly the containers of the tasks", LONG, || Ok(containers(worker)? == wanted))
        .unwrap();
    manager.shoal(&["service", "rm", "grows", "stays"]).unwrap().ok().unwrap();
    eventually("nothing to be left", LONG, || {
        let now = Leftovers::of(worker)?;
        anyhow::ensure!(now == before, "{now:#?}, before: {before:#?}");
        Ok(containers(worker)?.is_empty())
    })
    .unwrap();
}

#[test]
fn another_build_takes_over_fifty_containers_and_what_was_started_in_them() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let mount = format!("type=bind,source={BUSYBOX},target={BUSYBOX},readonly");
    let begin = ["service", "create", "-d", "--name", "web", "--replicas", "50"];
    let script = "while :; do echo tick; /bin/busybox sleep 1; done";
    let program = ["--mount", &mount, "--entrypoint", BUSYBOX, IMAGE, "sh", "-c", script];
    host.shoal(&[&begin[..], &program].concat()).unwrap().ok().unwrap();
    let before = host.wait_for_running("web", 50, LONG).unwrap();
    let inside = |script: &str| host.shoal(&["exec", "web.1", BUSYBOX, "sh", "-c", script]);
    let ticks = || -> anyhow::Result<usize> {
        let logs = host.shoal(&["service", "logs", "--raw", "web"])?.ok()?;
        Ok(logs.matches("tick").count())
    };
    std::thread::scope(|scope| {
        let long = "/bin/busybox touch /begun; /bin/busybox sleep 8; echo ended > /proof";
        // The command's connection closes with the daemon, but the process keeps running.
        let session = scope.spawn(|| inside(long));
        eventually("the program to begin", LONG, || {
            Ok(inside("/bin/busybox test -e /begun")?.code == 0)
        })
        .unwrap();
        host.kill().unwrap();
        host.use_another_build().unwrap();
        host.start().unwrap();
        drop(session.join().unwrap());
    });
    assert_eq!(host.wait_for_running("web", 50, LONG).unwrap(), before);
    eventually("the program's end", LONG, || {
        Ok(inside("/bin/busybox cat /proof")?.out == "ended\n")
    })
    .unwrap();
    let seen = ticks().unwrap();
    eventually("the logs to go on", LONG, || Ok(ticks()? >= seen + 50)).unwrap();
}
