//! Tests the data in an image's `VOLUME`, and what prune and `stack rm` leave of a service's data.

use std::fs;

use integration::steps::cli::{CREATE, run};
use integration::{
    Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, eventually, import_machine, joined,
};

const IMAGE: &str = "database:18";

/// Gives every host an image with a `VOLUME` at `/pg`.
fn import_database(lab: &Lab) {
    import_machine(lab).unwrap();
    let archive = lab.folder().join("machine.tar").display().to_string();
    for host in lab.hosts() {
        host.shoal(&["image", "import", "-c", "VOLUME /pg", &archive, IMAGE])
            .unwrap()
            .ok()
            .unwrap();
    }
}

fn create(manager: &Host, name: &str, options: &str, image: &str) {
    let line = format!(
        "{CREATE} --name {name} --no-resolve-image --stop-signal KILL --restart-delay 200ms \
         {options} {MACHINE_MOUNT} {image} /bin/sleep 999"
    );
    run(manager, &line);
}

fn exec(manager: &Host, service: &str, script: &str) -> String {
    manager.shoal(&["exec", service, "/bin/sh", "-c", script]).unwrap().ok().unwrap()
}

fn status(manager: &Host) -> String {
    manager.attempt("status").unwrap().out
}

fn wait_for_no_containers(host: &Host) {
    eventually("the containers to go", LONG, || Ok(run(host, "ps -aq").is_empty())).unwrap();
}

#[test]
fn data_beside_its_mount_stays_with_the_slot_until_the_user_moves_it() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    import_database(&lab);
    let options = "--constraint node.hostname==h2 --mount source=data,target=/pg/data";
    create(manager, "db", options, IMAGE);
    exec(manager, "db", "echo committed >/pg/rows");
    eventually("the problem", LONG, || Ok(status(manager).contains("backups miss it"))).unwrap();

    run(manager, "service scale -d db=0");
    wait_for_no_containers(worker);
    run(worker, "volume prune --all --force");
    let volumes = run(worker, "volume ls -q");
    let volume = volumes.lines().find(|name| *name != "data").unwrap();
    eventually("the listed volume", LONG, || {
        Ok(run(manager, "volume ls --cluster").contains(volume))
    })
    .unwrap();
    let aside = worker.data_dir().join("aside");
    let home = worker.data_dir().join("volumes").join(volume);
    fs::rename(&home, &aside).unwrap();
    run(manager, "service scale -d db=1");
    eventually("the refusal", LONG, || {
        Ok(run(manager, "service ps --no-trunc db").contains(&format!("{volume} with the data")))
    })
    .unwrap();
    fs::rename(&aside, &home).unwrap();
    manager.wait_for_running("db", 1, LONG).unwrap();
    assert_eq!(exec(manager, "db", "cat /pg/rows").trim(), "committed");

    // These are the steps that `status` names.
    run(manager, "service scale -d db=0");
    wait_for_no_containers(worker);
    let mounts = format!("{MACHINE_MOUNT} -v {volume}:/from -v data:/to");
    run(worker, &format!("run --rm {mounts} {MACHINE_IMAGE} /bin/cp -a /from/. /to"));
    let moved = "--mount-rm /pg/data --mount-add source=data,target=/pg";
    let label = format!("--label-add shoal.leave-data={volume}");
    run(manager, &format!("service update -q --replicas 1 {moved} {label} db"));
    assert_eq!(exec(manager, "db", "cat /pg/rows").trim(), "committed");
    eventually("no problem", LONG, || Ok(!status(manager).contains("backups miss it"))).unwrap();
}

#[test]
fn a_mount_that_becomes_read_only_still_shows_its_data_at_the_images_volume() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    import_machine(&lab).unwrap();
    let archive = lab.folder().join("machine.tar").display().to_string();
    let import = ["image", "import", "-c", "VOLUME /pg/data", &archive, "database:17"];
    manager.shoal(&import).unwrap().ok().unwrap();
    create(manager, "db", "--mount source=data,target=/pg", "database:17");
    exec(manager, "db", "echo committed >/pg/data/rows");

    run(manager, "service update -q --mount-add source=data,target=/pg,readonly db");
    assert_eq!(exec(manager, "db", "cat /pg/data/rows").trim(), "committed");
}

#[test]
fn a_volume_that_misses_its_data_is_named_and_gets_no_empty_backup() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    import_database(&lab);
    let label = format!("volume-label=shoal.backup={}/share", lab.folder().display());
    let mount = format!("--mount source=data-{{{{.Task.Slot}}}},target=/pg/data,{label}");
    create(manager, "db", &mount, IMAGE);
    exec(manager, "db", "echo committed >/pg/rows");
    eventually("the advice", LONG, || Ok(status(manager).contains("-v data-1:/to"))).unwrap();

    eventually("the refusal", LONG, || {
        let refusal = manager.attempt("volume backup data-1")?.failure()?;
        Ok(refusal.contains("service db has its data at /pg in an anonymous volume"))
    })
    .unwrap();
}

