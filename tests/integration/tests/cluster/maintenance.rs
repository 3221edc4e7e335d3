//! Tests `swarm upgrade` and `node reboot`, with stand-ins for systemd and the installer.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use integration::steps::advice::follow_advice;
use integration::{
    BackgroundCommand, CommandOutput, FakeSystemd, Host, IMAGE, LONG, Lab, eventually, load_image,
};

fn cluster(managers: usize, workers: usize) -> Lab {
    let lab = Lab::new(managers + workers).unwrap();
    for host in lab.hosts() {
        FakeSystemd::of(host).install().unwrap();
        host.start().unwrap();
    }

    let first = lab.host(1);
    first.run(&format!("swarm init --advertise-addr {}", first.address())).unwrap();
    for (index, host) in lab.hosts().iter().enumerate().skip(1) {
        host.join(first, if index < managers { "manager" } else { "worker" }).unwrap();
    }
    first.wait_for_nodes(managers + workers, LONG).unwrap();
    lab
}

/// Returns the command that installs a package with this content.
fn upgrade(lab: &Lab, content: &str) -> String {
    let file =
        lab.folder().join(format!("shoal-{content}-linux-{}.tar.gz", std::env::consts::ARCH));
    fs::write(&file, content).unwrap();
    format!("swarm upgrade {}", file.display())
}

fn start(lab: &Lab, command: &str, key: &str) -> BackgroundCommand {
    BackgroundCommand::start(lab.host(1), &format!("{command} -f --wait-timeout 2m"), key).unwrap()
}

fn reboot(host: &Host) -> anyhow::Result<()> {
    host.run("system stop")?;
    host.power_off()?;
    FakeSystemd::of(host).change_boot_id()?;
    host.reconnect()?;
    host.start()
}

/// Runs the command on `h1`. Returns its output, and the hosts that restarted, in order.
fn run<'a>(lab: &'a Lab, command: &str, key: &str) -> (CommandOutput, Vec<&'a str>) {
    let mut restarted = Vec::new();
    let output = start(lab, command, key).finish(|| {
        for host in lab.hosts() {
            let systemd = FakeSystemd::of(host);
            if systemd.wants_restart() {
                restarted.push(host.name());
                systemd.restart_daemon()?;
            } else if systemd.take_reboot() {
                restarted.push(host.name());
                reboot(host)?;
            }
        }
        Ok(())
    });
    (output.unwrap(), restarted)
}

fn is_unfinished(host: &Host) -> bool {
    host.attempt("status --format json").unwrap().out.contains("maintenance-unfinished")
}

fn availability(host: &Host) -> anyhow::Result<Vec<String>> {
    host.attempt("node ls --format {{.Availability}}")?.lines()
}

#[test]
fn a_broken_package_stops_at_the_first_node_and_a_good_one_reaches_all() {
    let lab = cluster(1, 1);
    let manager = lab.host(1);
    let good = upgrade(&lab, "good");
    let plan = manager.attempt(&format!("{good} --dry-run")).unwrap();
    assert!(plan.out.contains("h2: upgrade from") && plan.err.contains("the API"), "{plan:?}");
    assert!(manager.attempt(&good).unwrap().err.contains("--force"));
    assert!(!manager.data_dir().join("maintenance").exists());

    let broken = upgrade(&lab, "broken");
    run(&lab, &broken, "");
    follow_advice(&lab, manager, "maintenance-unfinished");

    let (output, restarted) = run(&lab, &broken, "");
    assert!(output.code == 1 && output.err.contains("running again"), "{output:?}");
    assert_eq!(restarted, ["h1"]);
    assert!(is_unfinished(manager));
    assert!(manager.attempt("node reboot -f h2").unwrap().err.contains("upgrade --abort"));
    assert!(!manager.attempt("node reboot -f gone").unwrap().err.contains("--abort"));

    let (output, restarted) = run(&lab, &good, "");
    assert!(output.ok().unwrap().ends_with("h2 is upgraded.\nThe upgrade is complete.\n"));
    assert_eq!(restarted, ["h1", "h2"]);
    assert!(!is_unfinished(manager));
    assert_eq!(manager.run(&good).unwrap(), "h1: up to date\nh2: up to date\n");
}

