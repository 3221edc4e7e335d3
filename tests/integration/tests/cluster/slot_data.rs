//! Checks that a slot starts on its own data or not at all, whichever way that data is mounted.

use std::fs;

use integration::steps::cli::run;
use integration::{
    CommandOutput, Host, IMAGE, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, eventually,
    import_machine, joined,
};

const WRITER: &str = "trap exit TERM; echo $HOSTNAME >>/data/starts; while sleep 0.1; do :; done";

fn lab() -> Lab {
    let lab = joined(1, 1).unwrap();
    import_machine(&lab).unwrap();
    lab
}

fn create(manager: &Host, options: &str) -> CommandOutput {
    let words = format!(
        "service create -q --no-resolve-image --restart-delay 200ms --update-monitor 1ms {options}"
    );
    let rest = [MACHINE_MOUNT, MACHINE_IMAGE, "/bin/bash", "-c", WRITER];
    manager.shoal(&words.split(' ').chain(rest).collect::<Vec<_>>()).unwrap()
}

/// Creates the service while only h2 accepts tasks.
fn create_on_worker(manager: &Host, options: &str) -> CommandOutput {
    run(manager, "node update --availability pause h1");
    let created = create(manager, options);
    run(manager, "node update --availability active h1");
    assert_eq!(created.code, 0, "{created:?}");
    created
}

fn running(manager: &Host, service: &str, field: &str) -> String {
    run(
        manager,
        &format!("service ps -f desired-state=running --format {{{{.{field}}}}} {service}"),
    )
}

fn await_text(manager: &Host, command: &str, text: &str) {
    eventually(text, LONG, || Ok(manager.attempt(command)?.out.contains(text))).unwrap();
}

#[track_caller]
fn assert_fails(output: &CommandOutput, texts: &[&str]) {
    let said = format!("{}{}", output.out, output.err);
    assert!(output.code != 0 && texts.iter().all(|text| said.contains(text)), "{output:?}");
}

#[test]
fn a_written_host_directory_keeps_its_service_until_another_one_is_accepted() {
    let lab = lab();
    let manager = lab.host(1);
    let [data, away, logs, unused] =
        ["data", "away", "logs", "unused"].map(|it| lab.folder().join(it));
    [&data, &logs, &unused].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
    let bind = |source: &std::path::Path, target: &str| {
        format!("--mount type=bind,source={},target={target}", source.display())
    };
    let starts = || fs::read_to_string(data.join("starts")).unwrap_or_default().lines().count();

    let created = create_on_worker(manager, &format!("--name db {}", bind(&data, "/data")));
    assert!(created.err.contains("can't fail over"), "{created:?}");
    let mounts = format!("{} {}", bind(&logs, "/data"), bind(&unused, "/unused"));
    create_on_worker(manager, &format!("--name web -l shoal.follow-volume./data=off {mounts}"));
    run(manager, "service restart -q db");
    assert_eq!((running(manager, "db", "Node").as_str(), starts()), ("h2", 2));

    let task = running(manager, "db", "ID");
    assert_fails(&manager.attempt("node drain h2").unwrap(), &["service db stays", "accept-data"]);
    await_text(manager, "service ps -f desired-state=running web", "h1");
    assert_eq!(running(manager, "db", "ID"), task);
    run(manager, "node update --availability active h2");

    let edits = [
        format!("--mount-add type=bind,source={},target=/data", unused.display()),
        "--mount-rm /data".to_owned(),
        "--constraint-add node.hostname==h1".to_owned(),
    ];
    for edit in edits {
        let refused = manager.attempt(&format!("service update -d {edit} db")).unwrap();
        assert_fails(&refused, &["would start without its data", "h2"]);
    }

    run(manager, "service rm db");
    fs::rename(&data, &away).unwrap();
    fs::create_dir(&data).unwrap();
    create(manager, &format!("-d --name renamed {}", bind(&data, "/data"))).ok().unwrap();
    await_text(manager, "service ps --no-trunc renamed", "shoal service accept-data renamed");
    assert_eq!(starts(), 0);

    run(manager, "service accept-data -q renamed");
    assert!(running(manager, "renamed", "Node") == "h2" && starts() > 0);
    run(manager, "service accept-data -q --node h1 renamed");
    assert_eq!(running(manager, "renamed", "Node"), "h1");
}

