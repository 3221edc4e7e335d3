//! Checks that a directory which all hosts see keeps one writer, when its tasks change nodes.
//!
//! The directory is on a local disk, so a label stands in for a network file system.

use std::fs;
use std::path::{Path, PathBuf};

use integration::steps::advice::follow_advice;
use integration::{
    Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, eventually, import_machine, joined,
};

/// Appends the task's host name to the share, and keeps doing so for a second after SIGTERM.
const WRITER: &str = "trap 'left=10' TERM; left=-1; \
    while ((left--)); do echo $HOSTNAME >>/data/writers; sleep 0.1; done";

fn lab_with_share() -> (Lab, PathBuf) {
    let lab = joined(1, 1).unwrap();
    import_machine(&lab).unwrap();
    let share = lab.folder().join("share");
    fs::create_dir(&share).unwrap();
    (lab, share)
}

/// Waits for the writer with this number, and checks that each earlier one had finished before the
/// next began.
fn await_writer(share: &Path, count: usize) {
    let mut turns = Vec::new();
    eventually("the next writer", LONG, || {
        let text = fs::read_to_string(share.join("writers"))?;
        let last = text.lines().last();
        let is_settled = text.lines().rev().take(3).all(|line| Some(line) == last);
        turns = text.lines().map(str::to_owned).collect();
        turns.dedup();
        Ok(turns.len() > count || turns.len() == count && is_settled)
    })
    .unwrap();
    assert_eq!(turns.len(), count, "{turns:?}");
}

#[test]
fn a_drained_unhealthy_or_removed_task_exits_before_the_next_one_starts_elsewhere() {
    let (lab, share) = lab_with_share();
    let manager = lab.host(1);
    let create = |name: &str| {
        let words = format!(
            "service create -d --name {name} --no-resolve-image --restart-delay 0s \
             --update-monitor 1ms --health-interval 200ms --health-retries 1 \
             --label shoal.follow-volume=off \
             --mount type=bind,source={},target=/data",
            share.display()
        );
        let check = "--health-cmd=! rm /data/sick";
        let rest = [check, MACHINE_MOUNT, MACHINE_IMAGE, "/bin/bash", "-c", WRITER];
        manager.shoal(&words.split(' ').chain(rest).collect::<Vec<_>>()).unwrap().ok().unwrap();
    };
    let set = |node: &str, availability: &str| {
        manager.run(&format!("node update --availability {availability} {node}")).unwrap();
    };
    set("h1", "pause");
    create("db");
    await_writer(&share, 1);
    let order = manager.run("service inspect -f {{.Spec.UpdateConfig.Order}} db").unwrap();
    assert_eq!(order.trim(), "auto");

    set("h1", "active");
    set("h2", "drain");
    await_writer(&share, 2);

    set("h2", "active");
    set("h1", "pause");
    eventually("a healthy task", LONG, || Ok(manager.run("service ls")?.contains("1/1"))).unwrap();
    fs::write(share.join("sick"), "").unwrap();
    await_writer(&share, 3);

    set("h1", "active");
    set("h2", "pause");
    manager.run("service rm db").unwrap();
    create("pg");
    await_writer(&share, 4);
}

