//! Tests which images a node removes when its disk fills up, and the commands for all nodes' disks.

use anyhow::ensure;
use integration::steps::faults::SmallDisk;
use integration::{Host, LONG, Lab, Layer, Registry, create_layout, eventually};

fn image(name: &str) -> String {
    format!("127.0.0.1:5000/{name}:1")
}

/// Publishes an image with BusyBox and one file of its own.
fn publish(lab: &Lab, registry: &Registry, name: &str) -> String {
    std::fs::write(lab.folder().join(format!("{name}.txt")), name).unwrap();
    let layers = [
        Layer { below: "/bin".as_ref(), files: vec!["busybox".into()] },
        Layer { below: lab.folder(), files: vec![format!("{name}.txt")] },
    ];
    let layout = lab.folder().join(format!("layout-{name}"));
    create_layout(&layout, &layers).unwrap();
    registry.add_image(&layout, name, "1").unwrap()
}

fn repositories(host: &Host) -> anyhow::Result<Vec<String>> {
    let listed = host.run("image ls --format {{.Repository}}")?;
    let mut names: Vec<String> =
        listed.lines().map(|line| line.replace("127.0.0.1:5000/", "")).collect();
    names.sort();
    Ok(names)
}

#[test]
fn a_filling_disk_loses_only_images_that_nobody_needs() {
    let lab = Lab::new(2).unwrap();
    let [manager, worker] = lab.hosts() else { unreachable!() };
    SmallDisk::below(worker, 512);
    manager.start().unwrap();
    worker.start().unwrap();
    manager.run(&format!("swarm init --advertise-addr {}", manager.address())).unwrap();
    worker.join(manager, "worker").unwrap();
    let registry = Registry::serve(&lab, None).unwrap();
    for name in ["unused", "older", "current", "pulled", "borrowed"] {
        publish(&lab, &registry, name);
    }
    worker.run(&format!("image pull {}", image("pulled"))).unwrap();
    let options = "--constraint node.role==worker --stop-signal KILL --update-monitor 1s";
    for name in ["unused", "older", "borrowed"] {
        let program = format!("{} /busybox sleep 1000", image(name));
        manager.run(&format!("service create -d --name {name} {options} {program}")).unwrap();
        manager.wait_for_running(name, 1, LONG).unwrap();
    }
    manager.run("swarm update --task-history-limit 0").unwrap();
    manager.run(&format!("service update --image {} older", image("current"))).unwrap();
    let ids = worker.run("image ls --format {{.Repository}}={{.ID}}").unwrap();
    let id = ids.lines().find_map(|line| line.split_once("borrowed=")).unwrap().1;
    worker.run(&format!("create --name mine {id} /busybox true")).unwrap();
    manager.run("service rm unused borrowed").unwrap();
    eventually("the old containers to go", LONG, || Ok(worker.run("ps -aq")?.lines().count() == 2))
        .unwrap();
    assert_eq!(repositories(worker).unwrap().len(), 5);

    let filler = worker.data_dir().join("filler");
    let mut fill = std::process::Command::new("fallocate");
    assert!(fill.args(["-l", "464MiB"]).arg(filler).status().unwrap().success());
    eventually("the unused image to go", LONG, || {
        let left = repositories(worker)?;
        ensure!(left == ["borrowed", "current", "older", "pulled"], "{left:?}");
        Ok(manager.attempt("status --format {{.Kind}}")?.out == "disk-nearly-full\n")
    })
    .unwrap();
    let usage = manager.run("system df --cluster --format {{.Node}}={{.DiskUsed}}").unwrap();
    assert!(usage.contains(&format!("{}=9", worker.name())), "{usage}");

    manager.run("system prune --cluster --all --force").unwrap();
    assert_eq!(repositories(worker).unwrap(), ["current", "older"]);
}
