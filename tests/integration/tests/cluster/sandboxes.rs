//! Tests user namespaces and other OCI runtimes in a cluster, and through Docker's CLI.

use std::fs;
use std::os::unix::fs::MetadataExt;

use integration::steps::cli::{CREATE, run, workstation};
use integration::{Bank, Host, IMAGE, LONG, Loss, eventually, joined, load_image};

const FIRST_MAPPED_ID: u32 = 0x7000_0000;

fn restart_with(host: &Host, settings: &str) {
    let file = host.folder().join("sandbox.toml");
    fs::write(&file, settings).unwrap();
    host.set_daemon_options(&["--config", file.to_str().unwrap()]);
    host.stop().and_then(|()| host.start()).unwrap();
}

/// Reports the test as skipped if this machine has none.
fn has_user_namespaces(host: &Host) -> bool {
    let has = run(host, "node inspect self").contains(r#""UserNamespaces": true"#);
    if !has {
        testkit::skip("this machine doesn't support idmapped mounts");
    }
    has
}

/// Returns the host's user IDs of all processes of the containers with this name.
fn host_users(host: &Host, name: &str) -> Vec<u32> {
    let ids = run(host, &format!("ps -q --filter name={name}"));
    let users = |id: &str| run(host, &format!("top {id} -o uid"));
    let tables: Vec<String> = ids.lines().map(users).collect();
    let found: Vec<u32> =
        tables.iter().flat_map(|it| it.lines()).filter_map(|it| it.trim().parse().ok()).collect();
    assert!(!found.is_empty(), "{name} has no processes");
    found
}

fn is_mapped(host: &Host, name: &str) -> bool {
    host_users(host, name).iter().all(|user| *user >= FIRST_MAPPED_ID)
}

#[test]
fn a_node_remaps_by_default_and_a_container_opts_out() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    if !has_user_namespaces(host) {
        return;
    }
    load_image(&lab).unwrap();
    restart_with(host, "userns_remap = true");
    let docker =
        |line: &str| host.docker(lab.folder(), &line.split(' ').collect::<Vec<_>>()).unwrap();
    assert!(docker("info").ok().unwrap().contains("userns"));

    docker(&format!("run -d --name mapped {IMAGE}")).ok().unwrap();
    docker(&format!("run -d --name plain --userns host {IMAGE}")).ok().unwrap();
    assert!(is_mapped(host, "mapped") && !is_mapped(host, "plain"));
    let error = docker(&format!("run --privileged {IMAGE}")).failure().unwrap();
    assert!(error.contains("--userns host"), "{error}");

    let error = docker(&format!("run --label shoal.userns= {IMAGE}")).failure().unwrap();
    assert!(error.contains("must not be empty"), "{error}");

    // An image's label can't opt out.
    let change = "--change=LABEL shoal.userns=host";
    host.docker(lab.folder(), &["commit", change, "mapped", "sly"]).unwrap().ok().unwrap();
    docker("run -d --name sly sly").ok().unwrap();
    assert!(is_mapped(host, "sly"));
    assert!(!run(host, "inspect sly").contains("shoal.userns"), "a copy would opt out");

    // A task has networks as usual, and so do the steps of a build.
    run(host, &format!("{CREATE} --name web -p 8080:80 {IMAGE}"));
    assert!(is_mapped(host, "web"));
    let url = format!("http://{}:8080/", host.address());
    host.inside("curl", &["-fsS", "--noproxy", "*", &url]).unwrap().ok().unwrap();

    let context = lab.folder().join("context");
    fs::create_dir(&context).unwrap();
    fs::copy("/bin/busybox", context.join("sh")).unwrap();
    let step = r#"RUN ["/sh", "-c", "read a first c </proc/self/uid_map; echo $first >/first"]"#;
    fs::write(context.join("Dockerfile"), format!("FROM scratch\nCOPY sh /\n{step}\n")).unwrap();
    run(host, &format!("build -q -t built {}", context.display()));
    let look = [
        "run",
        "--rm",
        "--userns=host",
        "built",
        "/sh",
        "-c",
        "test -O /first && read a </first && echo $a",
    ];
    let first: u32 = host.shoal(&look).unwrap().ok().unwrap().trim().parse().unwrap();
    assert!(first >= FIRST_MAPPED_ID);
}

