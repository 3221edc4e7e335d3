//! Tests the daemon for faults that Docker Engine and containerd have published advisories about.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use integration::{IMAGE, LONG, eventually, joined};

const SHELL: &str = "-v /bin/busybox:/bin/sh:ro";

#[test]
fn local_users_reach_neither_the_data_directory_nor_the_sockets() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    host.stop().unwrap();
    File::open(host.data_dir()).unwrap().set_permissions(Permissions::from_mode(0o755)).unwrap();
    host.start().unwrap();

    host.run(&format!("run -d --network host {IMAGE}")).unwrap();
    for path in [host.data_dir(), host.socket(), host.run_dir().join("containers")] {
        assert_eq!(path.metadata().unwrap().mode() & 0o007, 0, "{}", path.display());
    }

    // Abstract sockets have no permissions, and containers on the host network can reach them.
    let listening = host.inside("ss", &["-Hlx"]).unwrap().ok().unwrap();
    assert!(listening.contains("shoal.sock") && !listening.contains(" @"), "{listening}");
}

#[test]
fn the_debug_log_contains_no_secrets() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    host.stop().unwrap();
    host.set_daemon_options(&["--log-level", "debug"]);
    host.start().unwrap();
    eventually("a leader", LONG, || host.run("network create -d overlay n").map(|_| true)).unwrap();

    let file = lab.folder().join("secret");
    for (command, text) in [("create", "hush-hush 1"), ("update", "hush-hush 2")] {
        fs::write(&file, text).unwrap();
        host.run(&format!("secret {command} key {}", file.display())).unwrap();
    }
    host.run(&format!("service create -d --name web --secret key -e A=hush-hush {IMAGE}")).unwrap();
    host.wait_for_running("web", 1, LONG).unwrap();
    let join_token = host.run("swarm join-token -q manager").unwrap();
    let api_token = host.run("token create ci --role admin").unwrap();

    let log = host.log();
    assert!(log.contains("DEBUG"));
    let encodings = ["hush-hush", "aHVzaC1odXNo", "104, 117, 115, 104, 45"];
    for secret in encodings.into_iter().chain([join_token.trim(), api_token.trim()]) {
        assert_eq!(log.lines().find(|line| line.contains(secret)), None);
    }
}

#[test]
fn a_name_cannot_take_over_an_id() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let container = host.run(&format!("create {IMAGE}")).unwrap();
    host.run(&format!("create --name {} {IMAGE}", container.trim())).unwrap();
    let id_of = |name: &str| host.run(&format!("inspect -f {{{{.Id}}}} {}", name.trim())).unwrap();
    assert_eq!(id_of(&container), container);

    let image = id_of(IMAGE);
    for name in [image.trim(), image.trim().trim_start_matches("sha256:")] {
        // Rejecting the name is as good as ignoring it.
        host.shoal(&["commit", container.trim(), name]).unwrap();
        assert_eq!(id_of(name), image);
    }
}

#[test]
fn only_the_start_of_a_health_checks_output_is_kept() {
    let lab = joined(1, 0).unwrap();
    let host = lab.host(1);
    let check = "--health-interval 100ms --health-cmd printf${IFS}%0100000d";
    host.run(&format!("run -d --name loud {SHELL} {check} {IMAGE}")).unwrap();

    let output = || {
        let found = host.shoal(&["inspect", "loud"]).unwrap().json().unwrap();
        found[0]["State"]["Health"]["Log"][0]["Output"].as_str().map(str::len)
    };
    eventually("a health check", LONG, || Ok(output().is_some())).unwrap();
    assert!((4_000..5_000).contains(&output().unwrap()), "{:?}", output());
}
