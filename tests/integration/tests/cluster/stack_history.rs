//! Tests a stack's history, the rollbacks to its entries, and the inputs that a deploy stores.

use std::fs;

use integration::steps::web::get_json;
use integration::{CommandOutput, Host, IMAGE, LONG, Lab, eventually, joined};
use serde_json::json;

/// Deploys `shop`, whose service `web` only starts if the port is a number.
fn deploy(lab: &Lab, options: &str, port: &str, rest: &str) -> CommandOutput {
    let file = lab.folder().join("shop.yaml");
    let settings = "deploy: {update_config: {monitor: 500ms}}";
    let web = format!("web: {{image: {IMAGE}, environment: [PORT={port}], {settings}}}");
    fs::write(&file, format!("services:\n  {web}\n{rest}")).unwrap();
    lab.host(1).attempt(&format!("stack deploy {options} -c {} shop", file.display())).unwrap()
}

fn history(host: &Host) -> Vec<String> {
    let format = "{{.Number}} {{.Result}} {{.Changes}}";
    host.shoal(&["stack", "history", "--format", format, "shop"]).unwrap().lines().unwrap()
}

fn assert_runs(host: &Host, port: &str) {
    for command in ["service inspect -f {{.Spec}} shop_web", "stack config --stored shop"] {
        let shown = host.run(command).unwrap();
        assert!(shown.contains(&format!("PORT={port}")), "{command}: {shown}");
    }
}

fn assert_refused(host: &Host, command: &str, reason: &str) {
    let error = host.attempt(command).unwrap().failure().unwrap();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn a_rollback_does_what_its_preview_showed_and_only_once() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let extra = format!("  extra: {{image: {IMAGE}, deploy: {{replicas: 0}}}}");
    deploy(&lab, "", "80", "").ok().unwrap();
    deploy(&lab, "", "80", "# a comment").ok().unwrap();
    deploy(&lab, "", "81", &extra).ok().unwrap();
    deploy(&lab, "", "none", &extra).failure().unwrap();
    let deploys = [
        "3 failed shop_web: environment (PORT)",
        "2 succeeded shop_extra: created; shop_web: environment (PORT)",
        "1 succeeded shop_web: created",
    ];
    assert_eq!(history(host), deploys);

    let preview = host.attempt("stack rollback --to 1 --dry-run shop").unwrap();
    let changes = "~ service shop_extra\n    removed, and its data stays\n\
                   ~ service shop_web\n    environment (PORT)\n";
    assert!(preview.out.starts_with(changes), "{preview:?}");
    assert_runs(host, "none");

    // Two people respond to the same failure.
    let pinned = preview.out.trim().rsplit_once("run: shoal ").unwrap().1;
    host.run(pinned).unwrap();
    assert_refused(host, pinned, "is at version");
    assert_runs(host, "80");

    assert_refused(host, "stack rollback --to 3 shop", "deploy 3 of stack shop failed");
    assert_refused(host, "stack rollback --to 4 shop", "already at deploy 4");
    assert_refused(host, "stack rollback --to 9 shop", "has no deploy 9");
    assert_refused(host, "stack history other", "nothing found in stack");

    host.kill().unwrap();
    host.start().unwrap();
    lab.settle().unwrap();
    let after = history(host);
    assert_eq!(
        after[0],
        "4 succeeded rollback to 1 (shop_extra: removed; shop_web: environment (PORT))"
    );
    assert_eq!(after[1..], deploys);
    host.run("stack rollback -d --to 3 --force shop").unwrap();
    assert_runs(host, "none");
}

#[test]
fn a_rollback_skips_the_files_of_a_detached_deploy_that_failed() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    deploy(&lab, "", "80", "").ok().unwrap();
    for port in ["bad", "worse"] {
        deploy(&lab, "-d", port, "").ok().unwrap();
        let is_paused = || Ok(host.run("service inspect shop_web")?.contains("paused"));
        eventually("the failure", LONG, is_paused).unwrap();
    }

    host.run("stack rollback shop").unwrap();
    assert_runs(host, "80");
    let results = host.run("stack history --format {{.Result}} shop").unwrap();
    assert_eq!(results, "succeeded\nfailed\nfailed\nsucceeded\n");
}

