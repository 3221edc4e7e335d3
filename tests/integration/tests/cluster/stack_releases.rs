//! Checks that a deploy is one release, which the leader commits, concludes and rolls back whole.

use std::fs;

use integration::steps::advice::follow_advice;
use integration::steps::cli::run;
use integration::{CommandOutput, Host, IMAGE, LONG, Lab, eventually, joined};

const SECRETS: &str = "secrets: {own: {file: own}, shared: {external: true}}\n";

/// A service that only starts if the port is a number.
fn service(name: &str, port: &str, deploy: &str, rest: &str) -> String {
    let deploy = format!("deploy: {{restart_policy: {{delay: 100ms}}, {deploy}}}");
    format!("  {name}: {{image: {IMAGE}, environment: [PORT={port}], {deploy}, {rest}}}\n")
}

fn quick(name: &str, port: &str) -> String {
    service(name, port, "update_config: {monitor: 500ms}, rollback_config: {monitor: 1ms}", "")
}

fn rolling_back(name: &str, port: &str) -> String {
    let update = "update_config: {monitor: 1s, failure_action: rollback}";
    service(name, port, &format!("{update}, rollback_config: {{monitor: 1ms}}"), "")
}

fn deploy(lab: &Lab, options: &str, services: &[String], top: &str) -> CommandOutput {
    let file = lab.folder().join("shop.yaml");
    fs::write(&file, format!("{top}services:\n{}", services.concat())).unwrap();
    lab.host(1).attempt(&format!("stack deploy {options} -c {} shop", file.display())).unwrap()
}

/// Such as `shop_web PORT=80`, for each service.
fn deployed(host: &Host) -> Vec<String> {
    let format = "{{.Spec.Name}} {{index .Spec.TaskTemplate.ContainerSpec.Env 0}}";
    let mut names =
        Vec::from_iter(run(host, "service ls --format {{.Name}}").lines().map(str::to_owned));
    names.sort();
    let shown =
        |name: &String| host.shoal(&["service", "inspect", "-f", format, name]).unwrap().out;
    names.iter().map(|name| shown(name).trim().to_owned()).collect()
}

fn results(host: &Host) -> String {
    run(host, "stack history --format {{.Result}} shop").replace('\n', " ")
}

fn replicas(host: &Host, service: &str) -> String {
    run(host, &format!("service inspect -f {{{{.Spec.Mode.Replicated.Replicas}}}} {service}"))
}

#[test]
fn a_rollback_restores_a_whole_release_but_no_external_secret_and_lifts_no_restriction() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let [own, shared] = ["own", "shared"].map(|name| lab.folder().join(name));
    [&own, &shared].into_iter().for_each(|file| fs::write(file, "old").unwrap());
    run(host, &format!("secret create shared {}", shared.display()));
    let web = |port, labels: &str| {
        let deploy = format!("labels: {{shoal.http: 'shop.test:80', {labels}}}");
        service("web", port, &format!("replicas: 0, {deploy}"), "secrets: [own, shared]")
    };
    let scaled = |count: u32| service("scaled", "80", &format!("replicas: {count}"), "");
    let first = [web("80", ""), scaled(0), quick("free", "80"), quick("old", "80")];
    deploy(&lab, "", &first, SECRETS).ok().unwrap();

    [&own, &shared].into_iter().for_each(|file| fs::write(file, "new").unwrap());
    run(host, &format!("secret update shared {}", shared.display()));
    let closed = web("81", "shoal.http-allow: 10.0.0.0/8");
    let second = [closed, scaled(1), quick("free", "80"), quick("new", "80")];
    deploy(&lab, "--prune", &second, SECRETS).ok().unwrap();
    run(host, "service scale -d shop_free=0");

    let said = host.attempt("stack rollback shop").unwrap();
    assert_eq!(said.code, 0, "{said:?}");
    let services = ["free", "old", "scaled", "web"].map(|name| format!("shop_{name} PORT=80"));
    assert_eq!(deployed(host), services);
    assert_eq!([replicas(host, "shop_scaled"), replicas(host, "shop_free")], ["0", "0"]);
    assert!(said.err.contains("content of secret shop_own") && !said.err.contains("secret shared"));
    let versions = run(host, "service history shop_web");
    assert!(versions.lines().nth(1).unwrap().contains("shop_own:1"), "{versions}");
    assert!(versions.lines().nth(1).unwrap().contains("shared:2"), "{versions}");
    assert!(run(host, "service inspect shop_web").contains("10.0.0.0/8"), "{said:?}");

    // The versions of a removed service are part of a manager's stored state.
    host.kill().unwrap();
    host.start().unwrap();
    lab.settle().unwrap();
    run(host, "stack rollback shop");
    assert_eq!(
        deployed(host)[1..],
        ["shop_new PORT=80", "shop_scaled PORT=80", "shop_web PORT=81"]
    );
}

