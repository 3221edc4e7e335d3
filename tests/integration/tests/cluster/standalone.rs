//! Checks that standalone containers outlive their daemon and their node's membership, and restart
//! in dependency order.

use std::time::Duration;

use integration::steps::faults::below;
use integration::{
    CommandOutput, Host, IMAGE, LONG, Lab, Leftovers, booted, eventually, load_image,
};

/// The default number of kills. `SHOAL_ROUNDS` overrides it.
const ROUNDS: u64 = 8;
/// A process that exits on its stop signal.
const SERVER: &str = "trap 'exit 0' TERM; /bin/sh -c 'sleep 600' & wait";

fn lab() -> Lab {
    let lab = booted(1).unwrap();
    load_image(&lab).unwrap();
    lab
}

fn try_docker(host: &Host, line: &str) -> CommandOutput {
    host.docker(host.folder(), &line.split(' ').collect::<Vec<_>>()).unwrap()
}

fn docker(host: &Host, line: &str) -> String {
    try_docker(host, line).ok().unwrap().trim().to_owned()
}

/// Runs a script in the background. It sees a directory of the host as `/out`.
fn try_run(host: &Host, options: &str, script: &str) -> CommandOutput {
    let out = format!("{}:/out", host.folder().join("out").display());
    let mut args = vec!["run", "-d", "-v", "/bin/busybox:/bin/sh:ro", "-v", &out];
    args.extend(options.split(' '));
    args.extend(["--entrypoint", "/bin/sh", IMAGE, "-c", script]);
    host.docker(host.folder(), &args).unwrap()
}

fn run(host: &Host, options: &str, script: &str) {
    try_run(host, options, script).ok().unwrap();
}

fn field(host: &Host, name: &str, path: &str) -> String {
    docker(host, &format!("inspect -f {{{{{path}}}}} {name}"))
}

fn until_field(host: &Host, name: &str, path: &str, part: &str) {
    let what = format!("{part} in {path} of {name}");
    eventually(&what, LONG, || Ok(field(host, name, path).contains(part))).unwrap();
}

fn written(host: &Host, file: &str) -> String {
    std::fs::read_to_string(host.folder().join("out").join(file)).unwrap_or_default()
}

#[test]
fn a_container_outlives_the_daemon_and_the_cluster() {
    let lab = lab();
    let host = lab.host(1);
    run(host, "--name keep", &format!("echo x >>/runs; cat /runs >/out/runs; {SERVER}"));
    let pid = field(host, "keep", ".State.Pid");
    docker(host, &format!("swarm init --advertise-addr {}", host.address()));
    host.shoal(&["service", "create", "-d", "--name", "web", IMAGE]).unwrap().ok().unwrap();
    host.wait_for_running("web", 1, LONG).unwrap();
    let task = docker(host, "ps -q --filter is-task=true");
    assert!(try_docker(host, &format!("pause {task}")).failure().unwrap().contains("its service"));
    let format = "--format {{.Type}}:{{.Action}} --filter event=start --filter event=create";
    let kinds = "--filter type=container --filter type=service";
    // Docker's client cuts the time to whole seconds, so "now" may lie before the last event.
    let events = docker(host, &format!("events --since 1h --until=-1s {kinds} {format}"));
    let life = "container:create\ncontainer:start";
    assert_eq!(events, format!("{life}\nservice:create\n{life}"));
    host.kill().unwrap();
    host.start().unwrap();
    host.wait_for_running("web", 1, LONG).unwrap();
    docker(host, "swarm leave --force");
    assert_eq!(docker(host, "ps -a --format {{.Names}}"), "keep");
    assert_eq!(field(host, "keep", ".State.Pid"), pid);
    docker(host, "restart keep");
    eventually("the layer of both runs", LONG, || Ok(written(host, "runs") == "x\nx\n")).unwrap();
    // Damaged settings affect neither the process nor its files.
    let dir = std::path::PathBuf::from(field(host, "keep", ".HostsPath"));
    host.kill().unwrap();
    std::fs::File::options()
        .write(true)
        .open(dir.with_file_name("settings"))
        .unwrap()
        .set_len(9)
        .unwrap();
    host.start().unwrap();
    assert_eq!(docker(host, "exec keep /bin/sh -c cat</runs"), "x\nx");
    docker(host, "rm -f keep");
}