#[test]
fn data_beside_its_mount_is_found_after_its_host_has_joined_again() {
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    import_database(&lab);
    run(manager, "node update --availability pause h1");
    create(manager, "db", "--mount source=data,target=/pg/data", IMAGE);
    exec(manager, "db", "echo committed >/pg/rows");
    eventually("the problem", LONG, || Ok(status(manager).contains("backups miss it"))).unwrap();

    run(worker, "swarm leave");
    run(manager, "node rm --force h2");
    worker.join(manager, "worker").unwrap();
    let advice = "`shoal service accept-data db --node NODE`";
    eventually("the advice", LONG, || Ok(status(manager).contains(advice))).unwrap();
    run(manager, "node update --availability active h1");
    run(manager, "service accept-data db --node h2");
    manager.wait_for_running("db", 1, LONG).unwrap();
    assert_eq!(exec(manager, "db", "cat /pg/rows").trim(), "committed");
}

#[test]
fn prune_spares_every_service_and_frees_what_a_removed_stack_has_left() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    import_database(&lab);
    let stack = "--label com.docker.stack.namespace=shop --constraint node.hostname==h2";
    let mounts = "--mount source=files,target=/a --mount source={{.Task.Slot}}-part,target=/b";
    create(manager, "shop_web", &format!("{stack} --replicas 2 {mounts}"), MACHINE_IMAGE);
    create(manager, "shop_log", &format!("{stack} --mode global --mount src=logs,dst=/a"), IMAGE);
    exec(manager, "shop_log", "echo line >/pg/rows");

    run(manager, "service scale -d shop_web=0");
    eventually("the stop", LONG, || Ok(run(worker, "ps -aq").lines().count() == 1)).unwrap();
    run(worker, "volume create unused");
    let pruned = run(worker, "volume prune --all --force");
    assert!(pruned.starts_with("Deleted Volumes:\nunused\n\n"), "{pruned}");

    let said = manager.attempt("stack rm shop").unwrap().err;
    assert!(said.contains("volume files") && said.contains("/pg in shop_log"), "{said}");
    eventually("the retained volume", LONG, || {
        Ok(run(manager, "volume ls --cluster").contains("was /pg in a task of shop_log"))
    })
    .unwrap();
    assert!(run(worker, "volume prune --force").contains("-pg.kept-"));

    manager.stop().unwrap();
    let kept = worker.attempt("volume prune --all --force").unwrap();
    assert!(kept.err.contains("kept all named volumes"), "{}", kept.err);
    assert_eq!(run(worker, "volume ls -q"), "1-part\n2-part\nfiles\nlogs");
    manager.start().unwrap();
    eventually("the volumes to go", LONG, || {
        run(worker, "volume prune --all --force");
        Ok(run(worker, "volume ls -q").is_empty())
    })
    .unwrap();
}

#[test]
fn a_service_waits_for_the_data_that_a_container_has_written_beside_their_mount() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    import_database(&lab);
    let line = format!("run --name old -v data:/pg/data {MACHINE_MOUNT} {IMAGE} /bin/sh -c");
    let words = line.split(' ').chain(["echo committed >/pg/rows"]);
    worker.shoal(&words.collect::<Vec<_>>()).unwrap().ok().unwrap();
    run(worker, "rm old");
    let volumes = run(worker, "volume ls -q");
    let volume = volumes.lines().find(|name| *name != "data").unwrap();
    // The report that lists this volume is newer than the container's write.
    run(worker, "volume create later");
    eventually("the node's report", LONG, || {
        Ok(run(manager, "volume ls --cluster").contains("later"))
    })
    .unwrap();

    let moved = manager.attempt("volume move data h1").unwrap();
    assert!(moved.err.contains("would stay behind"), "{moved:?}");

    create(manager, "db", "-d --mount source=data,target=/pg/data", IMAGE);
    let label = format!("shoal.leave-data={volume},data");
    eventually("the refusal", LONG, || {
        Ok(run(manager, "service ps --no-trunc db").contains(&label))
    })
    .unwrap();
    assert!(!run(worker, "volume prune --force").contains(volume));

    run(manager, "service scale -d db=0");
    let mounts = format!("{MACHINE_MOUNT} -v {volume}:/from -v data:/to");
    run(worker, &format!("run --rm {mounts} {MACHINE_IMAGE} /bin/cp -a /from/. /to"));
    let moved = "--mount-rm /pg/data --mount-add source=data,target=/pg";
    run(manager, &format!("service update -q --replicas 1 {moved} --label-add {label} db"));
    assert_eq!(exec(manager, "db", "cat /pg/rows").trim(), "committed");
    assert!(run(worker, "volume prune --force").contains(volume));
}
