//! Checks the kernel's version, its networking features and its cgroups.

use std::path::Path;

use datapath::host::{Ipv6Support, ipv6_support};
use runtime::host::{Controller, is_in_user_namespace, missing_controllers};

use crate::{Check, Finding, Severity, is_root};

pub(crate) fn version() -> Finding {
    let check = Check::KernelVersion;
    let Ok(release) = std::fs::read_to_string("/proc/sys/kernel/osrelease") else {
        return check.unchecked("cannot read the kernel's version", "mount /proc");
    };

    let release = release.trim();
    if types::daemon::is_supported_kernel(release) {
        return check.ok(format!("Linux {release}"));
    }
    // Vendors backport features, so only a missing feature is an error.
    check.advice(format!("Linux {release} is not supported"), "install Linux 5.10 or later")
}

pub(crate) fn features() -> Finding {
    let check = Check::KernelFeatures;
    if !is_root() {
        return check.needs_root("test the kernel's networking features");
    }

    let missing = datapath::missing_features();
    if missing.is_empty() {
        return check.ok("veth, bridges, VXLAN and nftables work");
    }
    let fix = match is_in_user_namespace() {
        true => "load the modules on this container's host, and enable nesting for the container",
        false => "reboot if you upgraded the kernel; otherwise install its extra modules",
    };
    check.error(format!("cannot use {}", missing.join("; ")), fix)
}

pub(crate) fn encryption() -> Finding {
    if ["/sys/module/wireguard", "/dev/net/tun"].iter().any(|path| Path::new(path).exists()) {
        return Check::Encryption.ok("WireGuard or a TUN device is available");
    }
    Check::Encryption.advice(
        "encrypted networks need WireGuard or /dev/net/tun, and neither is loaded",
        "run `modprobe -a wireguard tun`, or pass /dev/net/tun into this container",
    )
}

pub(crate) fn ipv6() -> Finding {
    Check::Ipv6.ok(match ipv6_support() {
        Ipv6Support::Enabled => "IPv6 is enabled",
        Ipv6Support::Disabled | Ipv6Support::Absent => "IPv6 is disabled, which Shoal supports",
    })
}

pub(crate) fn cgroups() -> Vec<Finding> {
    match missing_controllers() {
        Ok(missing) if missing.is_empty() => {
            vec![Check::Cgroups.ok("all controllers are available")]
        }
        Ok(missing) => missing.into_iter().map(missing_controller).collect(),
        Err(error) => vec![Check::Cgroups.error(
            format!("cannot use cgroups: {error}"),
            "run `mount -t cgroup2 none /sys/fs/cgroup`",
        )],
    }
}

fn missing_controller(controller: Controller) -> Finding {
    let (check, severity) = match controller {
        Controller::Cpu => (Check::CgroupCpu, Severity::Warning),
        Controller::Memory => (Check::CgroupMemory, Severity::Warning),
        Controller::Pids => (Check::CgroupPids, Severity::Warning),
        // Few containers set these limits.
        Controller::Cpuset => (Check::CgroupCpuset, Severity::Advice),
        Controller::Io => (Check::CgroupIo, Severity::Advice),
    };
    check.finding(severity, controller.warning(), controller.fix())
}