#[test]
fn containers_stop_and_start_in_dependency_order() {
    let lab = lab();
    let host = lab.host(1);
    // Without ordering, the faster container in each step would come first.
    let script = |name: &str, (start, stop): (f32, f32)| {
        format!(
            "trap 'sleep {stop}; echo -n -{name} >>/out/order; exit' TERM; sleep {start}; \
             echo -n +{name} >>/out/order; echo >/dev/shm/ready; /bin/sh -c 'sleep 600' & wait"
        )
    };
    let until_order =
        |text: &str| eventually(text, LONG, || Ok(written(host, "order") == text)).unwrap();
    let policy = "--restart unless-stopped";
    let label = "-l com.docker.compose";
    let health = "--health-cmd cat</dev/shm/ready --health-interval 100ms";
    run(host, &format!("{policy} {label}.service=db {health}"), &script("db", (0.5, 0.0)));
    until_order("+db");
    let needs = format!("{policy} {label}.depends_on=db:service_healthy:false");
    run(host, &needs, &script("app", (0.0, 0.5)));
    until_order("+db+app");
    run(host, "--name off --restart always", SERVER);
    docker(host, "kill off");
    host.shoal(&["system", "stop"]).unwrap().ok().unwrap();
    assert_eq!((written(host, "order").as_str(), &*docker(host, "ps -q")), ("+db+app-app-db", ""));
    host.stop().unwrap();
    host.start().unwrap();
    until_order("+db+app-app-db+db+app");
    assert_eq!(field(host, "off", ".State.Status"), "exited");
}

#[test]
fn a_restart_that_fails_is_tried_again() {
    let lab = lab();
    let host = lab.host(1);
    let disk = host.folder().join("disk");
    std::fs::create_dir(&disk).unwrap();
    let mount = format!("--mount type=bind,src={},dst=/disk", disk.display());
    let script = "while ! rm /out/end 2>/dev/null; do sleep 0.1; done";
    run(host, &format!("--name db --restart always {mount}"), script);
    host.kill().unwrap();
    std::fs::remove_dir(&disk).unwrap();
    std::fs::write(host.folder().join("out/end"), "").unwrap();
    host.start().unwrap();
    until_field(host, "db", ".State.Error", "disk");
    assert_eq!(field(host, "db", ".State.Status"), "restarting");
    std::fs::create_dir(&disk).unwrap();
    until_field(host, "db", ".State.Status", "running");
}

/// Runs a container's lifecycle commands until one fails, and returns how many succeeded.
fn live(host: &Host) -> usize {
    let lines = ["restart -t 0 one", "rename one two", "stop -t 0 two", "start two", "rm -f two"];
    // A second process of the same container would find the port taken.
    let script = "httpd -f -p 80 || echo twice >>/out/twice";
    match try_run(host, "--name one --restart always -p 8080:80", script).code {
        0 => 1 + lines.iter().take_while(|line| try_docker(host, line).code == 0).count(),
        _ => 0,
    }
}

#[test]
fn a_daemon_killed_in_a_storm_of_commands_loses_and_doubles_nothing() {
    let rounds = std::env::var("SHOAL_ROUNDS").ok().and_then(|text| text.parse().ok());
    let lab = lab();
    let host = lab.host(1);
    // The baseline counts processes, so the shell must have started its child by then.
    run(host, "--name stays", "/bin/sh -c 'sleep 600' & echo x >/out/forked; wait");
    eventually("the child to start", LONG, || Ok(!written(host, "forked").is_empty())).unwrap();
    let pid = field(host, "stays", ".State.Pid");
    let before = Leftovers::baseline(host).unwrap();
    let started = std::time::Instant::now();
    assert_eq!(live(host), 6);
    let length = started.elapsed().as_millis() as u64;
    let mut random = 3;
    // The state after each command. The one that was cut off may or may not have happened.
    let states =
        ["", "one:running", "one:running", "two:running", "two:exited", "two:running", "", ""];
    for _ in 0..rounds.unwrap_or(ROUNDS) {
        let done = std::thread::scope(|scope| {
            let life = scope.spawn(|| live(host));
            std::thread::sleep(Duration::from_millis(below(&mut random, length)));
            host.kill().unwrap();
            life.join().unwrap()
        });
        host.start().unwrap();
        eventually(&format!("the state after {done} commands"), LONG, || {
            let now = docker(host, "ps -a --filter name=one|two --format {{.Names}}:{{.State}}");
            let is_half = done == 0 && now == "one:created";
            anyhow::ensure!(is_half || states[done..=done + 1].contains(&now.as_str()), "{now}");
            Ok(true)
        })
        .unwrap();
        docker(host, "rm -f one two");
    }
    assert_eq!((field(host, "stays", ".State.Pid"), written(host, "twice")), (pid, String::new()));
    eventually("nothing to be left", LONG, || {
        let now = Leftovers::of(host)?;
        anyhow::ensure!(now == before, "{now:#?}\nnot {before:#?}");
        Ok(true)
    })
    .unwrap();
}