#[test]
fn a_node_without_containers_keeps_its_network_only_for_an_upgrade() {
    let mut lab = cluster(1, 1);
    lab.add_client().unwrap();
    let manager = lab.host(1);
    let idle = lab.host(2);
    load_image(&lab).unwrap();
    let options = "--name web -p 8080:80 --constraint node.role==manager";
    manager.run(&format!("service create {options} {IMAGE}")).unwrap();
    let request = || lab.client().whoami(idle.port_v4(8080));
    eventually("the published port", LONG, || request().map(|_| true)).unwrap();

    let mut served = None;
    let output = start(&lab, &upgrade(&lab, "good"), "").finish(|| {
        for host in lab.hosts().iter().filter(|it| FakeSystemd::of(it).wants_restart()) {
            FakeSystemd::of(host).restart_daemon_around(|| {
                if host.name() == idle.name() {
                    served = Some(request());
                }
            })?;
        }
        Ok(())
    });
    output.unwrap().ok().unwrap();
    served.unwrap().unwrap();

    idle.stop().unwrap();
    assert!(request().is_err());
}

#[test]
fn an_upload_may_take_longer_than_a_new_connection_may_stay_silent() {
    let lab = cluster(1, 1);
    let digest = "fb8e20fc2e4c3f248c60c39bd652f3c1347298bb977b8b4d5903b85055620603";
    let mut client = UnixStream::connect(lab.host(1).socket()).unwrap();
    client.set_read_timeout(Some(LONG)).unwrap();

    write!(client, "PUT /shoal/nodes/h2/package?sha256={digest} HTTP/1.1\r\n").unwrap();
    client.write_all(b"Host: shoal\r\nContent-Length: 2\r\n\r\na").unwrap();
    std::thread::sleep(Duration::from_secs(12));
    client.write_all(b"b").unwrap();

    let status = BufReader::new(client).lines().next().unwrap().unwrap();
    assert_eq!(status, "HTTP/1.1 200 OK");
}

#[test]
fn an_abort_removes_the_temporary_files_that_no_installer_needs() {
    let lab = cluster(1, 1);
    let manager = lab.host(1);
    let packages = |number| {
        fs::read_dir(lab.host(number).data_dir().join("maintenance/package")).unwrap().count()
    };
    assert_eq!(run(&lab, &upgrade(&lab, "broken"), "").0.code, 1);
    manager.wait_for_nodes(2, LONG).unwrap();
    assert_eq!([1, 2].map(packages), [1, 1]);

    let certificate = manager.data_dir().join("swarm/certificates/remote-unlock.pem");
    let installer = lab.folder().join("systemd-h2/unit");
    fs::write(&certificate, "").unwrap();
    fs::create_dir(&installer).unwrap();
    let output = manager.attempt("swarm upgrade --abort").unwrap();
    assert!(output.code == 0 && output.err.contains("may remain on h2:"), "{output:?}");
    assert_eq!([1, 2].map(packages), [0, 1]);
    assert!(!certificate.exists() && !is_unfinished(manager));

    // The worker may still be reconnecting after the manager's restart.
    fs::remove_dir(installer).unwrap();
    let is_clean = || Ok(manager.attempt("swarm upgrade --abort")?.err.is_empty());
    eventually("an abort without a warning", LONG, is_clean).unwrap();
    assert_eq!(packages(2), 0);
}

#[test]
fn only_hosts_that_need_and_allow_a_reboot_get_one() {
    let lab = cluster(1, 1);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    manager.run("node update --availability pause h2").unwrap();
    FakeSystemd::of(worker).require_reboot().unwrap();

    let (output, restarted) = run(&lab, "node reboot --all --if-required", "");
    assert!(output.ok().unwrap().contains("h1: no reboot required"));
    assert_eq!(restarted, ["h2"]);
    assert_eq!(availability(manager).unwrap(), ["Active", "Pause"]);

    let config = lab.folder().join("worker.toml");
    worker.set_daemon_options(&["--config", config.to_str().unwrap()]);
    for setting in ["remote_maintenance = false", "remote_exec = false"] {
        fs::write(&config, setting).unwrap();
        worker.stop().and_then(|()| worker.start()).unwrap();
        let (output, restarted) = run(&lab, "node reboot h2", "");
        assert!(output.code == 1 && output.err.contains("remote_maintenance is off"), "{output:?}");
        assert!(restarted.is_empty());
    }
    assert!(!manager.attempt("node reboot -f gone").unwrap().err.contains("--abort"));
}

