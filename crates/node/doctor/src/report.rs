//! Writes the archive of `shoal doctor --report`.
//!
//! Everything in it comes from an allow-list. Logs, specs, labels, URLs and command lines are left
//! out, because no filter can recognize every secret in free text.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Map, Value, json};

use crate::{Check, Finding, Severity};

/// Creates the archive, and fails if `path` exists. `info` is the daemon's response to `GET /info`.
/// The `extras` are file names and contents that the caller knows to be free of secrets.
pub fn write_report(
    path: &Path,
    findings: &[Finding],
    info: &Value,
    extras: Vec<(&'static str, String)>,
) -> io::Result<()> {
    let findings: Vec<Finding> = findings.iter().cloned().map(without_quotations).collect();
    let field =
        |name: &&str| Some(((*name).to_owned(), info.pointer(&format!("/{name}"))?.clone()));
    let daemon: Map<String, Value> = INFO_FIELDS.iter().filter_map(field).collect();

    let mut files = extras;
    files.push(("findings.json", format!("{:#}\n", json!(findings))));
    files.push(("daemon.json", format!("{:#}\n", Value::Object(daemon))));
    for &name in HOST_FILES {
        if let Ok(text) = fs::read_to_string(Path::new("/").join(name)) {
            files.push((name, text));
        }
    }
    let archive = pack(&files)?;

    // `create_new` also refuses a symlink that another user has left in a shared directory.
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let written = file.write_all(&archive).and_then(|()| file.sync_all());
    if written.is_err() {
        let _ = fs::remove_file(path);
    }
    written
}

/// An error in the configuration quotes the invalid line, which may hold a password.
fn without_quotations(mut finding: Finding) -> Finding {
    if finding.check == Check::Configuration && finding.severity != Severity::Ok {
        finding.message = "cannot load the configuration".into();
    }
    finding
}

fn pack(files: &[(&str, String)]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(clock::now_ms() / 1000);
        archive.append_data(&mut header, format!("shoal-report/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

const HOST_FILES: &[&str] = &[
    "etc/os-release",
    "proc/cgroups",
    "proc/filesystems",
    "proc/loadavg",
    "proc/meminfo",
    "proc/net/dev",
    "proc/net/snmp",
    "proc/sys/net/ipv4/ip_forward",
    "proc/sys/net/netfilter/nf_conntrack_count",
    "proc/sys/net/netfilter/nf_conntrack_max",
    "proc/uptime",
    "proc/version",
    "sys/fs/cgroup/cgroup.controllers",
    "sys/kernel/security/lsm",
];

const INFO_FIELDS: &[&str] = &[
    "ServerVersion",
    "Architecture",
    "NCPU",
    "Driver",
    "CgroupVersion",
    "SecurityOptions",
    "Containers",
    "ContainersRunning",
    "Images",
    "Swarm/LocalNodeState",
    "Swarm/ControlAvailable",
    "Swarm/Nodes",
    "Swarm/Managers",
];