#[test]
fn a_service_that_gave_up_a_share_only_returns_to_it_once_the_new_writer_has_gone() {
    let (lab, share) = lab_with_share();
    let manager = lab.host(1);
    let service = |node: &str, shell: &str, mounts: &str| {
        format!(
            r#"{{image: "{MACHINE_IMAGE}", entrypoint: [{shell}, -c, "{}"],
                volumes: ["/usr:/usr:ro"{mounts}],
                deploy: {{placement: {{constraints: [node.hostname=={node}]}},
                    labels: {{shoal.follow-volume: "off"}},
                    update_config: {{failure_action: rollback, monitor: 1s}}}}}}"#,
            WRITER.replace('$', "$$")
        )
    };
    let deploy = |services: String| {
        let file = lab.folder().join("stack.yml");
        fs::write(&file, format!("services: {{{services}}}")).unwrap();
        let words = "stack deploy --resolve-image never -c";
        manager.attempt(&format!("{words} {} shop", file.display())).unwrap()
    };
    let mount = r#", "./share:/data""#;
    deploy(format!("db: {}", service("h1", "/bin/bash", mount))).ok().unwrap();
    await_writer(&share, 1);

    let idle = service("h1", "/bin/bash", "");
    deploy(format!("db: {idle}, pg: {}", service("h2", "/bin/bash", mount))).ok().unwrap();
    await_writer(&share, 2);
    let refused = manager.attempt("service rollback -d shop_db").unwrap();
    assert!(refused.code != 0 && refused.err.contains("shop_pg"), "{refused:?}");

    manager.run("stack rollback shop").unwrap();
    await_writer(&share, 3);

    // The stack follows the rollback of `db`, which removes `pg` whether or not it has started.
    let broken = service("h1", "/bin/false", "");
    let moved = deploy(format!("db: {broken}, pg: {}", service("h2", "/bin/bash", mount)));
    assert!(moved.code != 0 && moved.err.contains("shop_pg was removed"), "{moved:?}");
    let text = fs::read_to_string(share.join("writers")).unwrap();
    let mut turns = Vec::from_iter(text.lines());
    turns.dedup();
    assert_eq!(turns.len(), std::collections::BTreeSet::from_iter(&turns).len(), "{turns:?}");
}

/// Deploys one service that writes to the share from this node, in place of any other.
fn deploy_writer(lab: &Lab, name: &str, node: &str) {
    let file = lab.folder().join("stack.yml");
    let service = format!(
        r#"{{image: "{MACHINE_IMAGE}", entrypoint: [/bin/bash, -c, "{}"],
            volumes: ["/usr:/usr:ro", "./share:/data"],
            deploy: {{placement: {{constraints: [node.hostname=={node}]}},
                labels: {{shoal.follow-volume: "off"}},
                restart_policy: {{delay: 0s}}, update_config: {{monitor: 1ms}}}}}}"#,
        WRITER.replace('$', "$$")
    );
    fs::write(&file, format!("services: {{{name}: {service}}}")).unwrap();
    let words = "stack deploy --prune --resolve-image never -c";
    lab.host(1).run(&format!("{words} {} shop", file.display())).unwrap();
}

/// Copies the only manager's state and task database, runs `lost`, and puts the copy back.
fn revert_after(manager: &Host, lost: impl FnOnce()) {
    let tasks = manager.data_dir().join("swarm/tasks.db");
    manager.stop().unwrap();
    manager.save_raft_files().unwrap();
    let saved = fs::read(&tasks).unwrap();
    manager.start().unwrap();
    lost();

    manager.stop().unwrap();
    manager.revert_raft_files().unwrap();
    fs::write(&tasks, saved).unwrap();
    manager.start().unwrap();
}

fn await_text(manager: &Host, command: &str, text: &str) {
    eventually(text, LONG, || {
        let out = manager.attempt(command)?.out;
        anyhow::ensure!(out.contains(text), "{out}");
        Ok(true)
    })
    .unwrap();
}

#[test]
fn a_reverted_manager_starts_nothing_beside_a_moved_task_which_it_can_then_adopt() {
    let (lab, share) = lab_with_share();
    let manager = lab.host(1);
    deploy_writer(&lab, "db", "h1");
    await_writer(&share, 1);
    revert_after(manager, || {
        deploy_writer(&lab, "db", "h2");
        await_writer(&share, 2);
    });

    await_text(manager, "status", "service shop_db cannot start a task");
    await_writer(&share, 2);
    manager.run("swarm init --force-new-cluster").unwrap();
    for command in ["status", "service ps --no-trunc shop_db"] {
        await_text(manager, command, "held by an unknown task of shop_db on node h2");
    }
    await_text(manager, "status", "  run `shoal swarm unknown` to adopt or remove it\n");
    await_text(manager, "status", "no record of tasks of shop_db on h2");

    manager.run("service adopt shop_db").unwrap();
    eventually("a healthy cluster", LONG, || Ok(manager.attempt("status")?.code == 0)).unwrap();
    await_writer(&share, 2);
}