#[test]
fn a_deploy_that_cannot_be_scheduled_has_failed_and_so_has_a_return_to_it() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let file = lab.folder().join("shop.yaml");
    deploy(&lab, "", "80", "").ok().unwrap();
    let text = fs::read_to_string(&file).unwrap();
    let placed = "deploy: {placement: {constraints: [node.labels.disk==none]}, ";
    fs::write(&file, text.replace("deploy: {", placed)).unwrap();
    let wait_for = |results: &str| {
        let shown = || host.run("stack history --format {{.Result}} shop");
        eventually(results, LONG, || Ok(shown()? == results)).unwrap();
    };

    host.run(&format!("stack deploy -d -c {} shop", file.display())).unwrap();
    wait_for("failed\nsucceeded\n");
    host.run("stack rollback shop").unwrap();
    assert!(host.attempt("stack rollback -d shop").unwrap().err.contains("Nothing to change"));
    assert_refused(host, "stack rollback -d --to 2 shop", "deploy 2 of stack shop failed");

    host.run("stack rollback -d --to 2 --force shop").unwrap();
    wait_for("failed\nsucceeded\nfailed\nsucceeded\n");
}

#[test]
fn a_first_version_that_never_ran_has_failed_even_after_it_was_pruned() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let results = || host.run("stack history --format {{.Result}} shop");
    let extra = |constraint: &str| {
        format!(
            "  extra: {{image: {IMAGE}, deploy: {{placement: {{constraints: [{constraint}]}}}}}}"
        )
    };
    deploy(&lab, "-d", "80", &extra("node.labels.disk==none")).ok().unwrap();
    eventually("the failure", LONG, || Ok(results()? == "failed\n")).unwrap();

    deploy(&lab, "-d", "80", &extra("")).ok().unwrap();
    assert_refused(host, "stack rollback -d shop", "a version that failed");
    deploy(&lab, "-d --prune", "80", "").ok().unwrap();
    assert!(results().unwrap().ends_with("\nfailed\n"));
}

#[test]
fn a_rollback_ends_the_problem_of_an_automatic_one() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let file = lab.folder().join("shop.yaml");
    deploy(&lab, "", "80", "").ok().unwrap();
    let text = fs::read_to_string(&file).unwrap().replace("PORT=80", "PORT=none");
    fs::write(&file, text.replace("monitor:", "failure_action: rollback, monitor:")).unwrap();
    assert_refused(host, &format!("stack deploy -c {} shop", file.display()), "rolled back");
    assert!(host.run("stack status shop").unwrap().contains("unhealthy"));

    host.run("stack rollback shop").unwrap();
    let is_healthy = || Ok(host.run("stack status shop")?.contains(" healthy"));
    eventually("the problem to end", LONG, is_healthy).unwrap();
}

#[test]
fn a_stack_without_a_record_is_pinned_by_its_services() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let label = "--label com.docker.stack.namespace=shop";
    host.run(&format!("service create -d --replicas 0 --name shop_web {label} {IMAGE}")).unwrap();
    host.run("service update -d --env-add A=1 shop_web").unwrap();
    let pinned = || {
        let preview = host.run("stack rollback --dry-run shop").unwrap();
        preview.trim().rsplit_once("run: shoal ").unwrap().1.to_owned()
    };

    let outdated = pinned();
    host.run("service update -d --env-add A=2 shop_web").unwrap();
    assert_refused(host, &outdated, "is at version");
    host.run(&pinned()).unwrap();
    assert!(host.run("service inspect -f {{.Spec}} shop_web").unwrap().contains("A=1"));
}

#[test]
fn a_deploy_stores_the_inputs_that_it_used_and_a_shell_never_reuses_them() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let dir = lab.folder();
    let web = "environment: ['URL=db://${PASSWORD}'], env_file: app.env, secrets: [a, b]";
    let text = format!(
        "services: {{web: {{image: {IMAGE}, {web}, deploy: {{replicas: 0}}}}}}\n\
         secrets: {{a: {{file: a.txt}}, b: {{environment: KEY}}}}"
    );
    let variables = "PASSWORD=hunter2\nKEY=secret-b\nUNUSED=1";
    let files =
        [("shop.yaml", &*text), (".env", variables), ("app.env", "A=1"), ("a.txt", "secret-a")];
    for (name, content) in files {
        fs::write(dir.join(name), content).unwrap();
    }
    let deploy = format!("stack deploy -d -c {}/shop.yaml shop", dir.display());
    host.run(&deploy).unwrap();

    let stored = json!({
        "Directory": dir,
        "Variables": {"PASSWORD": "hunter2"},
        "Files": {"app.env": "A=1"},
        "Fields": [],
        "DeployedFields": [],
    });
    assert_eq!(get_json(host, "/shoal/stacks/shop/inputs").unwrap(), stored);
    assert!(!host.run("stack config --json shop").unwrap().contains("hunter2"));

    fs::remove_file(dir.join(".env")).unwrap();
    assert_refused(host, &format!("{deploy} --keep-missing"), "variable PASSWORD");
}
