//! Tests secrets whose values come from a driver.

use std::fs;
use std::time::Duration;

use integration::{
    Host, IMAGE, LONG, Lab, Registry, SHORT, SecretProvider, Task, eventually, joined,
};
use serde_json::{Value, json};

use super::mock::{assert_has, failure, write_plugin};

const STACK: &str = "
version: '3.8'
services:
  app:
    image: shoal/whoami:latest
    volumes: ['/bin/busybox:/bin/busybox:ro']
    secrets: [key]
secrets:
  key: { driver: vault, labels: { path: shop/key } }
";

/// Starts a cluster whose managers have the driver `vault`.
fn cluster(managers: usize) -> (Lab, SecretProvider) {
    let lab = joined(managers, 1).unwrap();
    let vault = SecretProvider::default();
    lab.hosts()[..managers].iter().for_each(|host| vault.serve(host, "vault").unwrap());
    (lab, vault)
}

/// Creates a service on the worker, without waiting for it.
fn create(manager: &Host, name: &str, options: &str) {
    let shell = "--mount type=bind,source=/bin/busybox,target=/bin/busybox,readonly";
    let place = "--constraint node.role==worker --update-monitor 0s";
    manager
        .run(&format!("service create -d --name {name} {shell} {place} {options} {IMAGE}"))
        .unwrap();
}

/// Creates a secret with this mode, and a service of the same name that uses it.
fn create_with_mode(manager: &Host, mode: &str, secret_options: &str, options: &str) {
    manager.run(&format!("secret create {secret_options} --label mode={mode} {mode}")).unwrap();
    create(manager, mode, &format!("--secret {mode} {options}"));
}

fn read(manager: &Host, task: &Task, path: &str) -> String {
    manager.run(&format!("exec {}.{} /bin/busybox cat {path}", task.name, task.id)).unwrap()
}

fn running(manager: &Host, service: &str) -> Task {
    manager.wait_for_running(service, 1, LONG).unwrap().remove(0)
}

fn wait_for_output(host: &Host, command: &str, text: &str, limit: Duration) {
    eventually(text, limit, || {
        let output = host.attempt(command)?.out;
        anyhow::ensure!(output.contains(text), "{output}");
        Ok(true)
    })
    .unwrap();
}

fn wait_for_replacement(manager: &Host, service: &str, old: &Task) -> Task {
    eventually("the replacement", LONG, || {
        Ok(manager.running_tasks(service)?.iter().any(|task| task.id != old.id))
    })
    .unwrap();
    running(manager, service)
}

/// Checks that the task has the only value that was fetched for it.
#[track_caller]
fn assert_fetched_once(manager: &Host, vault: &SecretProvider, task: &Task) {
    assert_eq!(vault.values(&task.id), [read(manager, task, "/run/secrets/key")]);
}

fn assert_no_leaks(lab: &Lab, vault: &SecretProvider) {
    for host in lab.hosts() {
        let leaks = SecretProvider::leaks(host);
        assert!(leaks.is_empty(), "{leaks:?}");
    }

    // The Raft log is encrypted, so the stored tasks are checked through the API.
    let manager = lab.host(1);
    for service in manager.run("service ls --format {{.Name}}").unwrap().lines() {
        let tasks = manager.run(&format!("service ps --no-trunc {service}")).unwrap();
        assert!(!tasks.contains(SecretProvider::MARKER), "{tasks}");
        assert!(!json!(vault.requests(service)).to_string().contains(SecretProvider::MARKER));
    }
}

