//! Remembers the ports that programs of the host have had, so that Shoal never takes one by chance.
//!
//! Such a port is only taken when a user claims it while it is free. For example, a service that
//! publishes port 22 doesn't get it while sshd restarts, or before sshd has started after a reboot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use base::{Millis, Timestamp};
use interfaces::Clock;
use linux_net::netns::enter;
use linux_net::sock_diag;
use serde::{Deserialize, Serialize};
use types::port_access::PortClaim;
use types::web::{HTTP_PORT, HTTPS_PORT};
use types::{PortBinding, PortProtocol};

use crate::state::DataPathState;
use crate::{DataPath, DataPathError};

/// How long an import may take to make Docker release a port.
const IMPORT_TIMEOUT: Millis = Millis::from_secs(30 * 60);

pub(crate) type Port = (PortProtocol, u16);

/// The result of reserving the published ports.
#[derive(Clone, Debug, Default)]
pub struct Reservations {
    /// The bindings that Shoal has a socket for.
    pub held: BTreeSet<PortBinding>,
    pub in_use: BTreeSet<PortBinding>,
    /// The bindings that have failed for another cause.
    pub failed: BTreeMap<PortBinding, String>,
    /// The ports that the HTTP proxy needs, and doesn't have.
    pub missing_for_proxy: BTreeSet<u16>,
}

#[derive(Debug)]
pub(crate) struct HostPrograms {
    file: PathBuf,
    ports: BTreeMap<Port, YieldedPort>,
    /// What the file has.
    saved: Vec<(Port, YieldedPort)>,
    /// Earlier claims are ignored, because after a boot the host's programs may not listen yet.
    started: Timestamp,
    pub(crate) reservations: Reservations,
}

/// This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct YieldedPort {
    /// Where the programs have listened. An unspecified address stands for all.
    addresses: BTreeSet<IpAddr>,
    /// The time of the last claim that has found the port in use.
    claim: Timestamp,
}

impl HostPrograms {
    pub(crate) fn open(file: PathBuf) -> Self {
        let saved: Vec<(Port, YieldedPort)> = safefs::read_record(&file)
            .unwrap_or_else(|error| {
                tracing::error!(%error, ?file, "cannot read which ports host programs have had");
                None
            })
            .unwrap_or_default();
        let ports = saved.iter().cloned().collect();
        let started = clock::SystemClock.now();
        Self { file, ports, saved, started, reservations: Reservations::default() }
    }

    pub(crate) fn yielded(&self) -> netplan::YieldedPorts {
        self.ports.iter().map(|(port, it)| (*port, it.addresses.clone())).collect()
    }

    pub(crate) fn addresses_of(&self, port: Port) -> Option<&BTreeSet<IpAddr>> {
        self.ports.get(&port).map(|it| &it.addresses)
    }

    pub(crate) fn yielded_by_proxy(&self) -> BTreeSet<u16> {
        let is_yielded = |port: &u16| self.ports.contains_key(&(PortProtocol::Tcp, *port));
        [HTTP_PORT, HTTPS_PORT].into_iter().filter(is_yielded).collect()
    }
}

impl DataPath {
    /// Stops publishing the ports that couldn't be reserved. Those that a host program is listening
    /// on leave the [reservations](Self::reservations), so they aren't tried again.
    pub async fn set_reservations(&self, now: Reservations) -> Result<(), DataPathError> {
        self.with_node("cannot set the published ports", move |node| node.set_reservations(now))
            .await
    }

    /// Lists the sockets of host programs on these ports.
    pub async fn host_listeners(
        &self,
        ports: BTreeSet<Port>,
    ) -> Result<BTreeMap<Port, BTreeSet<IpAddr>>, DataPathError> {
        self.with_node("cannot list the host's sockets", move |node| node.listeners(&ports)).await
    }
}

impl DataPathState {
    fn set_reservations(&mut self, now: Reservations) -> io::Result<()> {
        let changes = self
            .planner
            .set_unavailable(now.in_use.iter().chain(now.failed.keys()).copied().collect());
        let before = std::mem::replace(&mut self.host_programs.reservations, now.clone());
        self.apply_changes(changes, &BTreeSet::new())?;

        // The next route starts the proxy again, and may belong to no service that could claim it.
        for port in before.missing_for_proxy.difference(&now.missing_for_proxy) {
            let port = (PortProtocol::Tcp, *port);
            if !self.planner.publications().any(|it| (it.protocol, it.published) == port) {
                self.host_programs.ports.remove(&port);
            }
        }

        let published = now.in_use.iter().map(|binding| (binding.protocol, binding.port));
        let ports =
            published.chain(now.missing_for_proxy.iter().map(|it| (PortProtocol::Tcp, *it)));
        let claims = ports.map(|port| (port, self.planner.claim_to(port)));
        self.yield_to_listeners(&claims.filter(|(_, claim)| !is_waiting(*claim)).collect())
    }