#[test]
fn the_leader_rolls_back_the_rest_of_a_deploy_without_its_client() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let release = |web, worker| [quick("a-worker", worker), rolling_back("web", web)];
    let first = ["shop_a-worker PORT=80", "shop_web PORT=80"];
    deploy(&lab, "", &release("80", "80"), "").ok().unwrap();

    let second = [&release("bad", "81")[..], &[quick("extra", "81")]].concat();
    deploy(&lab, "-d", &second, "").ok().unwrap();
    eventually("the rollback", LONG, || Ok(results(host) == "succeeded failed succeeded")).unwrap();
    assert_eq!(deployed(host), first);

    let error = deploy(&lab, "", &release("worse", "82"), "").failure().unwrap();
    assert!(error.contains("shop_web") && error.contains("including shop_a-worker"), "{error}");
    assert_eq!(deployed(host), first);
    assert!(!run(host, "stack config --stored shop").contains("worse"));
    assert_ne!(host.attempt("status").unwrap().code, 0);

    let before = results(host);
    let said = host.attempt("stack rollback shop").unwrap();
    assert!(said.code == 0 && said.err.contains("Nothing to change"), "{said:?}");
    assert_eq!(results(host), before);
    run(host, "status");
}

#[test]
fn no_rollback_returns_to_a_version_that_never_worked() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let pausing = |web, worker| [quick("a-worker", worker), quick("web", web)];
    let release = |web, worker| [quick("a-worker", worker), rolling_back("web", web)];
    let first = ["shop_a-worker PORT=80", "shop_web PORT=80"];
    deploy(&lab, "", &pausing("80", "80"), "").ok().unwrap();

    host.attempt("service update --env-add PORT=bad shop_web").unwrap().failure().unwrap();
    deploy(&lab, "", &release("worse", "81"), "").failure().unwrap();
    assert_eq!(deployed(host), first);

    run(host, "service scale shop_web=0");
    deploy(&lab, "", &pausing("untried", "82"), "").ok().unwrap();
    host.attempt("service scale shop_web=1").unwrap().failure().unwrap();
    deploy(&lab, "", &pausing("83", "83"), "").ok().unwrap();
    run(host, "stack rollback shop");
    assert_eq!(deployed(host), first);
}

#[test]
fn an_automatic_rollback_keeps_a_label_that_was_added_during_the_deploy() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let web = |port| service("web", port, "update_config: {monitor: 10m}", "");
    deploy(&lab, "-d", &[quick("a-worker", "80"), quick("web", "80")], "").ok().unwrap();
    eventually("the first deploy", LONG, || Ok(results(host) == "succeeded")).unwrap();

    deploy(&lab, "-d --atomic", &[quick("a-worker", "81"), web("81")], "").ok().unwrap();
    run(host, "service update -d --label-add team=a shop_a-worker");
    // The new task fails its update by exiting within the monitor period.
    eventually("the new task to be killed", LONG, || {
        let containers = run(host, "ps -q --filter name=shop_web");
        containers.lines().for_each(|id| drop(host.attempt(&format!("kill {id}"))));
        Ok(deployed(host) == ["shop_a-worker PORT=80", "shop_web PORT=80"])
    })
    .unwrap();
    assert_eq!(run(host, "service inspect -f {{.Spec.Labels.team}} shop_a-worker"), "a");
}

