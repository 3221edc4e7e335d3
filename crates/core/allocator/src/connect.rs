//! Allocates addresses when a running task or a standalone container connects to a network.
//!
//! The addresses are free in the given snapshot, and `apply` checks them again.

use std::net::IpAddr;

use base::Timestamp;
use state::{ChangeSet, Snapshot};
use types::{Attachment, ErrorCode, ExternalEndpoint, Fault, IpFamily, Network, NetworkConnection};

use crate::addresses::Allocations;
use crate::network;

/// Result of connecting a running task to a further network.
#[derive(Clone, Debug, PartialEq)]
pub enum ConnectOutcome {
    Allocated(Attachment),
    /// The network is full. Apply this change to grow it, then try again.
    GrowFirst(ChangeSet),
}

/// Allocates the requested addresses, or else the next free ones. Fails if an address is
/// unassignable or taken, or if none is left.
pub fn connect(
    view: &Snapshot,
    now: Timestamp,
    network: &Network,
    requested: &[IpAddr],
) -> Result<ConnectOutcome, Fault> {
    let name = &network.spec.name;
    if !network.is_allocated() {
        let message = format!("network {name} has no subnet: the address pools are exhausted");
        return Err(Fault::new(ErrorCode::FailedPrecondition, message));
    }
    for address in requested {
        if !network.subnets.iter().any(|subnet| subnet.is_assignable(*address)) {
            let message = format!("{address} is not a valid container address on network {name}");
            return Err(Fault::invalid(flag(*address), message));
        }
    }
    let mut given = Allocations::new(view, now);
    let mut attachment = Attachment::without_addresses(network.id);
    for family in IpFamily::ALL {
        if !network.subnets.iter().any(|subnet| subnet.family() == family) {
            continue;
        }
        let requested = requested.iter().find(|address| IpFamily::of(**address) == family).copied();
        let address = match requested {
            Some(address) => {
                let promised = view.fixed_address_owner(network.id, address).is_some();
                if promised || !given.take(network.id, address) {
                    let message = format!("Address already in use: {address}");
                    let fault = Fault::invalid(flag(address), message);
                    return Err(Fault { code: ErrorCode::Conflict, ..fault });
                }
                address
            }
            None => match given.next(network, family) {
                Some(address) => address,
                None => return grow(view, network, family),
            },
        };
        attachment.set(address);
    }
    Ok(ConnectOutcome::Allocated(attachment))
}

/// Fills in an external endpoint's addresses: those it requests or already has, or the next free
/// ones. If a network must grow first, returns that change; call again after applying it. Fails
/// like [`connect`], and if a network doesn't exist.
pub fn allocate_external_endpoint(
    view: &Snapshot,
    now: Timestamp,
    endpoint: &mut ExternalEndpoint,
) -> Result<Option<ChangeSet>, Fault> {
    let known = view.external_endpoint(endpoint.id);
    for NetworkConnection { attachment, .. } in &mut endpoint.connections {
        let id = attachment.network;
        let missing = || Fault::new(ErrorCode::NotFound, format!("network {id} not found"));
        let network = view.network(id).ok_or_else(missing)?;
        let held = known.and_then(|known| known.connection(id)).map(|item| item.attachment);
        *attachment = match held {
            // Each node allocates the addresses of such a network itself.
            _ if network.spec.driver.is_per_node() => Attachment::without_addresses(id),
            Some(held) if held.satisfies(attachment) => held,
            _ => match connect(view, now, network, &attachment.addresses().collect::<Vec<_>>())? {
                ConnectOutcome::Allocated(given) => given,
                ConnectOutcome::GrowFirst(atom) => return Ok(Some(atom)),
            },
        };
    }
    Ok(None)
}

fn grow(view: &Snapshot, network: &Network, family: IpFamily) -> Result<ConnectOutcome, Fault> {
    match network::extend(view, network, family) {
        Some(atom) => Ok(ConnectOutcome::GrowFirst(atom)),
        None => {
            let name = &network.spec.name;
            let family = family.name();
            let message = format!("network {name} has no free {family} address left");
            Err(Fault::new(ErrorCode::FailedPrecondition, message))
        }
    }
}

const fn flag(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "--ip" } else { "--ip6" }
}
