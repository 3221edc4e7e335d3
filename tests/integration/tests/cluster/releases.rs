//! Tests that a deploy drops nothing silently, and that a failed one can be repeated or undone.

use std::fs;

use integration::{
    CommandOutput, Host, IMAGE, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, Registry, eventually,
    import_machine, joined,
};
use serde_json::{Value as Json, json};

fn deploy(lab: &Lab, services: &Json) -> CommandOutput {
    let file = lab.folder().join("shop.yaml");
    fs::write(&file, json!({ "services": services }).to_string()).unwrap();
    let line = format!("stack deploy -q --resolve-image never -c {} shop", file.display());
    lab.host(1).attempt(&line).unwrap()
}

/// A service that only starts if the port is a number.
fn service(port: &str) -> Json {
    let settings = json!({ "update_config": { "monitor": "500ms", "failure_action": "rollback" } });
    json!({ "image": IMAGE, "environment": { "PORT": port }, "deploy": settings })
}

fn idle() -> Json {
    json!({ "replicas": 0, "update_config": { "monitor": "1ms" } })
}

#[track_caller]
fn assert_refused(output: CommandOutput, parts: &[&str]) {
    let error = output.failure().unwrap();
    assert!(parts.iter().all(|part| error.contains(part)), "{error}");
}

fn spec(host: &Host, service: &str) -> String {
    host.run(&format!("service inspect -f {{{{.Spec}}}} {service}")).unwrap()
}

#[test]
fn a_deploy_is_refused_if_it_has_lost_a_variable_that_matters() {
    let lab = joined(1, 0).unwrap();
    let set = |variables: &str| fs::write(lab.folder().join(".env"), variables).unwrap();
    let services = |release: &str| {
        let environment =
            json!({ "KEY": "${SHOP_KEY}", "LEVEL": "${SHOP_LEVEL:-info}", "RELEASE": release });
        json!({ "web": { "image": IMAGE, "environment": environment, "deploy": idle() } })
    };
    set("SHOP_KEY=secret\nSHOP_LEVEL=info");
    deploy(&lab, &services("1")).ok().unwrap();

    set("");
    assert_refused(deploy(&lab, &services("2")), &["had SHOP_KEY, and this", "`SHOP_KEY=`"]);
    assert!(spec(lab.host(1), "shop_web").contains("KEY=secret"));

    set("SHOP_KEY=");
    deploy(&lab, &services("3")).ok().unwrap();
    set("");
    deploy(&lab, &services("4")).ok().unwrap();
}

#[test]
fn a_deploy_neither_ignores_a_restriction_nor_lifts_one_that_its_files_never_had() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let site = |label: Option<(&str, &str)>| {
        let mut labels = json!({ "shoal.http": "shop.test:80" });
        label.into_iter().for_each(|(key, value)| labels[key] = json!(value));
        let mut settings = idle();
        settings["labels"] = labels;
        json!({ "web": { "image": IMAGE, "deploy": settings } })
    };

    let mut misplaced = site(None);
    misplaced["web"]["labels"] = json!({ "shoal.http-allow": "10.0.0.0/8" });
    assert_refused(deploy(&lab, &misplaced), &["shoal.http-allow has no effect", "deploy.labels"]);
    assert_refused(deploy(&lab, &site(Some(("shoal.auth", "users")))), &["did you mean"]);
    assert_eq!(host.run("service ls -q").unwrap().trim(), "");

    deploy(&lab, &site(None)).ok().unwrap();
    let users = lab.folder().join("users");
    fs::write(&users, "ann:$2y$05$mHhAlCDLKtbKoPnHcJ0Hk.5zF0GPk6zQ6uSm6NNyIv3Vg1lTQ1j1a").unwrap();
    host.run(&format!("secret create users {}", users.display())).unwrap();
    for (key, value) in [("shoal.http-allow", "10.0.0.0/8"), ("shoal.http-auth", "users")] {
        host.run(&format!("service update -d --label-add {key}={value} shop_web")).unwrap();
        assert_refused(deploy(&lab, &site(None)), &[&format!("`{key}: off`")]);
        deploy(&lab, &site(Some((key, "off")))).ok().unwrap();
        assert!(!spec(host, "shop_web").contains(key));
    }

    let from_files = site(Some(("shoal.http-allow", "10.0.0.0/8")));
    deploy(&lab, &from_files).ok().unwrap();
    host.run("service update -d --label-add shoal.http-allow=10.1.1.1 shop_web").unwrap();
    assert_refused(deploy(&lab, &site(None)), &["would lift shoal.http-allow"]);
    deploy(&lab, &from_files).ok().unwrap();
    deploy(&lab, &site(None)).ok().unwrap();

    // The history no longer has a deploy's version.
    host.run("service update -d --label-add shoal.http-auth=users shop_web").unwrap();
    for number in 0..10 {
        host.run(&format!("service update -d --label-add number={number} shop_web")).unwrap();
    }
    assert_refused(deploy(&lab, &site(None)), &["would lift shoal.http-auth"]);
}