#[test]
fn a_volume_that_is_named_after_its_node_keeps_its_last_replica_there() {
    let lab = lab();
    let manager = lab.host(1);
    let mount = "--mount source=data-{{.Node.Hostname}},target=/data";
    let refused = create(manager, &format!("--name db {mount}"));
    assert_fails(&refused, &["shoal.follow-volume./data=off"]);
    create_on_worker(manager, &format!("--name web -l shoal.follow-volume./data=off {mount}"));
    create_on_worker(manager, &format!("--name db --replicas 2 {mount}"));
    run(manager, "service scale db=1");

    assert_fails(&manager.attempt("node drain h2").unwrap(), &["service db stays"]);
    await_text(manager, "service ps -f desired-state=running web", "h1");
    assert_eq!(running(manager, "db", "Node"), "h2");
    let refused = manager.attempt("service update -d --mount-rm /data db").unwrap();
    assert_fails(&refused, &["would start without its data", "h2"]);
    assert_fails(&manager.attempt("volume move data-h2 h1").unwrap(), &["service db"]);

    run(manager, "service scale db=0");
    let starts = |host: usize| {
        let file = lab.host(host).data_dir().join("volumes/data-h2/_data/starts");
        fs::read_to_string(file).unwrap_or_default().lines().count()
    };
    let before = starts(2).max(starts(1));
    assert!(before > 0);
    run(manager, "service update -d --mount-add source=data-h2,target=/data db");
    run(manager, "service scale -d db=1");
    let has_moved = || Ok(starts(1) > before);
    eventually("the service on its data", LONG, has_moved).unwrap();
}

#[test]
fn a_directory_behind_a_volume_keeps_its_service() {
    let lab = lab();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let [made, own] = ["made", "own"].map(|name| lab.folder().join(name));
    for directory in [&made, &own] {
        fs::create_dir(directory).unwrap();
    }

    run(worker, &format!("volume create -o type=none -o o=bind -o device={} made", made.display()));
    await_text(manager, "volume ls --cluster", "made");
    let mount = "--name made --mount source=made,target=/data";
    let refused = create(manager, &format!("{mount} --constraint node.hostname==h1"));
    assert_fails(&refused, &["h2 has the volume made"]);
    create(manager, mount).ok().unwrap();
    assert_eq!(running(manager, "made", "Node"), "h2");
    let device = format!("volume-opt=device={}/{{{{.Service.Name}}}}", lab.folder().display());
    let options = format!("volume-opt=type=none,volume-opt=o=bind,{device}");
    create_on_worker(manager, &format!("--name own --mount source=own,target=/data,{options}"));

    for service in ["made", "own"] {
        await_text(manager, &format!("explain {service}"), "on node h2");
        let line = format!("service update -d --constraint-add node.hostname!=h2 {service}");
        assert_fails(&manager.attempt(&line).unwrap(), &["would start without its data", "h2"]);
    }

    // An empty directory in its place is what a missing disk looks like.
    run(manager, "service scale made=0");
    fs::rename(&made, lab.folder().join("disk")).unwrap();
    fs::create_dir(&made).unwrap();
    run(manager, "service scale -d made=1");
    await_text(manager, "service ps --no-trunc made", "shoal service accept-data made made");
    run(manager, "service accept-data made made");
    assert!(made.join("starts").exists());
}

