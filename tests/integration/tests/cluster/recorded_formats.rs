//! Starts the daemon on a manager's files from each release since format 5, with a held update in
//! each phase.
//!
//! A sample never changes. To record one for a later release, set `SHOAL_BIN` to that release and
//! `SHOAL_RECORD_DIR` to an empty directory, and run the test.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use integration::{
    Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, booted, eventually, import_machine,
};
use serde_json::Value;

/// A service that is named after the phase in which its update to version 2 stays.
struct HeldService {
    phase: &'static str,
    options: &'static [&'static str],
}

const ONLY_FIRST_IS_HEALTHY: &str = "--health-cmd=test $VERSION = 1";
const HELD: [HeldService; 8] = [
    HeldService { phase: "waiting", options: &[] },
    HeldService { phase: "pre-deploy", options: &["--pre-deploy=test $VERSION = 1 || sleep 1d"] },
    HeldService { phase: "paused", options: &["--pre-deploy=false"] },
    HeldService {
        phase: "canary-starting",
        options: &["--canary=1 manual", ONLY_FIRST_IS_HEALTHY],
    },
    HeldService { phase: "canary", options: &["--canary=1 manual"] },
    HeldService {
        phase: "preview-starting",
        options: &["--blue-green=manual keep 1h", ONLY_FIRST_IS_HEALTHY],
    },
    HeldService { phase: "preview", options: &["--blue-green=manual keep 1h"] },
    HeldService { phase: "switched", options: &["--blue-green=keep 1h"] },
];
/// The file in the sample that has the services as the release showed them.
const EXPECTED: &str = "services.json";

/// Returns the path of a sample, after recording it if `SHOAL_RECORD_DIR` is set.
pub(crate) fn sample(name: &str, record: fn(&Path)) -> PathBuf {
    let Some(dir) = std::env::var_os("SHOAL_RECORD_DIR") else {
        return Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded").join(name);
    };

    let archive = Path::new(&dir).join(name);
    record(&archive);
    archive
}

/// Packs or unpacks the host's data directory.
pub(crate) fn tar(host: &Host, action: &str, archive: &Path) {
    let data = host.data_dir();
    fs::create_dir_all(&data).unwrap();
    let paths = ["--file", archive.to_str().unwrap(), "--directory", data.to_str().unwrap(), "."];
    let options = [action, "--gzip", "--numeric-owner", "--xattrs", "--xattrs-include=*"];
    host.inside("tar", &[options, paths].concat()).unwrap().ok().unwrap();
}

fn inspect(host: &Host, service: &str) -> Result<Value> {
    Ok(host.shoal(&["service", "inspect", service])?.json()?[0].take())
}

fn check_phase(host: &Host, service: &str, expected: Value) -> Result<bool> {
    let phase = &inspect(host, service)?["Delivery"]["Hold"]["Phase"];
    ensure!(*phase == expected, "{service} is in phase {phase}");
    Ok(true)
}

fn hold(host: &Host, service: &HeldService) {
    let name = service.phase;
    let create = format!(
        "service create -d --name {name} -e VERSION=1 --update-deadline 0 --update-monitor 1s \
         --health-interval 1s --health-start-period 24h --stop-signal KILL {MACHINE_MOUNT}"
    );
    let mut words: Vec<&str> = create.split_whitespace().collect();
    words.extend(service.options);
    words.extend([MACHINE_IMAGE, "/bin/sleep", "1d"]);
    host.shoal(&words).unwrap().ok().unwrap();

    // A first version whose command fails has nothing to roll back to.
    if name != "paused" {
        host.wait_for_running(name, 1, LONG).unwrap();
        let dependency = if name == "waiting" { "--depends-on endless:completed" } else { "" };
        host.run(&format!("service update -d --env-add VERSION=2 {dependency} {name}")).unwrap();
    }
    eventually("the hold", LONG, || check_phase(host, name, name.into())).unwrap();
}

/// Records one of two managers. Alone, it has no quorum, so the holds stay as they are when the
/// sample is opened.
fn record(archive: &Path) {
    let lab = booted(2).unwrap();
    let host = lab.host(1);
    host.run(&format!("swarm init --cert-expiry 87600h --advertise-addr {}", host.address()))
        .unwrap();
    import_machine(&lab).unwrap();

    let idle = format!("{MACHINE_MOUNT} {MACHINE_IMAGE} /bin/sleep 1d");
    host.run(&format!("service create -d --name endless --mode replicated-job {idle}")).unwrap();
    HELD.iter().for_each(|service| hold(host, service));
    lab.host(2).join(host, "manager").unwrap();
    lab.settle().unwrap();

    let services = HELD.map(|service| inspect(host, service.phase).unwrap());
    lab.hosts().iter().for_each(|host| host.power_off().unwrap());
    fs::write(host.data_dir().join(EXPECTED), serde_json::to_vec(&services).unwrap()).unwrap();
    tar(host, "--create", archive);
}

/// Format 7 showed the order `auto` as a `stop-first` that wasn't given.
fn with_auto_order(recorded: &Value) -> Value {
    let mut service = recorded.clone();
    if service.as_object_mut().unwrap().remove("UpdateOrderGiven") == Some(Value::Bool(false)) {
        for spec in ["Spec", "PreviousSpec"] {
            if let Some(order) = service.pointer_mut(&format!("/{spec}/UpdateConfig/Order")) {
                *order = "auto".into();
            }
        }
    }
    service
}

/// Later releases may add fields.
fn assert_contains(found: &Value, expected: &Value, path: &str) {
    let Value::Object(fields) = expected else { return assert_eq!(found, expected, "{path}") };
    for (name, value) in fields {
        assert_contains(&found[name], value, &format!("{path}.{name}"));
    }
}

#[test]
fn held_updates_of_format_5_open_whole() {
    assert_holds_open_whole(&sample("format-5-holds.tar.gz", record));
}

#[test]
fn held_updates_of_format_6_open_whole() {
    assert_holds_open_whole(&sample("format-6-holds.tar.gz", record));
}

#[test]
fn held_updates_of_format_7_open_whole() {
    assert_holds_open_whole(&sample("format-7-holds.tar.gz", record));
}

fn assert_holds_open_whole(archive: &Path) {
    let lab = Lab::new(1).unwrap();
    let host = lab.host(1);
    tar(host, "--extract", archive);
    let recorded = fs::read(host.data_dir().join(EXPECTED)).unwrap();
    let recorded: [Value; HELD.len()] = serde_json::from_slice(&recorded).unwrap();

    host.start().unwrap();

    for (service, expected) in HELD.iter().zip(&recorded) {
        let name = service.phase;
        eventually("the hold", LONG, || check_phase(host, name, name.into())).unwrap();
        assert_contains(&inspect(host, name).unwrap(), &with_auto_order(expected), name);
    }
}
