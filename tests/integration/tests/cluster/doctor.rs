//! Runs `shoal doctor` with and without a daemon, and follows a finding to `shoal status`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use integration::{CommandOutput, Host, LONG, Lab, eventually, program};
use serde_json::Value;

/// Runs the doctor in the host's network and a mount namespace, after the shell text `prefix`.
fn doctor(host: &Host, prefix: &str, options: &str) -> CommandOutput {
    let script = format!(
        "cd {}; exec 7<{}; {prefix} /proc/self/fd/7 -H unix://{} doctor --format json {options}",
        host.folder().display(),
        program("shoal", "SHOAL_BIN", false).unwrap().canonicalize().unwrap().display(),
        host.socket().display()
    );
    host.inside("unshare", &["-m", "sh", "-ec", &script]).unwrap()
}

#[track_caller]
fn assert_finds(output: &CommandOutput, code: i32, check: &str, severity: &str) {
    assert_eq!(output.code, code, "{}{}", output.out, output.err);
    let all: Vec<Value> = serde_json::from_str(&output.out).unwrap();
    assert!(all.iter().any(|it| it["Check"] == check && it["Severity"] == severity), "{all:#?}");
    assert!(all.iter().all(|it| it["Severity"] == "ok" || it["Fix"].as_str() != Some("")));
}

fn read_report(host: &Host) -> String {
    let path = host.folder().join("report.tgz");
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    host.inside("tar", &["-xzOf", path.to_str().unwrap()]).unwrap().ok().unwrap()
}

#[test]
fn without_a_daemon_only_errors_fail_and_nothing_is_left_behind() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    let empty = host.folder().join("empty");
    fs::create_dir(&empty).unwrap();
    let options = "--data-dir empty/data";

    assert_finds(&doctor(host, "", options), 0, "storage", "ok");
    assert_eq!(fs::read_dir(&empty).unwrap().count(), 0);
    assert_finds(&doctor(host, "mount -t tmpfs -o ro x empty;", options), 1, "storage", "error");
    let nobody = "setpriv --reuid 65534 --regid 65534 --clear-groups";
    assert_finds(&doctor(host, nobody, options), 0, "kernel-features", "unchecked");
    let block = "nft 'add table inet f; add chain inet f i { type filter hook input priority 0; }
                 add rule inet f i tcp dport 2377 drop';";
    assert_finds(&doctor(host, block, options), 0, "firewall", "warning");

    let config = host.folder().join("bad.toml");
    let options = format!("{options} --config bad.toml");
    fs::write(&config, "metrics_addr = '10.254.0.99:9323'").unwrap();
    assert_finds(&doctor(host, "", &options), 1, "ports", "error");

    fs::write(&config, "registry_mirrors = ['https://me:CANARY@localhost']").unwrap();
    let options = format!("{options} --report report.tgz");
    assert_finds(&doctor(host, "", &options), 1, "configuration", "error");
    assert!(!read_report(host).contains("CANARY"));
    assert_eq!(doctor(host, "", &options).code, 125, "an existing file must not be replaced");
}

#[test]
fn a_strict_rp_filter_is_reported_only_on_a_second_uplink() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    let is_reported =
        |change: &str| doctor(host, change, "--data-dir new").out.contains("conf/eth1/");

    assert!(!is_reported("ip link add eth1 up type veth; ip addr add 192.168.7.2/24 dev eth1;"));
    assert!(!is_reported("echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter;"));
    assert!(is_reported(
        "echo 0 >/proc/sys/net/ipv4/conf/eth1/rp_filter; ip rule add from 192.168.7.2 lookup 10;"
    ));
    assert!(!is_reported("echo 2 >/proc/sys/net/ipv4/conf/eth1/rp_filter;"));
}

#[test]
fn unusable_data_directories_and_configured_files_are_found() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);

    let dangling = "ln -s nowhere dangling;";
    assert_finds(&doctor(host, dangling, "--data-dir dangling"), 1, "storage", "error");
    let full = "mkdir full; mount -t tmpfs -o size=64k x full; head -c 65536 /dev/zero >full/f;";
    assert_finds(&doctor(host, full, "--data-dir full/new"), 1, "storage", "error");
    // ramfs has no extended attributes.
    let moved = "mkdir moved; mount -t ramfs x moved; echo overlay2 >moved/storage-driver;";
    assert_finds(&doctor(host, moved, "--data-dir moved"), 1, "storage", "error");

    let config = "api_addr = '127.0.0.1:2376'
                  tlscacert = '/missing/ca'
                  tlscert = '/missing/cert'
                  tlskey = '/missing/key'
                  floating_ip_hook = '/missing/hook'";
    fs::write(host.folder().join("files.toml"), config).unwrap();
    let output = doctor(host, "", "--data-dir new --config files.toml");
    assert_finds(&output, 1, "configuration", "error");
    assert_finds(&output, 1, "hooks", "warning");
}

#[test]
fn a_finding_reaches_status_until_it_is_accepted_and_reports_have_no_secrets() {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    let run = |line: &str| host.shoal(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let config = host.folder().join("doctor.toml");
    fs::write(&config, "labels = { key = 'CANARY' }").unwrap();
    fs::create_dir_all(host.data_dir()).unwrap();
    fs::write(host.data_dir().join("storage-driver"), "vfs").unwrap();
    host.set_daemon_options(&["--config", config.to_str().unwrap()]);
    host.set_wrapper_command(&["env", "HTTPS_PROXY=http://me:CANARY@127.0.0.1:1"]);
    host.start().unwrap();
    run(&format!("swarm init --advertise-addr {}", host.address())).ok().unwrap();

    eventually("the finding", LONG, || Ok(run("status").out.contains("checks (storage)"))).unwrap();
    assert_eq!(run("node ls --format {{.Status}}").ok().unwrap(), "Ready\n");

    run(&format!("secret create key {}", config.display())).ok().unwrap();
    run("service create -d --no-resolve-image --replicas 0 -e KEY=CANARY app CANARY").ok().unwrap();
    let token = run("swarm join-token -q manager").ok().unwrap();
    let output = doctor(host, "KEY=CANARY", "--report report.tgz");
    assert_finds(&output, 0, "storage", "warning");
    assert_finds(&output, 0, "ports", "ok");
    let report = read_report(host);
    for fact in ["ServerVersion", "node-unhealthy", "Leader", "MemTotal"] {
        assert!(report.contains(fact), "{fact}: {report}");
    }
    for secret in ["CANARY", "PRIVATE KEY", token.trim()] {
        assert!(!report.contains(secret), "{secret}: {report}");
    }

    fs::write(&config, "accepted_findings = ['storage']").unwrap();
    host.stop().unwrap();
    host.start().unwrap();
    assert_finds(&doctor(host, "", ""), 0, "storage", "accepted");
    eventually("no problems", LONG, || Ok(run("status").code == 0)).unwrap();
}
