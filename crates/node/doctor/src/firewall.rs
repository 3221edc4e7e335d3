//! Finds firewall rules and settings that the daemon won't change by itself.

use std::io;

use datapath::host::{FirewallKind, firewalls, strict_second_uplinks};
use datapath::{blocked_proxy, chain_blocking_tcp, chain_blocking_udp};
use types::limits::{DATA_PATH_PORT_DEFAULT, ENCRYPTION_PORTS_DEFAULT};

use crate::{Check, DoctorOptions, Finding, MANAGER_PORT, is_root};

pub(crate) fn rules(options: &DoctorOptions) -> Vec<Finding> {
    let check = Check::Firewall;
    if !is_root() {
        return vec![check.needs_root("read the firewall's rules")];
    }

    match blocked_traffic(options) {
        Ok(found) if found.is_empty() => {
            vec![check.ok("no rule blocks the cluster's default ports")]
        }
        Ok(found) => found,
        Err(error) => vec![
            check.unchecked(format!("cannot read the rules: {error}"), "run `modprobe nf_tables`"),
        ],
    }
}

fn blocked_traffic(options: &DoctorOptions) -> io::Result<Vec<Finding>> {
    let check = Check::Firewall;
    let kinds = firewalls()?;
    let mut found = Vec::new();

    if let Some(chain) = chain_blocking_tcp(MANAGER_PORT)? {
        let fix = match kinds.first() {
            Some(kind) => {
                format!(
                    "on a manager, run `{}`",
                    kind.allow_command(types::PortProtocol::Tcp, &[MANAGER_PORT])
                )
            }
            None => "on a manager, allow it in that chain for the other nodes".to_owned(),
        };
        let message = format!("{chain} blocks TCP port {MANAGER_PORT} for some or all hosts");
        found.push(check.warning(message, fix));
    }

    for port in [DATA_PATH_PORT_DEFAULT].into_iter().chain(ENCRYPTION_PORTS_DEFAULT) {
        if let Some(chain) = chain_blocking_udp(port)? {
            let message = format!("{chain} blocks UDP port {port}, which overlay networks use");
            found.push(check.warning(message, "allow it in that chain for the other nodes"));
        }
    }

    if options.serves_web
        && let Some(blocked) = blocked_proxy()?
    {
        let fix = format!("if this node should serve host names, {}", blocked.fix);
        found.push(check.advice(blocked.problem, fix));
    }

    if kinds.contains(&FirewallKind::IptablesLegacy) {
        found.push(check.advice(
            "iptables-legacy drops packets by default, and Shoal doesn't add rules to it",
            "switch to iptables-nft, or run the commands that `shoal status` shows after joining",
        ));
    }
    Ok(found)
}

pub(crate) fn forwarding(options: &DoctorOptions) -> Option<Finding> {
    let is_off = std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward").ok()?.trim() == "0";
    (is_off && !options.manages_forwarding).then(|| {
        Check::Forwarding.warning(
            "IP forwarding is off, so containers have no outbound access",
            "run `sysctl net.ipv4.ip_forward=1`, or remove the setting `ip_forward = false`",
        )
    })
}

pub(crate) fn second_uplinks() -> Vec<Finding> {
    let check = Check::Forwarding;
    let warning = |link: String| {
        check.warning(
            format!("published ports drop distant clients on {link}, whose rp_filter is strict"),
            format!("run `sysctl net/ipv4/conf/{link}/rp_filter=2`, and add it to /etc/sysctl.d"),
        )
    };
    match strict_second_uplinks() {
        Ok(links) => links.into_iter().map(warning).collect(),
        Err(error) => {
            vec![check.unchecked(format!("cannot read the routes: {error}"), "try again")]
        }
    }
}