#[test]
fn each_slot_goes_to_the_volume_that_was_prepared_for_it() {
    let lab = lab();
    let manager = lab.host(1);
    let starts = |slot: usize| {
        let file = lab.folder().join(format!("disk-{slot}/starts"));
        fs::read_to_string(file).unwrap_or_default().lines().count()
    };
    for slot in 1..=3 {
        let disk = lab.folder().join(format!("disk-{slot}"));
        fs::create_dir(&disk).unwrap();
        let options = format!("-o type=none -o o=bind -o device={}", disk.display());
        run(lab.host(2), &format!("volume create {options} pg-{slot}"));
    }
    await_text(manager, "volume ls --cluster", "pg-3");

    let options = "--name db --replicas 2 --mount source=pg-{{.Task.Slot}},target=/data";
    let refused = create(manager, &format!("{options} --constraint node.hostname==h1"));
    assert_fails(&refused, &["h2 has the volume pg-1"]);
    create(manager, options).ok().unwrap();
    run(manager, "service scale db=3");
    run(manager, "service restart -q db");
    assert_eq!([1, 2, 3].map(starts), [2, 2, 2]);
    assert_eq!(run(manager, "volume ls -q"), "");

    // The plain volume that a slot gets after leaving the prepared one is its data from then on.
    let elsewhere = "--constraint-add node.hostname==h1";
    let consent = "--label-add shoal.leave-data=pg-1,pg-2,pg-3";
    run(manager, &format!("service update -q {elsewhere} {consent} db"));
    run(manager, "service update -q --constraint-rm node.hostname==h1 db");
    run(manager, "service update -q --label-rm shoal.leave-data db");
    run(manager, "service restart -q db");
    assert_eq!(running(manager, "db", "Node"), "h1\nh1\nh1");
    assert_fails(&manager.attempt("volume move pg-2@h1 h2").unwrap(), &["with that name there"]);
}

#[test]
fn a_service_is_not_scaled_up_onto_an_empty_volume_beside_its_data() {
    let lab = lab();
    let manager = lab.host(1);
    run(manager, "volume create pg");
    await_text(manager, "volume ls --cluster", "h1");
    create(manager, "--name db --replicas 0 --mount source=pg,target=/data").ok().unwrap();

    let disk = lab.folder().join("disk");
    fs::create_dir(&disk).unwrap();
    fs::write(disk.join("starts"), "earlier\n").unwrap();
    run(
        lab.host(2),
        &format!("volume create -o type=none -o o=bind -o device={} pg", disk.display()),
    );
    await_text(manager, "volume ls --cluster", "h2");
    let advice = ["volume rm --node h1 pg`"];
    assert_fails(&manager.attempt("service scale db=1").unwrap(), &advice);
    assert_fails(&manager.attempt("service scale db=2").unwrap(), &advice);
    run(manager, "service rm db");
    assert_fails(&create(manager, "--name db --mount source=pg,target=/data"), &advice);
    run(manager, "volume rm --node h1 pg");
    create(manager, "--name db --mount source=pg,target=/data").ok().unwrap();
    run(manager, "service restart -q db");
    assert_eq!(fs::read_to_string(disk.join("starts")).unwrap().lines().count(), 3);
}

#[test]
fn data_that_has_just_been_copied_into_a_volume_is_not_passed_over() {
    let lab = lab();
    let manager = lab.host(1);
    let fill = |name: &str| {
        run(lab.host(2), &format!("volume create {name}"));
        await_text(manager, "volume ls --cluster", name);
        fs::write(lab.host(2).data_dir().join(format!("volumes/{name}/_data/rows")), "1").unwrap();
    };
    let options = |name: &str| format!("--name {name} --mount source={name},target=/data");
    let elsewhere = "--constraint node.hostname==h1";

    fill("fresh");
    let refused = create(manager, &format!("{} {elsewhere}", options("fresh")));
    assert_fails(&refused, &["h2 has an unused volume fresh"]);

    create(manager, &format!("{} --replicas 0 {elsewhere}", options("late"))).ok().unwrap();
    fill("late");
    assert_fails(&manager.attempt("service scale late=1").unwrap(), &["h2 has an unused volume"]);

    let disk = lab.folder().join("disk");
    fs::create_dir(&disk).unwrap();
    run(
        manager,
        &format!("volume create -o type=none -o o=bind -o device={} rival", disk.display()),
    );
    await_text(manager, "volume ls --cluster", "rival");
    create(manager, &format!("{} --replicas 0", options("rival"))).ok().unwrap();
    fill("rival");
    assert_fails(&manager.attempt("service scale rival=1").unwrap(), &["h2 has an unused volume"]);
}