#[test]
fn each_task_gets_its_own_value_and_an_update_fetches_before_it_stops() {
    let (lab, vault) = cluster(1);
    let manager = lab.host(1);
    let docker = |command: &str| {
        let args: Vec<&str> = command.split(' ').collect();
        manager.docker(lab.folder(), &args).unwrap().ok().unwrap()
    };
    docker("secret create --driver vault --label path=shop/db key");
    assert_eq!(docker("secret ls --format {{.Name}}:{{.Driver}}"), "key:vault\n");
    assert_has(&manager.run("secret ls").unwrap(), "vault");

    let ports = "--publish published=5353,target=53,protocol=udp";
    create(manager, "web", &format!("--secret key --hostname db --label tier=1 {ports}"));
    let first = running(manager, "web");
    assert_fetched_once(manager, &vault, &first);
    let id = |command: &str| docker(&format!("{command} --format {{{{.ID}}}}")).trim().to_owned();
    let request = json!({
        "SecretName": "key", "SecretLabels": { "path": "shop/db" },
        "ServiceHostname": "db", "ServiceID": id("service inspect web"), "ServiceName": "web",
        "ServiceLabels": { "tier": "1" },
        "TaskID": first.id, "TaskName": format!("web.1.{}", first.id), "TaskImage": IMAGE,
        "NodeID": id(&format!("node inspect {}", first.node)),
        "ServiceEndpointSpec": {
            "Ports": [{ "Protocol": 1, "TargetPort": 53, "PublishedPort": 5353 }],
        },
    });
    assert_eq!(vault.requests("web"), [request]);

    vault.set_sealed(true);
    manager.run("service restart -d web").unwrap();
    wait_for_output(manager, "explain web", "the vault is sealed", SHORT);
    wait_for_output(manager, "status", "service web cannot get secret key", SHORT);
    assert_eq!(manager.running_tasks("web").unwrap(), std::slice::from_ref(&first));

    vault.set_sealed(false);
    let second = wait_for_replacement(manager, "web", &first);
    assert_fetched_once(manager, &vault, &second);
    assert_eq!(second.error, "");
    let time = |task: &Task, field: &str| {
        let name = format!("{}.{}", task.name, task.id);
        let inspected =
            lab.host(2).shoal(&["container", "inspect", &name]).unwrap().json().unwrap();
        inspected[0]["State"][field].as_str().unwrap().to_owned()
    };
    let stopped = time(&first, "FinishedAt");
    assert!(time(&first, "StartedAt") < stopped && stopped <= time(&second, "StartedAt"));

    fs::write(lab.folder().join("stack.yml"), STACK).unwrap();
    docker("stack deploy -c stack.yml theirs");
    let deploy = format!("stack deploy --detach=true -c {}/stack.yml", lab.folder().display());
    for stack in ["ours", "ours", "theirs"] {
        manager.run(&format!("{deploy} {stack}")).unwrap();
    }
    assert_fetched_once(manager, &vault, &running(manager, "ours_app"));
    eventually("Docker's stack", LONG, || Ok(!vault.requests("theirs_app").is_empty())).unwrap();
    assert_eq!(vault.requests("theirs_app")[0]["SecretLabels"]["path"], "shop/key");

    check_rejections(&lab);
    assert_no_leaks(&lab, &vault);
}

fn check_rejections(lab: &Lab) {
    let manager = lab.host(1);
    let file = lab.folder().join("stack.yml").display().to_string();
    let service = |options: &str| format!("service create -d {options} {IMAGE}");
    let backup = "volume-label=shoal.backup=s3://a/b,volume-label=shoal.backup-secret=key";
    let stored = "only tasks can use it";

    for (command, error) in [
        ("secret create --driver typo other".to_owned(), "plugin \"typo\" not found"),
        ("config create --driver vault other".to_owned(), "only secrets can have a driver"),
        (format!("secret create --driver vault other {file}"), "--driver provides the value"),
        (format!("secret update key {file}"), "service restart"),
        (service("--secret source=key,in-place"), "cannot be updated in place"),
        (service("--http a.test:80 --label shoal.http-auth=key"), stored),
        (service("--http a.test:80 --label shoal.http-cert=key"), stored),
        (service(&format!("--mount source=data,target=/data,{backup}")), stored),
    ] {
        assert_has(&failure(manager, &command), error);
    }
}

#[test]
fn bad_values_and_hung_calls_only_hold_up_their_own_tasks() {
    let (lab, vault) = cluster(1);
    let manager = lab.host(1);
    vault.serve(manager, "stuck").unwrap();
    manager.run("secret create -d stuck --label mode=hang stuck").unwrap();
    let stuck = ["a", "b", "c", "d", "e"];
    stuck.iter().for_each(|name| create(manager, name, "--secret stuck --replicas 2"));
    let calls = || stuck.iter().map(|name| vault.requests(name).len()).sum::<usize>();
    eventually("the driver's limit", SHORT, || Ok(calls() == 8)).unwrap();

    create_with_mode(manager, "hang", "-d vault", "--replicas 9");
    for mode in ["empty", "too-large", "server-error", "largest"] {
        create_with_mode(manager, mode, "-d vault", "--replicas 1");
    }
    for mode in ["template", "bad-template"] {
        let options = "--restart-condition none";
        create_with_mode(manager, mode, "-d vault --template-driver golang", options);
    }

    let task = running(manager, "template");
    let expanded = format!("{} in slot 1", vault.values(&task.id)[0]);
    assert_eq!(read(manager, &task, "/run/secrets/template"), expanded);
    assert_eq!(read(manager, &running(manager, "largest"), "/run/secrets/largest").len(), 511_999);
    assert_eq!((calls(), vault.requests("hang").len()), (8, 2));

    for (service, error) in [
        ("empty", "larger than 0"),
        ("too-large", "less than 512000 bytes"),
        ("server-error", "500 Internal Server Error"),
        ("bad-template", "cannot expand the template"),
    ] {
        wait_for_output(manager, &format!("explain {service}"), error, SHORT);
        assert_eq!(manager.running_tasks(service).unwrap(), []);
    }
    if testkit::is_long_run() {
        wait_for_output(manager, "explain hang", "timed out after 30 s", LONG);
    }

    // Removing a service cancels its calls, which lets the next ones through.
    let busy = stuck.into_iter().find(|name| vault.requests(name).len() >= 2).unwrap();
    manager.run(&format!("service rm {busy}")).unwrap();
    eventually("the next calls", SHORT, || Ok(calls() >= 10)).unwrap();
    assert_no_leaks(&lab, &vault);
}