#[test]
fn a_list_from_a_command_is_not_dropped_together_with_its_port() {
    let lab = joined(1, 0).unwrap();
    let db = |ports: &[&str]| json!({ "db": { "image": IMAGE, "ports": ports, "deploy": idle() } });
    deploy(&lab, &db(&["5432:80"])).ok().unwrap();
    lab.host(1).run("service update -d --port-allow 10.0.0.0/8 shop_db").unwrap();
    assert_refused(deploy(&lab, &db(&[])), &["would lift shoal.port-allow"]);
}

#[test]
fn a_rollback_skips_all_of_a_release_that_has_failed() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let release = |web: &str, worker: &str| {
        let mut services = json!({ "web": service(web), "worker": service(worker) });
        services["web"]["deploy"]["update_config"]["failure_action"] = json!("pause");
        services
    };
    deploy(&lab, &release("81", "81")).ok().unwrap();
    deploy(&lab, &release("none", "82")).failure().unwrap();
    let state = "service inspect -f {{.UpdateStatus.State}} shop_worker";
    eventually("the worker's update", LONG, || Ok(host.run(state)?.trim() == "completed")).unwrap();
    deploy(&lab, &release("83", "83")).ok().unwrap();

    host.run("stack rollback -d shop").unwrap();
    assert!(["shop_web", "shop_worker"].iter().all(|name| spec(host, name).contains("PORT=81")));
}

#[test]
fn a_secret_stays_while_an_update_or_a_backup_needs_it() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let file = lab.folder().join("key");
    fs::write(&file, "key").unwrap();
    for name in ["old", "s3"] {
        host.run(&format!("secret create {name} {}", file.display())).unwrap();
    }
    host.run(&format!("service create -q --name web --update-monitor 500ms --secret old {IMAGE}"))
        .unwrap();

    host.attempt("service update -q --secret-rm old --env-add PORT=none web")
        .unwrap()
        .failure()
        .unwrap();
    assert_refused(host.attempt("secret rm old").unwrap(), &["web", "unfinished update"]);
    host.run("service update -q --env-add PORT=80 web").unwrap();
    host.run("secret rm old").unwrap();

    let labels = "volume-label=shoal.backup=s3://vault/db,volume-label=shoal.backup-secret=s3";
    let mount = format!("--mount source=data,target=/data,{labels}");
    host.run(&format!("service create -d --name db --replicas 0 {mount} {IMAGE}")).unwrap();
    assert_refused(host.attempt("secret rm s3").unwrap(), &["the backups of service db"]);
    let socket = host.socket().display().to_string();
    let overview =
        host.inside("curl", &["-s", "--unix-socket", &socket, "http://_/shoal/overview"]);
    let overview: Json = serde_json::from_str(&overview.unwrap().ok().unwrap()).unwrap();
    assert_eq!(overview["Files"][0]["Services"], json!(["db"]));
    host.run("service rm db").unwrap();
    host.run("secret rm s3").unwrap();
}