#[test]
fn a_new_leader_knows_the_unused_volumes_of_a_node_that_is_down() {
    let lab = lab();
    let manager = lab.host(1);
    for number in [1, 2] {
        let disk = lab.folder().join(format!("disk-{number}"));
        fs::create_dir(&disk).unwrap();
        let options = format!("-o type=none -o o=bind -o device={}", disk.display());
        run(lab.host(number), &format!("volume create {options} pg"));
    }
    fs::write(lab.folder().join("disk-2/starts"), "earlier\n").unwrap();
    let fill =
        ["run", "--rm", "-v", "plain:/data", MACHINE_MOUNT, MACHINE_IMAGE, "/bin/bash", "-c"];
    let fill = [&fill[..], &["printf %0777d 0 >/data/rows"]].concat();
    lab.host(2).shoal(&fill).unwrap().ok().unwrap();
    await_text(manager, "volume ls --cluster", "777B");

    lab.host(2).stop().unwrap();
    manager.stop().unwrap();
    manager.start().unwrap();
    await_text(manager, "volume ls --cluster", "pg");
    let plain = "-d --name kv --mount source=plain,target=/data --constraint node.hostname==h1";
    assert_fails(&create(manager, plain), &["h2 has an unused volume plain"]);
    let options = "--name db --mount source=pg,target=/data";
    assert_fails(&create(manager, options), &["h2 can't be asked"]);
    lab.host(2).start().unwrap();
    eventually("the node", LONG, || Ok(create(manager, options).code == 0)).unwrap();
    assert_eq!(running(manager, "db", "Node"), "h2");
}

#[test]
fn a_service_finds_a_device_that_is_prepared_before_its_first_start_and_takes_no_other() {
    let lab = lab();
    let manager = lab.host(1);
    let shell = |script: &str| {
        let script = format!("cd {} && {script}", lab.folder().display());
        manager.inside("sh", &["-c", &script]).unwrap().ok().unwrap()
    };
    shell("mkdir files && echo seed >files/starts && truncate -s 16M fresh seeded other");
    shell("mkfs.ext4 -q fresh && mkfs.ext4 -q -d files seeded && mkfs.ext4 -q other");
    shell("for it in fresh seeded other; do ln -s $(losetup -f --show $it) $it.dev; done");

    let prepare = |host: usize, disk: &str| {
        let device = format!("{}/{disk}.dev", lab.folder().display());
        run(lab.host(host), &format!("volume create -o type=ext4 -o device={device} disk"));
        await_text(manager, "volume ls --cluster", &format!("h{host}"));
    };
    prepare(2, "fresh");
    create(manager, "--name db --replicas 0 --mount source=disk,target=/data").ok().unwrap();
    prepare(1, "seeded");
    let excluded = "service update -d --replicas 1 --constraint-add node.hostname==h2 db";
    assert_fails(&manager.attempt(excluded).unwrap(), &["h1 has the volume disk"]);
    run(manager, "service scale db=1");
    run(manager, "service restart -q db");
    assert_eq!(running(manager, "db", "Node"), "h1");

    run(manager, "service scale db=0");
    shell("mv other.dev seeded.dev");
    run(manager, "service scale -d db=1");
    await_text(manager, "service ps --no-trunc db", "shoal service accept-data db disk");
    run(manager, "service rm db");
    shell("for it in fresh seeded other; do losetup -d $(losetup -nO NAME -j $it); done");
}

