//! Kills the daemon before and after the calls that it makes to plugins.

use integration::steps::busybox::{BUSYBOX, idle, script};
use integration::steps::cli::workstation;
use integration::{Host, IMAGE, SHORT, eventually};
use serde_json::{Value, json};

use super::mock::SocketPlugin;

/// The number of calls that change something in [`use_every_kind`].
const CALLS: usize = 20;

/// Stops at the first command that fails.
fn use_every_kind(host: &Host) -> anyhow::Result<()> {
    let options = "--name victim --stop-timeout 0 -v data:/data --network net --log-driver mock";
    host.run("volume create -d mock data")?;
    host.run("network create -d mock --ipam-driver mock net")?;
    host.run(&format!("run -d {options} {BUSYBOX} {IMAGE} sleep 999"))?;
    host.run("stop victim")?;
    host.run("rm victim")?;
    host.run("network rm net")?;
    host.run("volume rm data").map(drop)
}

/// Leaves out log streams, because their names change with every daemon.
fn held(mock: &SocketPlugin, kinds: &[&str]) -> Vec<Value> {
    let state = mock.state();
    kinds.iter().map(|kind| state["held"][kind].clone()).collect()
}

#[test]
fn a_crash_at_any_call_leaves_nothing_behind_and_takes_nothing_away() {
    let lab = workstation();
    let host = lab.host(1);
    let mock = SocketPlugin::mock(host);
    host.run("network create -d mock --ipam-driver mock kept").unwrap();
    idle(host, "--name bystander --volume-driver mock -v kept:/data --network kept");
    let of_containers = ["mounts", "endpoints", "joins"];
    let everything = ["mounts", "endpoints", "joins", "volumes", "networks", "addresses", "pools"];
    let baseline = held(&mock, &everything);
    let before = mock.calls().split(' ').count();
    use_every_kind(host).unwrap();
    assert_eq!(mock.calls().split(' ').count() - before, CALLS, "{}", mock.calls());

    let points = (0..CALLS).flat_map(|call| [(call, "before"), (call, "after")]);
    // The short run kills the daemon after RequestPool, RequestAddress and Mount, and before Leave.
    let short = [(1, "after"), (4, "after"), (8, "after"), (12, "before")];
    for (call, moment) in points.filter(|point| testkit::is_long_run() || short.contains(point)) {
        let kill = json!({ "pid": host.pid().unwrap(), "moment": moment, "after_calls": call });
        mock.configure(json!({ "kill": kill }));
        let _ = use_every_kind(host);
        eventually("the kill", SHORT, || Ok(host.exit_status()?.is_some())).unwrap();
        let point = format!("{moment} {}", mock.state()["killed_at"]);
        println!("killed the daemon {point}");
        host.start().unwrap();

        host.attempt("stop victim").unwrap();
        eventually(&format!("the container's resources, {point}"), SHORT, || {
            Ok(held(&mock, &of_containers) == baseline[..3] && mock.count("streams") == 0)
        })
        .unwrap();
        for command in ["rm victim", "network rm net", "volume rm data"] {
            host.attempt(command).unwrap();
        }
        let _ = eventually("", SHORT, || Ok(held(&mock, &everything) == baseline));
        assert_eq!(held(&mock, &everything), baseline, "{point}");
        script(host, "bystander", "touch /data/alive && ping -c 1 10.77.0.254").unwrap();
    }
    assert_eq!(mock.state()["violations"], json!([]));
}

#[test]
fn a_mount_that_completes_after_a_crash_is_unmounted() {
    let lab = workstation();
    let host = lab.host(1);
    let mock = SocketPlugin::mock(host);
    host.run(&format!("create --name web --volume-driver mock -v data:/data {IMAGE}")).unwrap();
    mock.configure(json!({ "hang": ["VolumeDriver.Mount"] }));

    std::thread::scope(|scope| {
        scope.spawn(|| host.attempt("cp web:/data -"));
        eventually("the call", SHORT, || Ok(mock.state()["hanging"] == true)).unwrap();
        host.kill().unwrap();
    });
    host.start().unwrap();
    eventually("an early Unmount", SHORT, || Ok(mock.calls().contains("Unmount"))).unwrap();
    mock.configure(json!({ "hang": [] }));
    eventually("a late Unmount", SHORT, || Ok(mock.calls().ends_with(" Mount Unmount"))).unwrap();
    assert_eq!(mock.count("mounts"), 0);
}
