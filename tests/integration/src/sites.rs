//! Turns a lab into sites on a small internet, with each host behind a router of some kind.
//!
//! The lab's switch becomes the internet's only router. All homes use the same private subnet.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::command::tool;
use crate::host::Host;
use crate::lab::Lab;
use crate::{IMAGE, LONG, Task, cleanup, eventually};

/// How a site is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uplink {
    /// The host has a public address.
    Open,
    /// The same, with a firewall on the host that only lets replies in.
    Firewall,
    /// NAT, with the cluster's port forwarded.
    Cone,
    /// NAT whose router drops new flows to itself.
    Home,
    /// NAT whose router accepts them, and so remembers them.
    Leaky,
    /// Two home routers in a row.
    Double,
    /// NAT with a random port for each flow.
    Random,
    /// A home router that passes no UDP.
    NoUdp,
}

/// A lab whose hosts are in different sites. Its client has a public address.
pub struct Sites {
    pub lab: Lab,
    routers: Vec<String>,
}

const CLIENT: usize = 200;

fn ip(namespace: &str, words: &str) -> Result<()> {
    tool("ip", &["-n", namespace].into_iter().chain(words.split(' ')).collect::<Vec<_>>()).map(drop)
}

fn inside(namespace: &str, args: &[&str]) -> Result<()> {
    tool("ip", &[&["netns", "exec", namespace], args].concat()).map(drop)
}

fn enable_forwarding(namespace: &str) -> Result<()> {
    inside(namespace, &["sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"])
}

/// Gives both ends of a link an address in `subnet`, and routes the lower end through the upper.
fn address_link(upper: (&str, &str), lower: (&str, &str), subnet: &str) -> Result<()> {
    for ((namespace, link), host) in [(upper, 1), (lower, 2)] {
        ip(namespace, &format!("addr add {subnet}.{host}/24 dev {link}"))?;
        ip(namespace, &format!("link set {link} up"))?;
    }
    ip(lower.0, &format!("route add default via {subnet}.1"))
}

impl Sites {
    /// Creates one host for each uplink, without daemons.
    ///
    /// # Errors
    /// Fails if a tool does.
    pub fn new(uplinks: &[Uplink]) -> Result<Self> {
        let mut lab = Lab::new(uplinks.len())?;
        lab.add_client()?;
        let mut sites = Self { lab, routers: Vec::new() };
        enable_forwarding(sites.lab.switch())?;
        // A real path has more routers, so a packet that is meant to expire on the way does.
        sites.filter_internet("ip ttl < 4 drop")?;
        for (at, uplink) in uplinks.iter().enumerate() {
            sites.connect(at + 1, sites.lab.host(at + 1).namespace().to_owned(), *uplink)?;
        }
        sites.connect(CLIENT, sites.lab.client().namespace().to_owned(), Uplink::Open)?;
        Ok(sites)
    }

    /// Starts the daemons, makes the first host a manager and the others workers, and loads the
    /// test image on each.
    ///
    /// # Errors
    /// Fails if any step does.
    pub fn form_cluster(&self) -> Result<()> {
        let manager = self.lab.host(1);
        self.lab.hosts().iter().try_for_each(Host::start)?;
        manager.run("swarm init")?;
        let token = manager.run("swarm join-token -q worker")?;
        for host in &self.lab.hosts()[1..] {
            host.run(&format!("swarm join --token {} {}", token.trim(), Self::public(1)))?;
        }
        crate::load_image(&self.lab)
    }

    /// The public address of the site with this number.
    #[must_use]
    pub fn public(number: usize) -> String {
        format!("198.18.{number}.2")
    }

    /// The address of the lab's client.
    #[must_use]
    pub fn client_address() -> String {
        Self::public(CLIENT)
    }

    /// Adds an nftables rule for the packets between sites.
    ///
    /// # Errors
    /// Fails if the rule is invalid.
    pub fn filter_internet(&self, rule: &str) -> Result<()> {
        let chain = "chain pass { type filter hook prerouting priority 0;";
        inside(self.lab.switch(), &["nft", &format!("table ip internet {{ {chain} {rule}; }}; }}")])
    }

    /// Runs a shell command on the internet's router.
    ///
    /// # Errors
    /// Fails if the command does.
    pub fn run_on_internet(&self, script: &str) -> Result<()> {
        inside(self.lab.switch(), &["sh", "-ec", script])
    }

