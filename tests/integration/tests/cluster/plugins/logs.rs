//! Tests log plugins.

use std::time::Duration;

use integration::steps::busybox::BUSYBOX;
use integration::steps::cli::workstation;
use integration::{IMAGE, LONG, SHORT, eventually};
use serde_json::json;

use super::mock::{SocketPlugin, assert_has, failure};

fn lines_of(mock: &SocketPlugin, container: &str) -> Vec<String> {
    serde_json::from_value(mock.state()["lines"][format!("/{container}")].take())
        .unwrap_or_default()
}

#[test]
fn a_log_plugin_that_stalls_or_dies_blocks_nothing_and_loses_nothing() {
    let lab = workstation();
    let host = lab.host(1);
    let mock = SocketPlugin::mock(host);
    let run = |options: &str, count: usize| {
        format!("run {options} --log-driver mock {BUSYBOX} {IMAGE} seq {count}")
    };
    assert_has(&failure(host, &run("--log-opt bad=1", 1)), "unknown option bad");

    mock.configure(json!({ "pause_logs": true }));
    host.run(&run("--name kept --label team=a --log-opt url=x", 20_000)).unwrap();
    let info = mock.state()["requests"]["StartLogging"]["Info"].take();
    assert_eq!(
        (&info["Config"]["url"], &info["ContainerLabels"]["team"]),
        (&json!("x"), &json!("a"))
    );
    assert_eq!(host.run("logs --tail 1 kept").unwrap(), "20000\n");
    host.run(&run("--name removed --rm", 20_000)).unwrap();
    if testkit::is_long_run() {
        std::thread::sleep(Duration::from_secs(60));
    }
    assert!(lines_of(&mock, "kept").is_empty());
    mock.configure(json!({ "pause_logs": false }));
    let all: Vec<String> = (1..=20_000).map(|number| number.to_string()).collect();
    mock.wait_for_count("streams", 0);
    for container in ["kept", "removed"] {
        eventually("all lines", LONG, || Ok(lines_of(&mock, container) == all)).unwrap();
    }

    drop(mock);
    host.run(&run("--name late", 3)).unwrap();
    let mock = SocketPlugin::mock(host);
    eventually("the lines of the outage", SHORT, || Ok(lines_of(&mock, "late") == all[..3]))
        .unwrap();
}