#[test]
fn tasks_run_only_where_their_runtime_is() {
    let lab = joined(1, 1).unwrap();
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    load_image(&lab).unwrap();

    let label = "--container-label shoal.runtime=other";
    run(manager, &format!("service create -d --name web --replicas 2 -p 8080:80 {label} {IMAGE}"));
    let is_explained =
        || Ok(manager.run("explain service web")?.contains("no runtime other on 2 nodes"));
    eventually("the reason", LONG, is_explained).unwrap();

    // The script records that the real runtime was used.
    let [script, calls] = ["runtime", "calls"].map(|name| lab.folder().join(name));
    fs::write(&script, format!("echo \"$*\" >>{}; exec runc \"$@\"", calls.display())).unwrap();
    let runtime = format!("{{path = 'sh', runtime_args = ['{}']}}", script.display());
    restart_with(worker, &format!("runtimes.other = {runtime}\ndefault_runtime = 'other'"));
    manager.wait_for_running("web", 2, LONG).unwrap();
    assert_eq!(run(manager, "service ps web --format {{.Node}}"), "h2\nh2");
    let url = format!("http://{}:8080/", manager.address());
    eventually("an answer", LONG, || {
        Ok(manager.inside("curl", &["-fsS", "--noproxy", "*", &url])?.code == 0)
    })
    .unwrap();

    let docker =
        |line: &str| worker.docker(lab.folder(), &line.split(' ').collect::<Vec<_>>()).unwrap();
    let creations = || fs::read_to_string(&calls).unwrap().matches(" create ").count();
    assert_eq!(docker("info --format {{.DefaultRuntime}}").ok().unwrap().trim(), "other");
    for (option, expected) in [("--runtime=other", 3), ("--init", 4), ("--runtime=runc", 4)] {
        assert!(
            docker(&format!("run --rm {option} {IMAGE} --help")).ok().unwrap().contains("usage")
        );
        assert_eq!(creations(), expected, "{option}");
    }
    let error = docker(&format!("run --runtime=kata {IMAGE}")).failure().unwrap();
    assert!(error.contains("unknown or invalid runtime name: kata"), "{error}");
}

#[test]
fn postgres_in_a_user_namespace_fails_over_and_is_restored() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to test PostgreSQL in a user namespace");
    }
    let lab = joined(3, 0).unwrap();
    if !has_user_namespaces(lab.host(1)) {
        return;
    }
    let target = format!("shoal.backup={}/backups", lab.folder().display());
    let labels =
        ["shoal.copies=1", "shoal.max-loss=5m", &target, "shoal.backup-schedule=0 0 29 2 *"];
    let mut bank = Bank::open(&lab, 5_000, &labels).unwrap();

    // Copying or changing the owner would give the file another inode or change time.
    let stamp = |host: &Host| {
        let file = host.data_dir().join("volumes/data/_data/pg/PG_VERSION").metadata().unwrap();
        (file.uid(), file.ino(), file.ctime(), file.ctime_nsec())
    };
    let before = stamp(bank.primary().unwrap());
    for (mode, is_on) in [("auto", true), ("host", false), ("auto", true)] {
        run(
            lab.host(1),
            &format!("service update -q --container-label-add shoal.userns={mode} db"),
        );
        let primary = bank.primary().unwrap();
        assert_eq!((is_mapped(primary, "db"), stamp(primary)), (is_on, before));
    }

    bank.lose(Loss::Plug).unwrap();
    assert!(is_mapped(bank.primary().unwrap(), "db"));
    bank.back_up_and_restore().unwrap();
    let primary = bank.primary().unwrap();
    assert_eq!((is_mapped(primary, "db"), stamp(primary).0), (true, 70));
}

#[test]
fn a_slow_start_is_adopted_by_the_next_daemon() {
    if !testkit::is_long_run() {
        return testkit::skip("set SHOAL_LONG_TESTS=1 to outlast the daemon's wait for its shims");
    }
    let lab = workstation();
    let host = lab.host(1);
    let [script, reached] = ["runtime", "reached"].map(|name| lab.folder().join(name));
    let hold = format!("touch {0}; while [ -e {0} ]; do sleep 0.1; done", reached.display());
    let delay = format!("case $* in *' start '*) {hold};; esac");
    fs::write(&script, format!("{delay}; exec runc \"$@\"")).unwrap();
    restart_with(
        host,
        &format!("runtimes.slow = {{path = 'sh', runtime_args = ['{}']}}", script.display()),
    );

    std::thread::scope(|scope| {
        scope.spawn(|| host.attempt(&format!("run -d --name web --runtime slow {IMAGE}")));
        eventually("the start", LONG, || Ok(reached.exists())).unwrap();
        host.kill().unwrap();
    });
    // The daemon must come up while the start still hangs.
    host.start().unwrap();
    fs::remove_file(&reached).unwrap();

    let is_running = || Ok(run(host, "inspect --format {{.State.Status}} web") == "running");
    eventually("the container", LONG, is_running).unwrap();
    run(host, "stop web");
    assert_eq!(run(host, "inspect --format {{.State.Status}} web"), "exited");
}
