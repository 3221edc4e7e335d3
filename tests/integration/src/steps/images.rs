//! Builds images, and follows their copies through a cluster.

use std::io::Read;

use super::cli::run;
use super::metrics::PORT;
use crate::{Host, Lab, SHORT, eventually, program};

/// Hosts without images, of which the first `members` are a cluster with one manager.
pub fn cluster(hosts: usize, members: usize) -> Lab {
    let lab = Lab::new(hosts).unwrap();
    for host in lab.hosts() {
        host.set_daemon_options(&["--metrics-addr", &format!("0.0.0.0:{PORT}")]);
        host.start().unwrap();
    }
    let first = lab.host(1);
    run(first, &format!("swarm init --advertise-addr {}", first.address()));
    run(first, "volume backups --key");
    lab.hosts()[1..members].iter().for_each(|host| host.join(first, "worker").unwrap());
    lab
}

pub fn load(host: &Host) {
    let archive = host.folder().join("whoami.tar");
    let whoami = program("whoami", "WHOAMI_BIN", true).unwrap();
    assert!(
        std::process::Command::new(whoami)
            .arg("image")
            .arg(&archive)
            .output()
            .unwrap()
            .status
            .success()
    );
    run(host, &format!("image load -q -i {}", archive.display()));
}

/// Makes an image with one more layer of so many random bytes, and returns its ID.
pub fn create_image(host: &Host, base: &str, name: &str, bytes: u64) -> String {
    let dir = host.folder().join("context");
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join("noise");
    let mut noise = std::fs::File::open("/dev/urandom").unwrap().take(bytes);
    std::io::copy(&mut noise, &mut std::fs::File::create(&path).unwrap()).unwrap();
    std::fs::write(dir.join("Dockerfile"), format!("FROM {base}\nCOPY noise /")).unwrap();
    host.docker(&dir, &["build", "-q", "-t", name, &dir.to_string_lossy()])
        .unwrap()
        .ok()
        .unwrap()
        .trim()
        .to_owned()
}

pub fn has(host: &Host, image: &str) -> bool {
    host.shoal(&["image", "inspect", image]).unwrap().code == 0
}

pub fn wait_for_copies(lab: &Lab, image: &str, count: usize) {
    let copies = || lab.hosts().iter().filter(|host| has(host, image)).count();
    eventually(&format!("{count} copies"), SHORT, || Ok(copies() == count)).unwrap();
}