#[test]
fn a_daemon_that_is_not_the_systemd_unit_refuses_maintenance() {
    let lab = cluster(1, 0);
    fs::write(lab.folder().join("systemd-h1/bin/systemctl"), "#!/bin/sh\necho 0\n").unwrap();

    for command in ["node reboot --all".to_owned(), upgrade(&lab, "good")] {
        let (output, _) = run(&lab, &command, "");
        assert!(output.code == 1 && output.err.contains("shoal.service"), "{output:?}");
    }
}

#[test]
fn host_programs_that_die_cause_neither_a_loop_nor_a_false_result() {
    let lab = cluster(1, 0);
    let dir = lab.folder().join("systemd-h1");
    fs::write(dir.join("bin/needs-restarting"), "#!/bin/sh\nexit 2\n").unwrap();
    let plan = lab.host(1).attempt("node reboot --all --if-required --dry-run").unwrap();
    assert_eq!(plan.out, "h1: reboot\n");

    let starts = dir.join("starts");
    let script = format!("echo >>'{}'; kill -9 $PPID", starts.display());
    fs::write(dir.join("lib/shoal/install.sh"), script).unwrap();
    for expected in [2, 4] {
        let (output, _) = run(&lab, &upgrade(&lab, "good"), "");
        assert!(output.code == 1 && output.err.contains("was interrupted"), "{output:?}");
        assert_eq!(fs::read(&starts).unwrap().len(), expected);
    }
}

#[test]
fn an_upgrade_unlocks_each_manager_even_without_a_quorum() {
    let lab = cluster(2, 0);
    lab.host(1).run("swarm update --autolock").unwrap();
    let key = lab.host(1).run("swarm unlock-key -q").unwrap();
    for host in lab.hosts() {
        let file = host.data_dir().join("swarm/certificates/node.key");
        let is_locked = || Ok(fs::read_to_string(&file)?.starts_with("shoal-locked"));
        eventually("the locked key", LONG, is_locked).unwrap();
    }

    let command = upgrade(&lab, "good");
    let (output, restarted) = run(&lab, &command, "wrong");
    assert!(output.err.contains("unlock key") && restarted.is_empty(), "{output:?}");

    let (output, restarted) = run(&lab, &command, &key);
    output.ok().unwrap();
    assert_eq!(restarted.len(), 2);
    for host in lab.hosts() {
        assert!(host.log().contains("this manager is locked"));
        assert!(!host.data_dir().join("swarm/certificates/remote-unlock.pem").exists());
    }
}

#[test]
fn an_upgrade_installs_once_per_node_although_its_command_and_leader_are_killed() {
    if !testkit::is_long_run() {
        return testkit::skip("it waits for the lock to expire: set SHOAL_LONG_TESTS=1");
    }
    let lab = cluster(3, 1);
    let command = upgrade(&lab, "good");

    let mut restarted = Vec::new();
    for round in 0..lab.hosts().len() {
        let running = start(&lab, &command, "");
        let installing = || Ok(lab.hosts().iter().find(|it| FakeSystemd::of(it).wants_restart()));
        let host = eventually("an installer", LONG, installing).unwrap();
        if round == 0 {
            let second = lab.host(1).attempt(&format!("{command} -f")).unwrap();
            assert!(second.code == 1 && second.err.contains("is running"), "{second:?}");
        }
        drop(running);

        let name = eventually("a leader", LONG, || lab.host(1).leader().map(Some)).unwrap();
        let leader = lab.hosts().iter().find(|it| it.name() == name).unwrap();
        assert_ne!(leader.name(), host.name());
        leader.kill().and_then(|()| leader.start()).unwrap();
        FakeSystemd::of(host).restart_daemon().unwrap();
        restarted.push(host.name());
        lab.host(1).wait_for_nodes(4, LONG).unwrap();
    }

    let (output, more) = run(&lab, &command, "");
    output.ok().unwrap();
    restarted.extend(more);
    restarted.sort_unstable();
    assert_eq!(restarted, ["h1", "h2", "h3", "h4"]);
}

