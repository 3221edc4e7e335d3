//! Tests the real rclone plugin, whose volumes are FUSE mounts.

use std::fs;
use std::path::Path;

use integration::steps::busybox::BUSYBOX;
use integration::steps::cli::workstation;
use integration::{Host, IMAGE, LONG, eventually};
use serde_json::json;

use super::mock::{SocketPlugin, write_plugin};

const RCLONE: &str = "/usr/bin/rclone";

/// Prints `ok` or `failed` for each file that it writes and reads back.
const WRITER: &str = "i=0; while true; do i=$((i+1)); \
    echo $i >/data/$i && read back </data/$i && [ $back = $i ] && echo ok || echo failed; \
    usleep 20000; done";

fn is_available() -> bool {
    [RCLONE, "/usr/bin/fusermount3", "/dev/fuse"].iter().all(|path| Path::new(path).exists())
}

fn count_writes(host: &Host, writer: &str, result: &str) -> usize {
    host.run(&format!("logs {writer}")).unwrap().lines().filter(|line| *line == result).count()
}

fn wait_for_more_writes(host: &Host, writer: &str) {
    let before = count_writes(host, writer, "ok");
    eventually("more writes", LONG, || Ok(count_writes(host, writer, "ok") > before)).unwrap();
}

#[test]
fn rclone_volumes_keep_working_while_the_daemon_restarts() {
    if !is_available() {
        return testkit::skip("it needs /dev/fuse, and the packages rclone and fuse3");
    }
    let lab = workstation();
    let host = lab.host(1);
    let at = |name: &str| host.folder().join(name).display().to_string();
    fs::create_dir(at("remote")).unwrap();
    let _plugin = SocketPlugin::start(host, "socket", |socket| {
        let dirs = format!(
            "--base-dir {} --cache-dir {} --config {}",
            at("mounts"),
            at("cache"),
            at("conf")
        );
        let line = format!("{RCLONE} serve docker --no-spec --socket-addr {socket} {dirs}");
        line.split(' ').map(String::from).collect()
    });
    let config = json!({
        "interface": { "types": ["docker.volumedriver/1.0"], "socket": "rclone.sock" },
        "entrypoint": [RCLONE, "serve", "docker", "--base-dir", "/mnt", "--cache-dir", "/cache"],
        "propagatedMount": "/mnt",
        "network": { "type": "host" },
        "linux": { "capabilities": ["CAP_SYS_ADMIN"], "devices": [{ "path": "/dev/fuse" }] },
    });
    let dir = write_plugin(&host.folder().join("plugin"), config);
    host.run(&format!("plugin create managed {dir}")).unwrap();
    host.run("plugin enable managed").unwrap();
    let writers = ["socket", "managed"];
    for (name, remote) in writers.into_iter().zip([at("remote"), "/tmp".into()]) {
        host.run(&format!("volume create -d {name} -o remote={remote} {name}")).unwrap();
        let line = format!(
            "run -d --name {name} --stop-timeout 0 -v {name}:/data {BUSYBOX} {IMAGE} sh -c"
        );
        host.shoal(&[line.split(' ').collect(), vec![WRITER]].concat()).unwrap().ok().unwrap();
    }

    for round in 0..if testkit::is_long_run() { 20 } else { 2 } {
        if round % 2 == 0 { host.kill() } else { host.stop() }.unwrap();
        host.start().unwrap();
        writers.iter().for_each(|writer| wait_for_more_writes(host, writer));
    }
    for writer in writers {
        println!("{writer}: {} writes", count_writes(host, writer, "ok"));
        assert_eq!(count_writes(host, writer, "failed"), 0, "{writer}");
    }
    assert_eq!(fs::read_to_string(at("remote/1")).unwrap(), "1\n");

    // The FUSE mount dies with the plugin, so its user is restarted once the plugin is back.
    host.run("plugin disable --force managed").unwrap();
    eventually("a failed write", LONG, || Ok(count_writes(host, "managed", "failed") > 0)).unwrap();
    host.run("plugin enable managed").unwrap();
    wait_for_more_writes(host, "managed");

    host.run("rm --force socket managed").unwrap();
    host.run("volume rm socket managed").unwrap();
    host.run("plugin rm --force managed").unwrap();
}
