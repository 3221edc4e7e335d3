//! Backs up a cluster, and restores it on another host.

use super::cli::run;
use crate::{CommandOutput, Host, Lab, booted, load_image};

/// A manager without tasks and a worker; the other hosts are in no cluster.
pub fn cluster(hosts: usize) -> Lab {
    let lab = booted(hosts).unwrap();
    let first = lab.host(1);
    run(first, &format!("swarm init --availability drain --advertise-addr {}", first.address()));
    run(first, "volume backups --key");
    lab.host(2).join(first, "worker").unwrap();
    load_image(&lab).unwrap();
    lab
}

pub fn backup(lab: &Lab, host: &Host) {
    run(host, &format!("swarm backup --key-file {0}/key {0}/file", lab.folder().display()));
}

pub fn restore(lab: &Lab, host: &Host) -> CommandOutput {
    let line = format!(
        "swarm restore --availability drain --advertise-addr {1} --key-file {0}/key {0}/file",
        lab.folder().display(),
        host.address()
    );
    host.shoal(&line.split(' ').collect::<Vec<_>>()).unwrap()
}