#[test]
fn volumes_stay_with_their_slots_through_drains_losses_and_removals() {
    let lab = lab();
    let manager = lab.host(1);
    let directory = |host: usize, name: &str| lab.host(host).data_dir().join("volumes").join(name);
    let starts = |host: usize, name: &str| {
        let text = fs::read_to_string(directory(host, name).join("_data/starts"));
        text.unwrap_or_default().lines().count()
    };

    let slotted = "--name kv --replicas 2 --mount source=kv-{{.Task.Slot}},target=/data";
    create_on_worker(manager, slotted);
    run(manager, "node drain h2");
    let have_moved = || Ok([starts(1, "kv-1"), starts(1, "kv-2")] == [2, 2]);
    eventually("both replicas on their data", LONG, have_moved).unwrap();
    run(manager, "node update --availability active h2");

    let mount = |source: &str| {
        manager.attempt(&format!("service update -d --mount-add source={source},target=/data kv"))
    };
    assert_fails(&mount("new-{{.Task.Slot}}").unwrap(), &["mount kv-{{.Task.Slot}} at /data"]);
    assert_fails(&mount("kv-1").unwrap(), &["volume kv-2 on h1"]);

    run(manager, "service rm kv");
    let pinned = "-d --name other --constraint node.hostname==h2";
    let refused = create(manager, "-d --name kv --mount source=fresh,target=/data");
    assert_fails(&refused, &["volume kv-1 on h1", "shoal.leave-data=kv-1"]);
    let fill =
        ["run", "--rm", "-v", "filled:/data", MACHINE_MOUNT, MACHINE_IMAGE, "/bin/bash", "-c"];
    manager.shoal(&[&fill[..], &["printf %0777d 0 >/data/rows"]].concat()).unwrap().ok().unwrap();
    let options = format!("{pinned} --mount source=filled,target=/data");
    // A size shows that the node has reported since the container wrote its file.
    await_text(manager, "volume ls --cluster", "777B");
    assert_fails(&create(manager, &options), &["h1 has an unused volume filled", "volume move"]);

    let db = "--name db --mount source=db,target=/data";
    create_on_worker(manager, db);
    run(manager, "service stop -q db");
    fs::rename(directory(2, "db"), lab.folder().join("away")).unwrap();
    await_text(manager, "status", "missing");
    run(manager, "service rm db");
    lab.host(2).kill().unwrap();
    run(manager, "node rm --force h2");
    create(manager, &format!("-d {db}")).ok().unwrap();
    await_text(manager, "status", "volume start db --accept-loss");
    assert_eq!(starts(1, "db"), 0);
    run(manager, "volume start db --accept-loss");
    eventually("an empty start", LONG, || Ok(starts(1, "db") == 1)).unwrap();
}

