//! Runs each kind of transfer over a link of 1 Mbit/s with a one-second queue. Some also have a
//! reader that pauses, or a peer that hangs.

mod commands;
mod data;
mod raft;

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use integration::{Host, Lab};

const SLOW: &str = "1mbit";
const FAST: &str = "20mbit";

/// Writes a file that doesn't compress.
fn noise(path: &Path, bytes: u64) -> PathBuf {
    let mut random = File::open("/dev/urandom").unwrap().take(bytes);
    std::io::copy(&mut random, &mut File::create(path).unwrap()).unwrap();
    path.to_owned()
}

/// Creates the configs `c0`, `c1` and so on. Each takes four seconds on the slow link.
fn create_configs(lab: &Lab, count: usize) {
    for number in 0..count {
        let file = noise(&lab.folder().join("config"), 500_000);
        lab.host(1).run(&format!("config create c{number} {}", file.display())).unwrap();
    }
}

/// Lets a transfer get under way, and then stops the host's daemon for longer than a connection
/// waits.
fn hang_midway(host: &Host) {
    std::thread::sleep(Duration::from_secs(5));
    host.freeze().unwrap();
    std::thread::sleep(Duration::from_secs(35));
    host.thaw().unwrap();
}

/// Fails if the worker has lost its session, or the manager has taken it for dead.
fn assert_never_lost(manager: &Host, worker: &Host) {
    let log = manager.log() + &worker.log();
    let signs = ["node is down", "lost the connection to the manager"];
    let found: Vec<&str> =
        log.lines().filter(|line| signs.iter().any(|sign| line.contains(sign))).collect();
    assert!(found.is_empty(), "{found:#?}");
}

fn assert_same(first: &Path, second: &Path) {
    assert!(fs::read(first).unwrap() == fs::read(second).unwrap(), "{second:?} differs");
}