#[test]
fn running_tasks_keep_their_values_when_the_leader_or_their_daemon_restarts() {
    if !testkit::is_long_run() {
        return testkit::skip("it takes half a minute: set SHOAL_LONG_TESTS=1");
    }
    let lab = joined(3, 1).unwrap();
    let [first, second, third, worker] = lab.hosts() else { panic!("expected four hosts") };
    let vault = SecretProvider::default();
    [first, second].iter().for_each(|host| vault.serve(host, "vault").unwrap());
    first.run("secret create --driver vault key").unwrap();
    let missing = format!("secret driver vault is not running on manager {}", third.name());
    wait_for_output(first, "status", &missing, SHORT);
    vault.serve(third, "vault").unwrap();
    eventually("no problem", SHORT, || Ok(!first.attempt("status")?.out.contains("vault")))
        .unwrap();

    let config = lab.folder().join("config");
    fs::write(&config, "one").unwrap();
    first.run(&format!("config create live {}", config.display())).unwrap();
    create(first, "web", "--secret key --config source=live,in-place");
    let task = running(first, "web");

    // This task has its value, but stays `starting` because its health check never passes.
    create(first, "slow", "--secret key --health-cmd false --health-start-period 1h");
    wait_for_output(first, "service ps slow", "Starting", LONG);
    let slow = first.tasks("slow").unwrap().remove(0);
    vault.set_sealed(true);
    create(first, "late", "--secret key");
    wait_for_output(first, "explain late", "the vault is sealed", SHORT);

    assert_eq!(first.leader().unwrap(), first.name());
    first.kill().unwrap();
    eventually("a new leader", LONG, || Ok(second.leader()? != first.name())).unwrap();
    first.start().unwrap();
    let asked = vault.requests("late").len();
    eventually("the new leader's call", LONG, || Ok(vault.requests("late").len() > asked)).unwrap();
    worker.kill().unwrap();
    worker.start().unwrap();
    vault.set_sealed(false);

    for task in [&running(second, "late"), &task, &slow] {
        assert_fetched_once(second, &vault, task);
    }
    assert_eq!([vault.requests("web").len(), vault.requests("slow").len()], [1, 1]);
    fs::write(&config, "two").unwrap();
    second.run(&format!("config update live {}", config.display())).unwrap();
    eventually("the new config", SHORT, || Ok(read(second, &task, "/live") == "two")).unwrap();
    assert_no_leaks(&lab, &vault);
}

#[test]
fn a_task_that_holds_a_host_port_is_replaced_and_a_rollback_fetches_again() {
    if !testkit::is_long_run() {
        return testkit::skip("it takes half a minute: set SHOAL_LONG_TESTS=1");
    }
    let (lab, vault) = cluster(1);
    let manager = lab.host(1);
    manager.run("secret create --driver vault key").unwrap();
    create(
        manager,
        "web",
        "--secret source=key,env=KEY --publish mode=host,published=81,target=80",
    );
    let first = running(manager, "web");

    // The replacement can't get a node, so only a trial fetch can protect the old task.
    vault.set_sealed(true);
    manager.run("service update -d --env-add A=1 web").unwrap();
    wait_for_output(manager, "explain web", "the vault is sealed", SHORT);
    assert_eq!(manager.running_tasks("web").unwrap(), std::slice::from_ref(&first));

    vault.set_sealed(false);
    let second = wait_for_replacement(manager, "web", &first);
    manager.run("service rollback -d web").unwrap();
    let third = wait_for_replacement(manager, "web", &second);

    let [_trial, value] = &vault.values(&third.id)[..] else { panic!("expected two calls") };
    assert_eq!(read(manager, &third, "/run/secrets/key"), *value);
    assert_has(&manager.run("exec web /bin/busybox env").unwrap(), value);
    assert_no_leaks(&lab, &vault);
}

#[test]
fn a_cluster_plugin_can_be_a_secret_driver() {
    if !testkit::is_long_run() {
        return testkit::skip("the other tests use a socket plugin: set SHOAL_LONG_TESTS=1");
    }
    let lab = joined(1, 1).unwrap();
    let _registry = Registry::serve(&lab, None).unwrap();
    let manager = lab.host(1);
    let config: Value = json!({
        "interface": { "types": ["docker.secretprovider/1.0"], "socket": "vault.sock" },
        "entrypoint": ["/usr/bin/python3", "/secrets.py"],
    });
    let dir = write_plugin(&lab.folder().join("plugin"), config);
    fs::write(format!("{dir}/rootfs/secrets.py"), include_str!("secrets.py")).unwrap();

    let remote = "127.0.0.1:5000/vault";
    for command in [
        format!("plugin create {remote} {dir}"),
        format!("plugin push {remote}"),
        format!("plugin rm {remote}"),
        format!("plugin install --cluster --grant-all-permissions --alias vault {remote}"),
        "secret create --driver vault --label path=shop/db key".to_owned(),
    ] {
        manager.run(&command).unwrap();
    }

    create(manager, "web", "--secret key");
    assert_eq!(read(manager, &running(manager, "web"), "/run/secrets/key"), "shop/db");
    assert!(!manager.attempt("status").unwrap().out.contains("secret driver"));
}