#[test]
fn a_reboot_drains_first_and_survives_the_loss_of_its_command() {
    if !testkit::is_long_run() {
        return testkit::skip("it waits for the lock to expire: set SHOAL_LONG_TESTS=1");
    }
    let lab = cluster(1, 1);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    load_image(&lab).unwrap();
    manager.run(&format!("service create -d --name web --replicas 2 {IMAGE}")).unwrap();
    manager.wait_for_running("web", 2, LONG).unwrap();

    let running = start(&lab, "node reboot --all", "");
    eventually("the request", LONG, || Ok(FakeSystemd::of(worker).take_reboot())).unwrap();
    drop(running);
    assert_eq!(manager.spread("web").unwrap()["h1"], 2);
    eventually("the abandoned run", LONG, || Ok(is_unfinished(manager))).unwrap();
    assert!(manager.attempt("node reboot -f gone").unwrap().err.contains("reboot --abort"));
    reboot(worker).unwrap();

    // This command dies with its own host.
    assert_eq!(run(&lab, "node reboot --all", "").1, ["h1"]);
    eventually("both nodes", LONG, || Ok(availability(manager)? == ["Active", "Active"])).unwrap();

    let (output, restarted) = run(&lab, "node reboot --all", "");
    assert!(output.code == 0 && restarted.is_empty(), "{output:?}");
    manager.wait_for_running("web", 2, LONG).unwrap();
}

#[test]
fn a_pending_reboot_outlasts_the_daemon() {
    if !integration::steps::sites::is_long_run() {
        return;
    }
    let lab = cluster(1, 1);
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let command = start(&lab, "node reboot h2", "");
    eventually("the reboot", LONG, || Ok(FakeSystemd::of(worker).take_reboot())).unwrap();
    command.interrupt().unwrap();
    command.finish(|| Ok(())).unwrap();
    manager.run("node reboot --abort").unwrap();

    worker.stop().and_then(|()| worker.start()).unwrap();

    eventually("a refusal", LONG, || {
        Ok(manager.attempt("node reboot --dry-run h1")?.err.contains("h2 is about to reboot"))
    })
    .unwrap();
}

#[test]
fn dnf_reports_a_required_reboot_on_a_host_without_yum_utils() {
    let lab = cluster(1, 0);
    let bin = lab.folder().join("systemd-h1/bin");
    fs::rename(bin.join("needs-restarting"), bin.join("dnf")).unwrap();
    let plan = || lab.host(1).attempt("node reboot --all --if-required --dry-run").unwrap().out;
    assert!(plan().contains("h1: no reboot required"));

    FakeSystemd::of(lab.host(1)).require_reboot().unwrap();
    assert_eq!(plan(), "h1: reboot\n");
}

#[test]
fn an_unsigned_rpm_is_installed_once_another_installation_has_finished() {
    const RPM: &str = r#"#!/bin/sh
cd "${0%/bin/rpm}"
if mkdir was-locked; then echo "error: can't create transaction lock" >&2; exit 1; fi
case "$*" in *"_pkgverify_level digest"*) ;; *) echo "no signature" >&2; exit 1 ;; esac
touch restart
while [ -e restart ]; do sleep 0.1; done
"#;
    let lab = cluster(1, 0);
    let dir = lab.folder().join("systemd-h1");
    fs::rename(dir.join("lib/shoal/install.sh"), dir.join("bin/rpm")).unwrap();
    fs::write(dir.join("bin/rpm"), RPM).unwrap();
    fs::write(dir.join("lib/shoal/lifecycle"), "").unwrap();
    let package = lab.folder().join(format!("shoal.{}.rpm", std::env::consts::ARCH));
    fs::write(&package, "good").unwrap();

    let (output, restarted) = run(&lab, &format!("swarm upgrade {}", package.display()), "");

    output.ok().unwrap();
    assert_eq!(restarted, ["h1"]);
}