#[test]
fn a_failed_update_never_returns_to_a_version_that_no_task_has_tried() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let options = "--update-monitor 2s --update-failure-action rollback --env PORT=80";
    host.run(&format!("service create -q --name web {options} {IMAGE}")).unwrap();
    host.run("service scale -d web=0").unwrap();
    eventually("no tasks", LONG, || Ok(host.run("ps -q")?.trim().is_empty())).unwrap();
    host.run("service update -d --env-add PORT=first web").unwrap();
    host.run("service scale -d web=1").unwrap();
    let has_crashed = || Ok(host.run("service ps web")?.contains("Failed"));
    eventually("a crash", LONG, has_crashed).unwrap();
    assert!(host.run("service history web").unwrap().contains(" crash"));

    host.run("service update -d --env-add PORT=second web").unwrap();
    let is_back = || Ok(spec(host, "web").contains("PORT=80"));
    eventually("the version that worked", LONG, is_back).unwrap();
}

#[test]
fn crashes_count_over_all_slots_and_periodic_runs_do_not() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let options = "--restart-delay 100ms --update-monitor 1s";
    host.run(&format!("service create -q --name web --replicas 2 {options} {IMAGE}")).unwrap();
    for _ in 0..2 {
        let containers =
            || host.run("ps -q").map(|ids| Vec::from_iter(ids.lines().map(str::to_owned)));
        eventually("both replicas", LONG, || Ok(containers()?.len() == 2)).unwrap();
        let killed = containers().unwrap();
        host.run(&format!("kill {}", killed.join(" "))).unwrap();
        assert!(containers().unwrap().iter().all(|id| !killed.contains(id)));
    }
    let is_reported = || Ok(host.attempt("status")?.out.contains("has crashed 4 times"));
    eventually("the crashes in status", LONG, is_reported).unwrap();
    assert!(host.attempt("explain web").unwrap().out.contains("crashes of this version: 4"));
    assert!(host.run("service history web").unwrap().contains("4 crashes"));
    host.run("service rm web").unwrap();

    import_machine(&lab).unwrap();
    let command = format!("{MACHINE_MOUNT} {MACHINE_IMAGE} /bin/true");
    host.run(&format!("service create -q --no-resolve-image --name tick {options} {command}"))
        .unwrap();
    host.run("service update -q --env-add RELEASE=2 tick").unwrap();
    host.run("status").unwrap();
    assert!(!host.run("service history tick").unwrap().contains("crash"));
}

#[test]
fn a_mounted_image_is_pulled_like_the_tasks_own() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let _registry = Registry::serve(&lab, None).unwrap();
    let assets = "127.0.0.1:5000/assets:1";
    for command in [format!("tag {IMAGE}"), "push".to_owned(), "rmi".to_owned()] {
        host.run(&format!("{command} {assets}")).unwrap();
    }

    let mount = format!("--mount type=image,source={assets},target=/assets");
    host.run(&format!("service create -q --name web --update-monitor 1ms {mount} {IMAGE}"))
        .unwrap();
    host.run(&format!("image inspect {assets}")).unwrap();
}

#[test]
fn a_misspelled_network_driver_leaves_nothing_that_blocks_the_corrected_file() {
    let lab = joined(1, 0).unwrap();
    let with_driver = |driver: &str| {
        let file = lab.folder().join("shop.yaml");
        let web = json!({ "image": IMAGE, "networks": ["back"], "deploy": idle() });
        let stack =
            json!({ "services": { "web": web }, "networks": { "back": { "driver": driver } } });
        fs::write(&file, stack.to_string()).unwrap();
        lab.host(1).attempt(&format!("stack deploy -q -c {} shop", file.display())).unwrap()
    };
    assert_refused(with_driver("overlai"), &["no node has", "overlai", "nothing was changed"]);
    with_driver("overlay").ok().unwrap();
}

#[test]
fn a_pre_deploy_command_that_no_node_takes_ends_the_wait() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    host.run(&format!("service create -q --name web --update-monitor 1ms {IMAGE}")).unwrap();
    let edit = "--label-add shoal.pre-deploy=/whoami --constraint-add node.labels.zone==none";
    let update = host.attempt(&format!("service update -q {edit} web")).unwrap();
    assert_refused(update, &["node.labels.zone"]);
}

