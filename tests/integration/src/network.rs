//! A lab's network: a bridge in a namespace of its own, and the hosts that are plugged into it.
//!
//! Every name and address follows from the lab's directory, so the `lab` command can find the hosts
//! that another process has created. This module removes nothing.

use std::fs;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use testkit::netns::{self, Wire};

use crate::host::{Host, enter_network};
use crate::lab::v6_address;

/// How the hosts of a lab are named, and where they keep their files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostKind {
    /// `hN` at 10.254.0.N. It shares the test's file system, and keeps its files in its directory.
    Plain,
    /// `nodeN` at 10.0.0.N, as in the manual. It has its own hostname and system directories, so
    /// programs can use their default paths.
    Machine,
}

#[derive(Debug)]
pub struct Network {
    folder: PathBuf,
    /// The directory's name, with which the name of every namespace starts.
    name: String,
    switch: String,
    kind: HostKind,
}

impl Network {
    /// Creates the bridge of a lab whose files are in `folder`.
    pub(crate) fn create(folder: &Path, kind: HostKind) -> Result<Self> {
        if kind == HostKind::Machine {
            fs::create_dir(folder.join(SHARED_DIR))?;
        }
        let network = Self::open(folder)?;
        let wire = Wire::new()?;

        // Machines reach the test's own servers, such as a registry, at their gateway's address.
        if kind == HostKind::Machine {
            let add = format!("ip addr add {}/24 dev br0", network.gateway());
            netns::run_in(wire.namespace(), &add)?;
        }
        name_namespace(wire.namespace(), &network.switch)?;
        Ok(network)
    }

    /// Finds the network of a running lab.
    ///
    /// # Errors
    /// Fails if the path can't be that of a lab.
    pub fn open(folder: &Path) -> Result<Self> {
        let name = folder.file_name().and_then(|name| name.to_str());
        let name = name.with_context(|| format!("{} is not a lab", folder.display()))?.to_owned();
        let has_machines = folder.join(SHARED_DIR).exists();
        let kind = if has_machines { HostKind::Machine } else { HostKind::Plain };
        Ok(Self { folder: folder.to_owned(), switch: format!("{name}-switch"), name, kind })
    }

    #[must_use]
    pub fn kind(&self) -> HostKind {
        self.kind
    }

    /// The name of the namespace with the bridge.
    #[must_use]
    pub fn switch(&self) -> &str {
        &self.switch
    }

    /// Returns a command that runs its arguments in the namespace with the bridge.
    #[must_use]
    pub fn command_on_switch(&self) -> Command {
        enter_network(&self.switch)
    }

    /// Returns the hosts that exist now.
    #[must_use]
    pub fn hosts(&self) -> Vec<Host> {
        (1..).map(|number| self.host(number)).take_while(|host| host.folder().exists()).collect()
    }

    /// Describes the host with this number, which may not exist yet.
    #[must_use]
    pub fn host(&self, number: usize) -> Host {
        let prefix = if self.kind == HostKind::Machine { "node" } else { "h" };
        Host::new(
            format!("{prefix}{number}"),
            format!("{}-{number}", self.name),
            self.address(number),
            self.folder.join(number.to_string()),
            (self.switch.clone(), format!("port{number}")),
        )
    }

    /// Creates the host with this number, without a daemon.
    ///
    /// # Errors
    /// Fails if a tool fails.
    pub fn plug(&self, number: usize) -> Result<Host> {
        let host = self.host(number);
        fs::create_dir(host.folder())?;
        let namespace = netns::create()?;
        name_namespace(&namespace, host.namespace())?;

        let on_switch = |line: &str| netns::run(&format!("ip -n {} {line}", self.switch));
        let peer = format!("peer name eth0 netns {}", host.namespace());
        on_switch(&format!("link add port{number} type veth {peer}"))?;
        on_switch(&format!("link set port{number} master br0 up"))?;

        let on_host = |line: &str| netns::run_in(&namespace, &format!("ip {line}"));
        on_host(&format!("addr add {}/24 dev eth0", host.address()))?;
        if self.kind == HostKind::Plain {
            on_host(&format!("addr add {}/64 dev eth0 nodad", v6_address(number)))?;
        }
        on_host("link set eth0 up")?;

        if self.kind == HostKind::Machine {
            host.become_machine(&self.folder.join(SHARED_DIR))?;
        }
        Ok(host)
    }

    /// Gives a host a default route, as real hosts have. It leads nowhere outside the lab.
    ///
    /// # Errors
    /// Fails if the host has one already.
    pub fn add_default_route(&self, host: &Host) -> Result<()> {
        host.inside("ip", &["route", "add", "default", "via", &self.gateway()])?.ok().map(drop)
    }

    fn gateway(&self) -> String {
        self.address(254)
    }

    fn address(&self, number: usize) -> String {
        let subnet = if self.kind == HostKind::Machine { "10.0.0" } else { "10.254.0" };
        format!("{subnet}.{number}")
    }
}

/// Lists a namespace in /run/netns, where `ip -n` finds it. That also keeps it alive.
fn name_namespace(namespace: impl AsFd, name: &str) -> Result<()> {
    let attach = || netns::run(&format!("ip netns attach {name} {}", nix::unistd::gettid()));
    netns::enter(namespace, attach)??;
    Ok(())
}

/// The start of the name of every lab's directory. The rest is random.
pub(crate) const NAME_PREFIX: &str = "lab-";
/// The directory that all machines have at /mnt. Only a lab of machines has it.
const SHARED_DIR: &str = "mnt";