#[test]
fn an_automatic_rollback_keeps_what_was_rotated_or_closed_and_survives_an_update_by_hand() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let own = lab.folder().join("own");
    let secrets = "secrets: {own: {file: own}}\n";
    let app = |port, ports: &str| {
        service(
            "app",
            port,
            "update_config: {monitor: 1ms}, rollback_config: {monitor: 1ms}",
            &format!("secrets: [own], ports: [{ports}]"),
        )
    };
    fs::write(&own, "leaked").unwrap();
    let first =
        [app("80", "'8311:80', '8312:81'"), quick("other", "80"), rolling_back("web", "80")];
    deploy(&lab, "", &first, secrets).ok().unwrap();
    fs::write(&own, "rotated").unwrap();
    run(host, &format!("secret update shop_own {}", own.display()));

    // The update of `web` waits for a job that can't run, and fails once that is removed.
    let gate =
        "environment: [PORT=81], depends_on: {gate: {condition: service_completed_successfully}}";
    let job = service(
        "gate",
        "80",
        "mode: replicated-job, placement: {constraints: [node.labels.open==1]}",
        "",
    );
    let second = [
        app("81", "'127.0.0.1:8311:80'"),
        quick("other", "81"),
        job,
        rolling_back("web", "81").replace("environment: [PORT=81]", gate),
    ];
    deploy(&lab, "-d", &second, secrets).ok().unwrap();
    run(host, "service update -d --env-add X=1 shop_other");
    run(host, "service rm shop_gate");

    eventually("the rollback", LONG, || Ok(deployed(host)[0] == "shop_app PORT=80")).unwrap();
    let versions = run(host, "service history shop_app");
    assert!(versions.lines().nth(1).unwrap().contains("shop_own:2"), "{versions}");
    let spec = run(host, "service inspect -f {{.Spec.EndpointSpec}} shop_app");
    assert!(spec.contains("127.0.0.1") && !spec.contains("8312"), "{spec}");
    assert!(host.attempt("status").unwrap().out.contains("shop_other wasn't rolled back"));
}

#[test]
fn an_atomic_deploy_returns_after_any_failure_but_leaves_upgraded_data_and_says_so() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    run(host, &format!("tag {IMAGE} shoal/db:2"));
    let release = |image: &str, port| {
        let db = service("db", "80", "update_config: {monitor: 1ms}", "volumes: ['data:/data']");
        let web = service("web", port, "update_config: {monitor: 1s}", "depends_on: [db]");
        [db.replace(IMAGE, image), web, quick("worker", if port == "80" { "80" } else { "81" })]
    };
    let volumes = "volumes: {data: {}}\n";
    let first = ["db", "web", "worker"].map(|name| format!("shop_{name} PORT=80"));
    deploy(&lab, "", &release(IMAGE, "80"), volumes).ok().unwrap();

    let error = deploy(&lab, "--atomic", &release(IMAGE, "bad"), volumes).failure().unwrap();
    assert!(error.contains("Stack shop was rolled back"), "{error}");
    assert_eq!(deployed(host), first);

    let error = deploy(&lab, "--atomic", &release("shoal/db:2", "bad"), volumes).failure().unwrap();
    assert!(error.contains("shop_db wasn't rolled back"), "{error}");
    assert_eq!(deployed(host), first);
    assert!(run(host, "service inspect shop_db").contains("shoal/db:2"));
    let status = host.attempt("status").unwrap();
    assert!(status.out.contains("the deploy of stack shop has stopped"), "{status:?}");

    follow_advice(&lab, host, "deploy-failed");
    assert!(!run(host, "service ls").contains("shoal/db:2"));
    run(host, "status");
}

#[test]
fn a_deploy_succeeds_without_its_client_and_keeps_a_stopped_service_stopped() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let release =
        |port| [service("web", port, "update_config: {monitor: 2s}", ""), quick("idle", port)];
    deploy(&lab, "", &release("80"), "").ok().unwrap();
    run(host, "service stop shop_idle");

    let left = deploy(&lab, "--wait-timeout 1ms --expires 1h", &release("81"), "");
    assert!(left.code != 0 && left.err.contains("shop_idle stays stopped"), "{left:?}");
    eventually("the result", LONG, || Ok(results(host) == "succeeded succeeded")).unwrap();
    assert_ne!(run(host, "stack ls --format {{.Expires}}"), "");
    assert!(run(host, "service ls -f name=shop_idle --format {{.Replicas}}").starts_with("0/"));
}