    /// Gives a site's router another public address, which also ends its NAT mappings.
    ///
    /// # Errors
    /// Fails if a tool does.
    pub fn change_public_address(&self, number: usize, last_byte: u8) -> Result<()> {
        let router = Self::router(self.lab.host(number), 0);
        ip(&router, "addr flush dev wan")?;
        ip(&router, &format!("addr add 198.18.{number}.{last_byte}/24 dev wan"))?;
        ip(&router, &format!("route add default via 198.18.{number}.1"))
    }

    fn router(host: &Host, depth: usize) -> String {
        format!("{}-r{depth}", host.namespace())
    }

    fn connect(&mut self, number: usize, host: String, uplink: Uplink) -> Result<()> {
        let switch = self.lab.switch().to_owned();
        ip(&host, "link del eth0")?;
        let depth = match uplink {
            Uplink::Open | Uplink::Firewall => 0,
            Uplink::Double => 2,
            _ => 1,
        };
        let mut upper = (switch, format!("port{number}"), format!("198.18.{number}"));
        for level in 0..depth {
            let router = Self::router(self.lab.host(number), level);
            tool("ip", &["netns", "add", &router])?;
            self.routers.push(router.clone());
            ip(&upper.0, &format!("link add {} type veth peer name wan netns {router}", upper.1))?;
            address_link((&upper.0, &upper.1), (&router, "wan"), &upper.2)?;
            enable_forwarding(&router)?;
            inside(&router, &["nft", &router_rules(uplink)])?;
            let subnet = if level + 1 == depth { "192.168.1" } else { "100.64.0" };
            upper = (router, "lan".to_owned(), subnet.to_owned());
        }
        ip(&upper.0, &format!("link add {} type veth peer name eth0 netns {host}", upper.1))?;
        address_link((&upper.0, &upper.1), (&host, "eth0"), &upper.2)?;
        if uplink == Uplink::Firewall {
            // Shoal opens its ports in the host's `input` chains, but not in this one.
            let rule = "type filter hook prerouting priority 0; iifname eth0 ct state new drop;";
            inside(&host, &["nft", &format!("table ip own {{ chain early {{ {rule} }}; }}")])?;
        }
        Ok(())
    }
}

fn router_rules(uplink: Uplink) -> String {
    let random = if uplink == Uplink::Random { "fully-random" } else { "" };
    let inward = match uplink {
        Uplink::Leaky => "",
        Uplink::Cone => {
            "type nat hook prerouting priority -100; meta l4proto { tcp, udp } th dport 2377 \
             iifname wan dnat to 192.168.1.2;"
        }
        _ => "type filter hook input priority 0; ct state new drop;",
    };
    let udp = if uplink == Uplink::NoUdp { "ip protocol udp drop;" } else { "" };
    format!(
        "table ip router {{
             chain in {{ {inward} }}
             chain out {{ type nat hook postrouting priority 100; oif wan masquerade {random}; }}
             chain pass {{ type filter hook forward priority 0; {udp} }}
         }}"
    )
}

impl Drop for Sites {
    fn drop(&mut self) {
        self.routers.iter().for_each(|router| cleanup::remove_namespace(router));
    }
}

/// A task of a global service, with its address on that service's network.
pub struct PlacedTask<'a> {
    pub host: &'a Host,
    pub task: Task,
    pub address: IpAddr,
}

impl PlacedTask<'_> {
    #[must_use]
    pub fn netns(&self) -> PathBuf {
        self.host.task_netns(&self.task.id)
    }
}

/// Creates a network and a global service of this name. Returns the tasks in the hosts' order.
///
/// # Errors
/// Fails if any step does.
pub fn deploy_everywhere<'a>(
    lab: &'a Lab,
    name: &str,
    network_options: &str,
    options: &str,
) -> Result<Vec<PlacedTask<'a>>> {
    let manager = lab.host(1);
    manager.run(&format!("network create -d overlay {network_options} {name}"))?;
    let create = format!("service create -d --name {name} --mode global --network {name}");
    manager.run(&format!("{create} {options} {IMAGE}"))?;
    manager.wait_for_running(name, lab.hosts().len(), LONG)?;
    let tasks = manager.running_tasks(name)?;
    let place = |host: &'a Host| {
        let task = tasks.iter().find(|it| it.node == host.name()).context("no task")?.clone();
        let address =
            eventually("its address", LONG, || host.address_of(&task, &task.id[..12]).map(Some))?;
        Ok(PlacedTask { host, task, address })
    };
    lab.hosts().iter().map(place).collect()
}
