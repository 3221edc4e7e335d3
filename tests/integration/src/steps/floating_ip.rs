//! Finds out where a floating IP is.

use anyhow::{Result, bail, ensure};

use crate::Host;

pub fn has_address(host: &Host, address: &str) -> Result<bool> {
    Ok(!host.inside("ip", &["-o", "address", "show", "to", address])?.ok()?.trim().is_empty())
}

/// Returns the host that has the address, and fails unless there is exactly one.
pub fn sole_holder<'a>(
    hosts: impl IntoIterator<Item = &'a Host>,
    address: &str,
) -> Result<&'a Host> {
    let mut holders = Vec::new();
    for host in hosts {
        holders.extend(has_address(host, address)?.then_some(host));
    }

    let names: Vec<&str> = holders.iter().map(|host| host.name()).collect();
    ensure!(holders.len() == 1, "{address} is on {names:?}");
    Ok(holders[0])
}

/// Returns the name of the node that `node ls` shows as the owner.
pub fn listed_owner(manager: &Host, address: &str) -> Result<String> {
    let list = manager.run("node ls --format {{.Hostname}}={{.FloatingIPs}}")?;
    for (name, addresses) in list.lines().filter_map(|line| line.split_once('=')) {
        if addresses.split(", ").any(|it| it == address) {
            return Ok(name.to_owned());
        }
    }
    bail!("no node is listed with {address}: {list}")
}
