//! Creates the veth pair between one of Shoal's namespaces and a container's.
//!
//! Shoal's end is up once the pair has been created, and the container's end is then brought up
//! from inside. A pair that is prepared ahead of time is completely up.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use linux_net::netlink::{CREATE, EXCLUSIVE, Message};
use linux_net::netns::enter;
use linux_net::route::{self, Link, RouteSocket, link_header};
use netplan::{GATEWAY_MAC, LocalLink, MacAddress};

use crate::namespace::container::Interface;
use crate::namespace::handle::NamespaceHandle;
use crate::namespace::pool::PlannedPair;

/// One end of a pair to create.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VethEnd<'a> {
    pub(crate) name: &'a str,
    /// If it is zero, the kernel chooses.
    pub(crate) mac: MacAddress,
    pub(crate) mtu: u32,
    /// `None` means the namespace of the request.
    pub(crate) namespace: Option<&'a OwnedFd>,
}

/// A container's pair.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VethPair<'a> {
    pub(crate) end: &'a LocalLink,
    pub(crate) interface: &'a Interface,
    pub(crate) alias: &'a str,
}

impl VethPair<'_> {
    /// Creates the pair. A link with the same name is left over from an earlier namespace of the
    /// container.
    pub(crate) fn create(self, space: &mut NamespaceHandle, namespace: &OwnedFd) -> io::Result<()> {
        let Self { end, interface, alias } = self;
        let near =
            VethEnd { name: &end.link, mac: GATEWAY_MAC, mtu: interface.mtu, namespace: None };
        let far = VethEnd {
            name: &interface.name,
            mac: end.hardware,
            mtu: interface.mtu,
            namespace: Some(namespace),
        };
        // Containers must not spoof addresses on a network. The mesh has a rule for both families.
        let strict = end.network.is_some();
        let all = vec![
            add_pair(&near, &far),
            route::harden_link(0, strict).text(libc::IFLA_IFNAME, &end.link),
            route::configure_link(0, alias, interface.mtu).text(libc::IFLA_IFNAME, &end.link),
        ];
        match space.route.batch(all.clone(), &[]) {
            Err(error) if error.raw_os_error() == Some(libc::EEXIST) => {
                if let Some(near) = space.index_of(&end.link)? {
                    space.route.batch(vec![route::delete_link(near)], route::ABSENT)?;
                }
                space.route.batch(all, &[])
            }
            result => result,
        }
    }
}

/// Creates a pair between the namespace `place` and that of `inside`, for a future container.
/// Returns the index and the address of the container's end.
pub(crate) fn prepare(
    place: &OwnedFd,
    planned: &PlannedPair,
    inside: &mut NamespaceHandle,
) -> io::Result<(u32, MacAddress)> {
    let PlannedPair { network, near, name, mtu } = planned;
    let ours = VethEnd { name: near, mac: GATEWAY_MAC, mtu: *mtu, namespace: Some(place) };
    let far = VethEnd { name, mac: KERNELS_CHOICE, namespace: None, ..ours };
    let index = if network.is_none() { PREPARED_MESH_INDEX } else { 0 };
    inside.route.request(add_pair_at(index, &far, &ours))?;

    let named = |message: Message| message.text(libc::IFLA_IFNAME, near);
    let strict = network.is_some();
    let all = vec![named(route::harden_link(0, strict)), named(route::set_up(0))];
    let mut outside = enter(place, RouteSocket::open)?;
    outside.batch(all, &[])?;
    let far = inside.refresh_links()?.into_iter().find(|link| link.name == *name);
    let far = far.ok_or(io::ErrorKind::NotFound)?;
    inside.route.request(route::set_up(far.index))?;
    // Querying the link makes the kernel notice the other end's carrier.
    outside.index_of(near)?;
    Ok((far.index, far.mac))
}

/// Brings up a container's end. If Shoal's end existed before, it may need repair too.
pub(crate) fn set_up(link: &Link, ours: Option<MacAddress>, interface: &Interface) -> Message {
    match ours {
        Some(mac) if (link.mtu, link.mac) != (interface.mtu, mac) => {
            configure(link.index, mac, interface.mtu)
        }
        _ => route::set_up(link.index),
    }
}

pub(crate) fn configure(link: u32, mac: MacAddress, mtu: u32) -> Message {
    route::set_up(link).number(libc::IFLA_MTU, mtu).bytes(libc::IFLA_ADDRESS, &mac)
}

/// Creates a veth pair. A peer in another namespace has to be brought up from inside. Each end gets
/// a single queue, because the kernel would otherwise remove the unused ones again, and wait while
/// doing so.
pub(crate) fn add_pair(near: &VethEnd<'_>, far: &VethEnd<'_>) -> Message {
    add_pair_at(0, near, far)
}

/// Gives `near` this index, unless it is zero. The kernel can't do that for `far` alone.
fn add_pair_at(index: u32, near: &VethEnd<'_>, far: &VethEnd<'_>) -> Message {
    let end = |message: Message, end: &VethEnd<'_>| {
        let message = message
            .text(libc::IFLA_IFNAME, end.name)
            .number(libc::IFLA_MTU, end.mtu)
            .number(libc::IFLA_NUM_TX_QUEUES, 1)
            .number(libc::IFLA_NUM_RX_QUEUES, 1);
        let message = match end.mac {
            KERNELS_CHOICE => message,
            mac => message.bytes(libc::IFLA_ADDRESS, &mac),
        };
        match end.namespace {
            Some(fd) => message.number(libc::IFLA_NET_NS_FD, fd.as_raw_fd() as u32),
            None => message,
        }
    };
    let message = Message::new(libc::RTM_NEWLINK, CREATE | EXCLUSIVE, &link_header(index, 0));
    end(message, near).nested(libc::IFLA_LINKINFO, |info| {
        info.text(libc::IFLA_INFO_KIND, "veth").nested(libc::IFLA_INFO_DATA, |data| {
            data.nested(VETH_INFO_PEER, |peer| end(peer.raw(&link_header(0, 0)), far))
        })
    })
}

/// The kernel picks a random, locally administered address.
const KERNELS_CHOICE: MacAddress = [0; 6];

/// Programs advertise their first address, so the mesh must be listed after the links that are
/// created later. Kernels list links by index, and older ones by its lowest byte.
const PREPARED_MESH_INDEX: u32 = 255;

const VETH_INFO_PEER: u16 = 1;