#[test]
fn an_unknown_task_without_a_record_keeps_a_task_on_another_node_waiting() {
    let (lab, share) = lab_with_share();
    let manager = lab.host(1);
    deploy_writer(&lab, "db", "h2");
    await_writer(&share, 1);
    revert_after(manager, || {
        deploy_writer(&lab, "db", "h1");
        await_writer(&share, 2);
    });

    manager.run("swarm init --force-new-cluster").unwrap();
    await_text(manager, "status", "held by an unknown task of shop_db on node h1");
    await_writer(&share, 2);
    manager.run("swarm unknown --remove shop_db").unwrap();
    await_writer(&share, 3);
}

#[test]
fn removing_a_service_stops_its_unknown_task_on_a_reverted_manager() {
    let (lab, share) = lab_with_share();
    let manager = lab.host(1);
    deploy_writer(&lab, "db", "h1");
    await_writer(&share, 1);
    revert_after(manager, || {
        manager.run("service restart -q shop_db").unwrap();
        await_writer(&share, 2);
    });

    await_text(manager, "status", "no record of tasks of shop_db on h1");
    manager.run("service rm shop_db").unwrap();
    eventually("no container", LONG, || Ok(manager.run("ps -q")?.is_empty())).unwrap();
}

#[test]
fn a_renamed_service_is_not_adopted_beside_its_old_self() {
    let (lab, share) = lab_with_share();
    let manager = lab.host(1);
    deploy_writer(&lab, "db", "h2");
    await_writer(&share, 1);
    revert_after(manager, || {
        deploy_writer(&lab, "pg", "h2");
        await_writer(&share, 2);
    });

    manager.run("swarm init --force-new-cluster").unwrap();
    await_text(manager, "status", "held by an unknown task of shop_pg on node h2");
    let refused = manager.attempt("service adopt shop_pg").unwrap();
    assert!(refused.code != 0 && refused.err.contains("service rm shop_db"), "{refused:?}");
    manager.run("service rm shop_db").unwrap();
    manager.run("service adopt shop_pg").unwrap();
    manager.wait_for_running("shop_pg", 1, LONG).unwrap();
    await_writer(&share, 2);
}

#[test]
fn a_task_keeps_waiting_while_a_project_on_another_node_restarts_its_container() {
    let (lab, share) = lab_with_share();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    deploy_writer(&lab, "db", "h1");
    await_writer(&share, 1);
    manager.run("node drain h1").unwrap();

    let file = lab.folder().join("stack.yml");
    let compose = format!("compose -p dev -f {}", file.display());
    worker.run(&format!("{compose} up -d")).unwrap();
    await_writer(&share, 2);
    manager.run("node update --availability active h1").unwrap();
    await_text(manager, "status", "compose -p dev down");

    worker.run(&format!("{compose} restart")).unwrap();
    await_text(manager, "status", "compose -p dev down");
    await_writer(&share, 2);
    worker.run(&format!("{compose} down")).unwrap();
    await_writer(&share, 3);
}

#[test]
fn a_project_does_not_start_beside_a_task_on_another_node() {
    let (lab, share) = lab_with_share();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    deploy_writer(&lab, "db", "h1");
    await_writer(&share, 1);

    let compose = format!("compose -p dev -f {}", lab.folder().join("stack.yml").display());
    for command in [format!("{compose} up -d"), "start dev-db-1".to_owned()] {
        let refused = worker.attempt(&command).unwrap();
        assert!(
            refused.code != 0 && refused.err.contains("held by container shop_db.1"),
            "{refused:?}"
        );
    }

    // The removed task keeps writing for a second.
    manager.run("service rm shop_db").unwrap();
    worker.run("start dev-db-1").unwrap();
    await_writer(&share, 2);
}