#[test]
fn a_new_service_starts_where_its_directory_already_has_files() {
    let lab = lab();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let [data, own] = ["data", "own"].map(|it| lab.folder().join(it));
    [&data, &own].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
    fs::write(data.join(".gitkeep"), "").unwrap();
    fs::write(own.join("starts"), "compose\n").unwrap();
    // Only the worker has the files at that path.
    let script = format!(r#"mount --bind {} {} && exec "$@""#, own.display(), data.display());
    worker.stop().unwrap();
    let options = format!("--name db --mount type=bind,source={},target=/data", data.display());
    assert_fails(&create(manager, &options), &["h2 can't be asked", "shoal.leave-data"]);
    let nowhere = create(manager, &format!("-d {options} --constraint node.labels.db==1"));
    assert_fails(&nowhere, &["h2 can't be asked"]);
    let file = format!("--mount type=bind,source={}/.gitkeep,target=/file", data.display());
    create(manager, &format!("-d --name file {file}")).ok().unwrap();
    run(manager, "service rm file");

    worker.set_wrapper_command(&["unshare", "-m", "sh", "-c", &script, "sh"]);
    worker.start().unwrap();
    create_on_worker(manager, "--name busy --mount type=tmpfs,target=/data");

    let refused = create(manager, &format!("{options} --constraint node.role==manager"));
    assert_fails(&refused, &["h2 has files in", "shoal.leave-data"]);
    fs::write(data.join("README"), "").unwrap();
    assert_fails(&create(manager, &options), &["have different files in", "constrain it"]);
    fs::remove_file(data.join("README")).unwrap();

    let late = "--name late --mount type=tmpfs,target=/data --constraint node.role==manager";
    create(manager, late).ok().unwrap();
    let added = format!("--mount-add type=bind,source={},target=/old", data.display());
    let refused = manager.attempt(&format!("service update -d {added} late")).unwrap();
    assert_fails(&refused, &["h2 has files in"]);
    run(manager, "service rm late");

    create(manager, &options).ok().unwrap();
    assert_eq!(running(manager, "db", "Node"), "h2");
    assert!(!data.join("starts").exists());
}

#[test]
fn each_replica_keeps_the_host_directory_that_is_named_after_its_slot() {
    let lab = lab();
    let manager = lab.host(1);
    let prefix = lab.folder().join("pg-").display().to_string();
    for slot in [1, 2] {
        fs::create_dir(format!("{prefix}{slot}")).unwrap();
    }
    let options =
        format!("--replicas 2 --mount type=bind,source={prefix}{{{{.Task.Slot}}}},target=/data");

    create_on_worker(manager, &format!("--name db {options}"));
    run(manager, "service restart -q db");
    assert_eq!(running(manager, "db", "Node"), "h2\nh2");

    run(manager, "service rm db");
    create(manager, &format!("--name pg {options}")).ok().unwrap();
    assert_eq!(running(manager, "pg", "Node"), "h2\nh2");

    for command in ["service accept-data -q pg", "service accept-data -q --node h1 pg"] {
        assert_fails(&manager.attempt(command).unwrap(), &["several replicas", "pg-2"]);
    }
    run(manager, &format!("service accept-data -q --node h1 pg {prefix}2"));
    assert_eq!(running(manager, "pg", "Node"), "h2\nh1");
    await_text(manager, "explain pg", "pg-2 keeps a replica on node h1");
}

#[test]
fn a_service_that_dockers_cli_renames_and_edits_waits_for_its_data() {
    let lab = lab();
    let manager = lab.host(1);
    let on = |node: &str| format!("placement: {{constraints: [node.hostname=={node}]}}");
    let deploy = |stack: &str, service: &str, settings: &str, options: &str| {
        let text = format!(
            "version: '3.8'\nvolumes: {{data: {{}}}}\nservices:\n  {service}:\n    \
             image: {IMAGE}\n    volumes: ['data:/data']\n    deploy: {{{settings}}}\n"
        );
        fs::write(lab.folder().join("stack.yml"), text).unwrap();
        let words = format!("stack deploy -c stack.yml {options} {stack}");
        let words = Vec::from_iter(words.split_whitespace());
        manager.docker(lab.folder(), &words).unwrap().ok().unwrap();
    };
    let rows = |host: &Host, stack: &str| {
        let path = run(host, &format!("volume inspect --format {{{{.Mountpoint}}}} {stack}_data"));
        std::path::Path::new(&path).join("rows")
    };

    let global = format!("mode: global, {}", on("h1"));
    let edits = [("grown", "replicas: 2"), ("moved", &on("h1")), ("global", &global)];
    for (stack, _) in edits {
        deploy(stack, "db", &on("h2"), "");
        manager.wait_for_running(&format!("{stack}_db"), 1, LONG).unwrap();
        fs::write(rows(lab.host(2), stack), "1").unwrap();
    }

    for (stack, edit) in edits {
        // A slot is bound to its volume once the node has reported that.
        await_text(manager, "volume ls --cluster", &format!("{stack}_data"));
        deploy(stack, "pg", edit, "");
        await_text(manager, "status", &format!("on node h2 is held by service {stack}_db"));
        assert_eq!(run(manager, &format!("service ps -q {stack}_pg")), "");
        deploy(stack, "pg", edit, "--prune");
    }

    manager.wait_for_running("grown_pg", 2, LONG).unwrap();
    assert_eq!(run(manager, "service ps -f name=grown_pg.1 --format {{.Node}} grown_pg"), "h2");
    manager.wait_for_running("moved_pg", 1, LONG).unwrap();
    assert_eq!(fs::read_to_string(rows(manager, "moved")).unwrap(), "1");

    await_text(
        manager,
        "status",
        "let it run on h2, or add the label shoal.leave-data=global_data",
    );
    deploy("global", "pg", "mode: global", "");
    manager.wait_for_running("global_pg", 2, LONG).unwrap();
}
