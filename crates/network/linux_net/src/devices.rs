//! Builds the netlink messages for the devices of local networks: bridges and their ports, macvlan,
//! ipvlan, VLAN and dummy.
//!
//! Every link that Shoal creates on the host is marked with an alias, so that no other link is ever
//! removed.

use std::os::fd::{AsRawFd, OwnedFd};

use netplan::MacAddress;
use types::{LocalNetwork, NetworkDriver};

use crate::netlink::{CREATE, EXCLUSIVE, Message};
use crate::route::{self, link_header};

/// A link on the host that other links are ports or children of.
#[derive(Clone, Copy, Debug)]
pub enum Device {
    Bridge(MacAddress),
    Dummy,
    Vlan { parent: u32, tag: u16 },
}

pub fn add_device(name: &str, device: Device) -> Message {
    let message = new_link().text(libc::IFLA_IFNAME, name);
    let (message, kind) = match device {
        Device::Bridge(hardware) => (message.bytes(libc::IFLA_ADDRESS, &hardware), "bridge"),
        Device::Dummy => (message, "dummy"),
        Device::Vlan { parent, .. } => (message.number(libc::IFLA_LINK, parent), "vlan"),
    };
    message.nested(libc::IFLA_LINKINFO, |info| {
        let info = info.text(libc::IFLA_INFO_KIND, kind);
        match device {
            Device::Vlan { tag, .. } => {
                info.nested(libc::IFLA_INFO_DATA, |data| data.bytes(VLAN_ID, &tag.to_ne_bytes()))
            }
            Device::Bridge(_) | Device::Dummy => info,
        }
    })
}

/// Marks a link as Shoal's. The kernel ignores an alias in the message that creates the link.
pub fn set_alias(link: u32, alias: &str) -> Message {
    Message::new(libc::RTM_NEWLINK, 0, &link_header(link, 0)).text(libc::IFLA_IFALIAS, alias)
}

/// Renames a link that is down.
pub fn rename(link: u32, name: &str) -> Message {
    Message::new(libc::RTM_NEWLINK, 0, &link_header(link, 0)).text(libc::IFLA_IFNAME, name)
}

/// Moves a link to another namespace, where it is down and has this name.
pub fn move_link(link: u32, namespace: &OwnedFd, name: &str) -> Message {
    rename(link, name).number(libc::IFLA_NET_NS_FD, namespace.as_raw_fd() as u32)
}

/// Renames a link that is up, which kernels before 6.2 reject.
pub fn rename_up(link: u32, name: &str) -> [Message; 2] {
    [route::set_down(link), route::set_up(link).text(libc::IFLA_IFNAME, name)]
}

/// Makes a link a port of a bridge.
pub fn set_master(link: u32, bridge: u32) -> Message {
    Message::new(libc::RTM_NEWLINK, 0, &link_header(link, 0)).number(libc::IFLA_MASTER, bridge)
}

/// Turns the isolation of a bridge port on or off. An isolated port reaches only ports that are not
/// isolated.
pub fn isolate(link: u32, isolated: bool) -> Message {
    set_port_flag(link, PORT_ISOLATED, isolated)
}

/// Lets a bridge send a frame back through the port that it came from.
pub fn enable_hairpin(link: u32) -> Message {
    set_port_flag(link, PORT_HAIRPIN, true)
}

fn set_port_flag(link: u32, flag: u16, value: bool) -> Message {
    let message = Message::new(libc::RTM_NEWLINK, 0, &link_header(link, 0));
    message.nested(libc::IFLA_LINKINFO, |info| {
        info.text(INFO_PORT_KIND, "bridge")
            .nested(INFO_PORT_DATA, |data| data.bytes(flag, &[u8::from(value)]))
    })
}

/// A macvlan or ipvlan child of a host's link, in a container's namespace.
#[derive(Clone, Copy, Debug)]
pub struct ChildLink<'a> {
    pub name: &'a str,
    pub parent: u32,
    /// If it is zero, the kernel chooses.
    pub mac: MacAddress,
    /// If it is zero, the parent's MTU applies.
    pub mtu: u32,
    /// `None` means the namespace of the request.
    pub namespace: Option<&'a OwnedFd>,
}

/// Creates a child link in the network's mode.
pub fn add_child_link(network: &LocalNetwork, part: &ChildLink<'_>) -> Message {
    let mut message =
        new_link().text(libc::IFLA_IFNAME, part.name).number(libc::IFLA_LINK, part.parent);
    if part.mac != [0; 6] && has_own_macs(network) {
        message = message.bytes(libc::IFLA_ADDRESS, &part.mac);
    }
    if part.mtu != 0 {
        message = message.number(libc::IFLA_MTU, part.mtu);
    }
    if let Some(namespace) = part.namespace {
        message = message.number(libc::IFLA_NET_NS_FD, namespace.as_raw_fd() as u32);
    }
    message.nested(libc::IFLA_LINKINFO, |info| {
        let info = info.text(libc::IFLA_INFO_KIND, network.spec.driver.name());
        info.nested(libc::IFLA_INFO_DATA, |data| match network.spec.driver {
            NetworkDriver::Ipvlan => data
                .bytes(IPVLAN_MODE, &ipvlan_mode(network.mode()).to_ne_bytes())
                .bytes(IPVLAN_FLAGS, &ipvlan_flag(network.flag()).to_ne_bytes()),
            _ => data.number(MACVLAN_MODE, macvlan_mode(network.mode())),
        })
    })
}

/// Returns `true` if the network's containers have their own MAC addresses on the parent's network.
pub fn has_own_macs(network: &LocalNetwork) -> bool {
    match network.spec.driver {
        NetworkDriver::Bridge => true,
        NetworkDriver::Macvlan => network.mode() != "passthru",
        _ => false,
    }
}

fn macvlan_mode(name: &str) -> u32 {
    match name {
        "private" => 1,
        "vepa" => 2,
        "passthru" => 8,
        _ => 4,
    }
}

fn ipvlan_mode(name: &str) -> u16 {
    match name {
        "l3" => 1,
        "l3s" => 2,
        _ => 0,
    }
}

fn ipvlan_flag(name: &str) -> u16 {
    match name {
        "private" => 1,
        "vepa" => 2,
        _ => 0,
    }
}

fn new_link() -> Message {
    Message::new(libc::RTM_NEWLINK, CREATE | EXCLUSIVE, &link_header(0, 0))
}

const VLAN_ID: u16 = 1;
const MACVLAN_MODE: u16 = 1;
const IPVLAN_MODE: u16 = 1;
const IPVLAN_FLAGS: u16 = 2;
const INFO_PORT_KIND: u16 = 4;
const INFO_PORT_DATA: u16 = 5;
const PORT_HAIRPIN: u16 = 4;
const PORT_ISOLATED: u16 = 33;