#[test]
fn a_deploy_is_one_change_unless_it_is_too_large_for_one() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let services = ["a", "b"].map(|name| service(name, "80", "replicas: 0", ""));
    let versions = || run(host, "service inspect -f {{.Version.Index}} shop_a shop_b");
    deploy(&lab, "", &services, "").ok().unwrap();
    assert_eq!(versions().lines().next(), versions().lines().last());

    fs::write(lab.folder().join("large"), "x".repeat(450_000)).unwrap();
    let configs = (1..=8).map(|number| format!("c{number}: {{file: large}}"));
    let top = format!("configs: {{{}}}\n", Vec::from_iter(configs).join(", "));
    let all = "configs: [c1, c2, c3, c4, c5, c6, c7, c8]";
    deploy(&lab, "", &["a", "b"].map(|it| service(it, "81", "replicas: 0", all)), &top)
        .ok()
        .unwrap();
    assert_eq!(results(host), "succeeded succeeded");

    run(host, "stack rollback shop");
    assert_eq!(deployed(host), ["shop_a PORT=80", "shop_b PORT=80"]);
    let removed = host.attempt("config rm shop_c1").unwrap();
    assert!(removed.err.contains("no longer be rolled back to deploy 2"), "{removed:?}");
}

#[test]
fn a_renamed_service_keeps_its_restrictions_and_closed_ports() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let web = |name, labels: &str, ports: &str| {
        let deploy = format!("replicas: 0, labels: {{shoal.http: 'shop.test:80', {labels}}}");
        [service(name, "80", &deploy, &format!("ports: [{ports}]"))]
    };
    deploy(&lab, "", &web("web", "", "'8321:80', '8322:81'"), "").ok().unwrap();
    let allow = "shoal.http-allow: 10.0.0.0/8";
    run(host, "service update -d --label-add shoal.http-allow=10.0.0.0/8 shop_web");

    let refused = deploy(&lab, "--prune", &web("site", "", "'127.0.0.1:8321:80'"), "");
    assert!(
        refused.code != 0 && refused.err.contains("would lift shoal.http-allow"),
        "{refused:?}"
    );
    deploy(&lab, "--prune", &web("site", allow, "'127.0.0.1:8321:80'"), "").ok().unwrap();

    run(host, "stack rollback --to 1 shop");
    let spec = run(host, "service inspect -f {{.Spec.EndpointSpec}} shop_web");
    assert!(spec.contains("127.0.0.1") && !spec.contains("8322"), "{spec}");
}

#[test]
fn a_rollback_across_two_failed_deploys_keeps_a_rotation_and_admits_what_is_left() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let own = lab.folder().join("own");
    let secrets = "secrets: {own: {file: own}}\n";
    let user = |name, port| service(name, port, "replicas: 0", "secrets: [own]");
    fs::write(&own, "leaked").unwrap();
    deploy(&lab, "", &[user("a", "80"), user("old", "80"), quick("web", "80")], secrets)
        .ok()
        .unwrap();
    let renamed = |port, web| [user("a", port), user("new", "80"), quick("web", web)];
    assert_ne!(deploy(&lab, "--prune", &renamed("81", "bad"), secrets).code, 0);

    fs::write(&own, "rotated").unwrap();
    run(host, &format!("secret update shop_own {}", own.display()));
    let said = deploy(&lab, "--atomic", &renamed("82", "worse"), secrets);
    assert!(said.err.contains("Only part of stack shop was rolled back"), "{said:?}");
    assert!(said.err.contains("shop_a keeps part of an earlier deploy"), "{said:?}");
    let versions = run(host, "service history shop_old");
    assert!(versions.lines().nth(1).unwrap().contains("shop_own:2"), "{versions}");
}