    /// Leaves these ports to the host programs that are listening on them.
    pub(crate) fn yield_to_listeners(
        &mut self,
        ports: &BTreeMap<Port, PortClaim>,
    ) -> io::Result<()> {
        let mut listeners = self.listeners(&ports.keys().copied().collect())?;
        // SCTP sockets aren't listed, so one that isn't Shoal's counts for all addresses.
        let held = &self.host_programs.reservations.held;
        let is_foreign = |port: &&Port| !held.iter().any(|it| (it.protocol, it.port) == **port);
        let sctp = ports.keys().filter(|port| port.0 == PortProtocol::Sctp).filter(is_foreign);
        listeners.extend(sctp.map(|port| (*port, BTreeSet::from([Ipv4Addr::UNSPECIFIED.into()]))));

        for (port, addresses) in listeners {
            let known = self.host_programs.ports.entry(port).or_default();
            known.addresses.extend(addresses);
            known.claim = known.claim.max(ports[&port].at);
        }
        self.apply_yielded()
    }

    /// Takes the ports that services and containers have claimed again, where they are free.
    pub(crate) fn follow_claims(&mut self) -> io::Result<()> {
        let ports = self.host_programs.ports.keys();
        let claims = ports.map(|port| (*port, self.planner.claim_to(*port))).collect();
        self.take_claimed(claims)
    }

    pub(crate) fn take_claimed(&mut self, mut claims: BTreeMap<Port, PortClaim>) -> io::Result<()> {
        let HostPrograms { ports, started, .. } = &self.host_programs;
        claims.retain(|port, claim| {
            let is_new = |known: &YieldedPort| claim.at > known.claim && claim.at >= *started;
            ports.get(port).is_some_and(|known| is_waiting(*claim) || is_new(known))
        });

        let mut listeners = self.listeners(&claims.keys().copied().collect())?;
        for (port, claim) in claims {
            let ports = &mut self.host_programs.ports;
            match listeners.remove(&port).filter(|_| !is_waiting(claim)) {
                Some(addresses) => ports.insert(port, YieldedPort { addresses, claim: claim.at }),
                None => ports.remove(&port),
            };
        }
        self.apply_yielded()
    }

    fn apply_yielded(&mut self) -> io::Result<()> {
        let programs = &self.host_programs;
        if programs.saved.iter().map(|(port, it)| (port, it)).eq(&programs.ports) {
            return Ok(());
        }

        let all = Vec::from_iter(programs.ports.clone());
        self.audits.is_host_due = true;
        self.host.invalidate();
        let changes = self.planner.set_yielded(programs.yielded());
        self.apply_changes(changes, &BTreeSet::new())?;
        safefs::write_record(&self.host_programs.file, &all)?;
        self.host_programs.saved = all;
        Ok(())
    }

    /// Returns the addresses on which sockets that aren't Shoal's are listening on these ports. An
    /// outgoing connection that happens to have one isn't among them.
    fn listeners(&self, ports: &BTreeSet<Port>) -> io::Result<BTreeMap<Port, BTreeSet<IpAddr>>> {
        type List = fn() -> io::Result<Vec<SocketAddr>>;
        let lists: [(PortProtocol, List); 2] = [
            (PortProtocol::Tcp, sock_diag::listeners),
            (PortProtocol::Udp, sock_diag::datagram_listeners),
        ];

        let mut found = BTreeMap::<Port, BTreeSet<IpAddr>>::new();
        for (protocol, list) in
            lists.into_iter().filter(|it| ports.iter().any(|port| port.0 == it.0))
        {
            for socket in enter(&self.namespace, list)? {
                let port = socket.port();
                let address = Some(socket.ip()).filter(|address| !address.is_unspecified());
                let is_own = self.host_programs.reservations.held.contains(&PortBinding {
                    protocol,
                    port,
                    address,
                }) || protocol == PortProtocol::Tcp
                    && self.proxy_ports.contains(&port);
                if ports.contains(&(protocol, port)) && !is_own {
                    found.entry((protocol, port)).or_default().insert(socket.ip());
                }
            }
        }
        Ok(found)
    }
}

fn is_waiting(claim: PortClaim) -> bool {
    claim.waits && clock::SystemClock.now() < claim.at + IMPORT_TIMEOUT
}