#[test]
fn a_stack_gains_more_new_configs_than_one_entry_can_hold() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    deploy(&lab, &json!({ "web": { "image": IMAGE, "deploy": idle() } })).ok().unwrap();

    fs::write(lab.folder().join("big"), "x".repeat(490_000)).unwrap();
    let names = Vec::from_iter((0..7).map(|number| format!("big{number}")));
    let configs = Json::from_iter(names.iter().map(|name| (name, json!({ "file": "big" }))));
    let web = json!({ "image": IMAGE, "configs": names, "deploy": idle() });
    let file = lab.folder().join("shop.yaml");
    fs::write(&file, json!({ "services": { "web": web }, "configs": configs }).to_string())
        .unwrap();
    host.run(&format!("stack deploy -q --resolve-image never -c {} shop", file.display())).unwrap();
    assert!(spec(host, "shop_web").contains("shop_big6"));

    // New contents take effect as they are stored, so they can't be stored ahead.
    fs::write(lab.folder().join("big"), "y".repeat(490_000)).unwrap();
    let again = format!("stack deploy -q --resolve-image never -c {} shop", file.display());
    assert_refused(host.attempt(&format!("{again} --atomic")).unwrap(), &["too large"]);
    host.run(&again).unwrap();
    host.run("status").unwrap();

    host.run("stack rollback -q --to 1 shop").unwrap();
    assert!(!spec(host, "shop_web").contains("shop_big"));
}

#[test]
fn a_pruned_service_returns_with_the_restrictions_that_it_last_had() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let web = json!({ "image": IMAGE, "deploy": idle() });
    let mut admin = json!({ "image": IMAGE, "ports": ["8124:80"], "deploy": idle() });
    admin["deploy"]["labels"] = json!({ "shoal.http": "admin.test:80" });
    deploy(&lab, &json!({ "web": web, "admin": admin })).ok().unwrap();
    let edit = "--label-add shoal.http-allow=10.1.0.0/16 --publish-rm 80";
    host.run(&format!("service update -q {edit} shop_admin")).unwrap();

    let file = lab.folder().join("shop.yaml");
    fs::write(&file, json!({ "services": { "web": web } }).to_string()).unwrap();
    host.run(&format!("stack deploy -q --prune -c {} shop", file.display())).unwrap();
    host.run("stack rollback -q shop").unwrap();
    let restored = spec(host, "shop_admin");
    assert!(restored.contains("10.1.0.0/16") && !restored.contains("8124"), "{restored}");
}

#[test]
fn a_running_deploy_keeps_the_secret_and_the_network_of_a_service_that_has_finished() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let file = lab.folder().join("shop.yaml");
    fs::write(lab.folder().join("key"), "key").unwrap();
    let deploy = |version: &str, monitor: &str, options: &str| {
        let app = json!({ "image": IMAGE, "secrets": [version], "networks": [version],
            "deploy": idle() });
        let slow = json!({ "image": IMAGE, "environment": { "VERSION": version },
            "deploy": { "update_config": { "monitor": monitor } } });
        let stack = json!({ "services": { "app": app, "slow": slow },
            "secrets": { version: { "file": "key" } }, "networks": { version: {} } });
        fs::write(&file, stack.to_string()).unwrap();
        host.run(&format!("stack deploy {options} -c {} shop", file.display())).unwrap();
    };
    deploy("v1", "1ms", "-q");
    deploy("v2", "1h", "-d --atomic");

    for kind in ["secret", "network"] {
        let is_kept_by_deploy = || {
            let error = host.attempt(&format!("{kind} rm shop_v1"))?.failure()?;
            Ok(error.contains("the deploy of stack shop"))
        };
        eventually("a refusal that names the deploy", LONG, is_kept_by_deploy).unwrap();
    }

    deploy("v3", "1ms", "-q");
    for kind in ["secret", "network"] {
        let removed = host.attempt(&format!("{kind} rm shop_v1")).unwrap();
        assert!(removed.code == 0 && removed.err.contains("back to deploy 1"), "{removed:?}");
    }
    assert!(!host.attempt("stack rm shop").unwrap().err.contains("rolled back"));
}
