//! Creates hosts on a shared link, in network namespaces.
//!
//! A namespace is destroyed with its last file descriptor, so nothing is left on the machine.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use anyhow::{Context, Result};
use base::Id;
use datapath::{DataPath, DataPathOptions, EncryptionMode, UnrelatedTraffic};
pub(crate) use testkit::netns::path_of;
use testkit::netns::{self, Wire};
use types::{
    LocalEncryption, LocalNodePart, NetworkDriver, NetworkMapUpdate, NetworkPart, PeerPart,
};

/// The shared link, 192.0.2.0/24.
pub(crate) struct Rig {
    wire: Wire,
}

/// A host with Shoal's data path.
pub(crate) struct Host {
    pub(super) namespace: File,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) path: DataPath,
    pub(super) number: u32,
}

impl Rig {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self { wire: Wire::new()? })
    }

    /// Adds a namespace with the address 192.0.2.NUMBER.
    pub(super) fn add_namespace(&self, number: u32) -> Result<File> {
        Ok(self.wire.plug(number)?.into())
    }
}

impl Host {
    pub(crate) async fn open(rig: &Rig, number: u32) -> Result<Self> {
        let namespace = rig.add_namespace(number)?;
        // Use a tmpfs, like `/run`.
        let in_memory = Path::new("/dev/shm");
        let dir = match in_memory.is_dir() {
            true => tempfile::tempdir_in(in_memory)?,
            false => tempfile::tempdir()?,
        };
        let options = DataPathOptions {
            run_dir: dir.path().to_owned(),
            data_dir: dir.path().to_owned(),
            instance_id: format!("bench{number}"),
            subnet: None,
            address: Some(host_address(number)),
            encryption: EncryptionMode::Auto,
            // The paths that are set up by hand go through the same hosts.
            unrelated_traffic: UnrelatedTraffic::Forward,
            resolver_port: netd::RESOLVER_PORT,
        };
        let path = netns::await_in(&namespace, DataPath::open(options)).await??;
        Ok(Self { namespace, dir, path, number })
    }

    /// A first network map, with these networks and hosts 1 and 2 on them.
    pub(crate) fn initial_network_map(&self, networks: &[NetworkPart]) -> NetworkMapUpdate {
        let others = [1, 2].into_iter().filter(|number| *number != self.number);
        let peers = networks.iter().flat_map(|part| {
            others.clone().map(|number| PeerPart {
                network: part.id,
                node: id(u128::from(number)),
                name: format!("host{number}"),
                number,
                address: host_address(number),
                mtu: 0,
                encryption: None,
            })
        });
        NetworkMapUpdate {
            full: true,
            own: Some(LocalNodePart {
                address: None,
                node: id(u128::from(self.number)),
                number: self.number,
                data_path_port: 4789,
                encryption: LocalEncryption::default(),
            }),
            networks: networks.to_vec(),
            peers: peers.collect(),
            ..NetworkMapUpdate::default()
        }
    }
}

pub(crate) fn network_part(number: u8) -> NetworkPart {
    let ingress = number == INGRESS;
    let net = if ingress { "10.255.0.0/16" } else { "10.0.0.0/8" };
    let gateway = if ingress { [10, 255, 0, 1] } else { [10, 0, 0, 1] };
    NetworkPart {
        id: id(1000 + u128::from(number)),
        name: format!("net{number}"),
        driver: NetworkDriver::Overlay,
        vni: 4096 + u32::from(number),
        mtu: 1450,
        ingress,
        internal: false,
        encrypted: false,
        subnets: net.parse().map(|net| vec![(net, gateway.into())]).unwrap_or_default(),
        options: Default::default(),
        config_from: String::new(),
        plugin: String::new(),
    }
}

pub(super) fn host_address(number: u32) -> IpAddr {
    Ipv4Addr::from_bits(address(192, 0, 2, 0) + number).into()
}

pub(crate) const fn address(a: u8, b: u8, c: u8, d: u8) -> u32 {
    u32::from_be_bytes([a, b, c, d])
}

/// Returns an ID for a non-zero number.
pub(crate) fn id<T: From<Id>>(number: u128) -> T {
    T::from(Id::from_u128(number.max(1)).unwrap_or_else(|| unreachable!("it is not zero")))
}

pub(crate) fn new_namespace() -> Result<File> {
    Ok(netns::create()?.into())
}

pub(super) fn veth_pair(item: &File, name: &str, other: &File, far: &str) -> Result<()> {
    let path = path_of(other);
    run_in(item, &format!("ip link add {name} type veth peer name {far} netns {path}"))
}

pub(crate) fn run_in(namespace: &File, line: &str) -> Result<()> {
    Ok(netns::run_in(namespace, line).map(drop)?)
}

pub(crate) fn enter<T: Send + 'static>(
    namespace: &File,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    netns::enter(namespace, work)?
}

pub(crate) fn open(path: &Path) -> Result<File> {
    File::open(path).with_context(|| format!("cannot open {}", path.display()))
}

pub(super) const INGRESS: u8 = 9;