#[test]
fn without_managers_a_project_starts_on_a_local_disk_and_status_names_both_writers() {
    let (lab, share) = lab_with_share();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    deploy_writer(&lab, "db", "h1");
    await_writer(&share, 1);

    manager.stop().unwrap();
    let compose = format!("compose -p dev -f {}", lab.folder().join("stack.yml").display());
    worker.run(&format!("{compose} up -d")).unwrap();
    manager.start().unwrap();
    await_text(manager, "status", "which container dev-db-1 on node h2 has too");
    follow_advice(&lab, manager, "data-held");
}

#[test]
fn a_task_waits_for_the_grace_period_of_one_whose_running_node_was_removed() {
    let (lab, share) = lab_with_share();
    let manager = lab.host(1);
    manager.run("node update --availability pause h1").unwrap();
    let words = format!(
        "service create -d --name db --no-resolve-image --restart-delay 0s --stop-grace-period 3s \
         --label shoal.follow-volume=off --mount type=bind,source={},target=/data",
        share.display()
    );
    let stubborn = WRITER.replace("left=10", "");
    let rest = [MACHINE_MOUNT, MACHINE_IMAGE, "/bin/bash", "-c", &stubborn];
    manager.shoal(&words.split(' ').chain(rest).collect::<Vec<_>>()).unwrap().ok().unwrap();
    await_writer(&share, 1);

    manager.run("node update --availability active h1").unwrap();
    manager.run("node rm --force h2").unwrap();
    eventually("the exit", LONG, || Ok(lab.host(2).run("ps -q")?.is_empty())).unwrap();
    await_writer(&share, 2);
}

#[test]
fn a_reverted_manager_also_waits_for_a_node_that_was_down_at_the_time() {
    let (lab, share) = lab_with_share();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    deploy_writer(&lab, "db", "h1");
    await_writer(&share, 1);
    worker.kill().unwrap();
    await_text(manager, "node ls", "Down");
    revert_after(manager, || {
        worker.start().unwrap();
        deploy_writer(&lab, "db", "h2");
        await_writer(&share, 2);
        worker.freeze().unwrap();
    });

    await_text(manager, "service ps --no-trunc shop_db", "waiting for node h2 to reconnect");
    worker.thaw().unwrap();
    await_text(manager, "status", "service shop_db cannot start a task");
    await_writer(&share, 2);
}

#[test]
fn a_service_that_had_no_replicas_does_not_start_beside_the_one_that_it_replaces() {
    let (lab, share) = lab_with_share();
    deploy_writer(&lab, "db", "h1");
    let file = lab.folder().join("stack.yml");
    let db = fs::read_to_string(&file).unwrap();
    let pg = db.replace("{db:", "{pg:");
    let idle = lab.folder().join("idle.yml");
    fs::write(&idle, pg.replace("deploy: {", "deploy: {replicas: 0, ")).unwrap();
    let deploy = format!("stack deploy --resolve-image never -c {}", file.display());
    lab.host(1).run("service rm shop_db").unwrap();
    lab.host(1).run(&format!("{deploy} -c {} shop", idle.display())).unwrap();
    await_writer(&share, 2);

    let assert_refused = |command: &str| {
        let refused = lab.host(1).attempt(command).unwrap();
        assert!(refused.code != 0 && refused.err.contains("beside shop_db"), "{refused:?}");
    };
    fs::write(&file, pg.replace("deploy: {", "deploy: {replicas: 1, ")).unwrap();
    assert_refused(&format!("{deploy} shop"));

    fs::copy(&idle, &file).unwrap();
    lab.host(1).run(&format!("{deploy} shop")).unwrap();
    assert_refused("service scale shop_pg=1");
}
