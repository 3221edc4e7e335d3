//! Checks whether this host can run Shoal, for `shoal doctor` and for a node's status.
//!
//! The checks use the daemon's own probes, and all of them block. [`examine`] leaves the host as it
//! was, except that the kernel may load modules.

mod finding;
mod firewall;
mod kernel;
mod ports;
mod report;
mod security;
mod storage;
mod time;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use runtime::{AppArmorStatus, ContainerRuntime};
use types::{ConditionCode, NodeCondition};

pub use crate::finding::{Check, Finding, Severity, describe};
pub use crate::report::write_report;

/// The daemon's settings that the checks depend on.
#[derive(Clone, Debug)]
pub struct DoctorOptions {
    pub data_dir: PathBuf,
    pub disk_warning_percent: u8,
    /// The addresses that the daemon can't start without, each with the name of its setting.
    pub listeners: Vec<(&'static str, SocketAddr)>,
    pub serves_web: bool,
    pub manages_forwarding: bool,
}

type Probe = fn(&DoctorOptions) -> Vec<Finding>;

/// Runs every check. One that hangs or panics doesn't stop the others.
#[must_use]
pub fn examine(options: &DoctorOptions) -> Vec<Finding> {
    let probes: [(Check, Probe); 14] = [
        (Check::KernelVersion, |_| vec![kernel::version()]),
        (Check::KernelFeatures, |_| vec![kernel::features(), kernel::encryption(), kernel::ipv6()]),
        (Check::Cgroups, |_| kernel::cgroups()),
        (Check::Storage, |options| vec![storage::data_dir(&options.data_dir)]),
        (Check::Storage, |options| Vec::from_iter(storage::membership(&options.data_dir))),
        (Check::DiskSpace, |options| vec![storage::space(options)]),
        (Check::RaftStore, |options| Vec::from_iter(storage::raft_store(&options.data_dir))),
        (Check::RaftStore, |options| Vec::from_iter(storage::raft_overwrites(&options.data_dir))),
        (Check::Firewall, firewall::rules),
        (Check::Forwarding, |options| Vec::from_iter(firewall::forwarding(options))),
        (Check::Forwarding, |_| firewall::second_uplinks()),
        (Check::Ports, ports::conflicts),
        (Check::Clock, |_| vec![time::system_clock()]),
        (Check::Apparmor, |_| security::modules()),
    ];

    let run = |(check, probe): (Check, Probe)| {
        let options = options.clone();
        within(PROBE_TIMEOUT, move || probe(&options)).unwrap_or_else(|| {
            vec![check.unchecked("the check didn't finish", "look for errors in `dmesg`")]
        })
    };
    probes.into_iter().flat_map(run).collect()
}

/// Returns the condition that a daemon reports for its host's warnings and errors.
///
/// It leaves out the disk, firewall, ports and clock. They have conditions of their own, which take
/// into account what the cluster really uses.
#[must_use]
pub fn node_condition(runtime: &ContainerRuntime, accepted: &[Check]) -> Option<NodeCondition> {
    let mut found = vec![kernel::version(), kernel::features()];
    found.extend(kernel::cgroups());
    found.extend([storage::of_runtime(runtime), security::apparmor(&AppArmorStatus::refresh())]);
    found.retain(|it| it.severity >= Severity::Warning && !accepted.contains(&it.check));

    // The names come first, because managers truncate the message.
    let first = &found.first()?.message;
    let names: Vec<String> = found.iter().map(|it| it.check.to_string()).collect();
    let message = format!("failed host checks ({}): {first}", names.join(", "));
    Some(NodeCondition::new(ConditionCode::HostFindings, message))
}

/// Returns `None` if `work` panics or takes too long. A thread that hangs is left behind.
pub fn within<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || sender.send(work()).is_ok()).ok()?;
    receiver.recv_timeout(timeout).ok()
}

fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

const MANAGER_PORT: u16 = 2377;
/// Long enough for a slow host to load a dozen kernel modules.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
