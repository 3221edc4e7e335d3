//! Starts a scenario's cluster, and carries out its events through the command line.

use std::net::SocketAddr;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use integration::{
    Host, LONG, Lab, MACHINE_IMAGE, MACHINE_MOUNT, SHORT, eventually, import_machine,
};

use super::intruder;
use super::model::{Caller, CallerKind, OUTSIDE, OUTSIDE_PORT, World, subnet_of};
use super::scenario::{
    Damage, Event, Firewall, List, NODES, NetworkChange, Overlay, Ports, Scenario, Service,
};

const SERVER: &str = env!("CARGO_BIN_EXE_echo_server");
/// One node has no task of the service, which leaves room for a drain or a start-first update.
const REPLICAS: usize = 2;

pub(super) struct Cluster {
    lab: Lab,
    /// Its services change with the events.
    scenario: Scenario,
    closed_ports: Vec<u16>,
    outside_server: Child,
}

impl Cluster {
    pub(super) fn start(scenario: &Scenario) -> Result<Self> {
        let mut lab = Lab::new(NODES.len())?;
        lab.add_client()?;
        scenario.underlay.build(&lab)?;
        let outside_server = Command::new("nsenter")
            .args([&format!("--net={}", lab.client().netns().display()), SERVER])
            .envs([("ID", OUTSIDE), ("PORT", &OUTSIDE_PORT.to_string())])
            .spawn()?;
        let cluster =
            Self { lab, scenario: scenario.clone(), closed_ports: Vec::new(), outside_server };
        cluster.start_nodes()?;
        cluster.join(2)?;

        for (index, overlay) in scenario.overlays.iter().enumerate() {
            let option = match overlay {
                Overlay::Plain => "",
                Overlay::Encrypted => "-o encrypted",
                Overlay::Internal => "--internal",
            };
            let options = format!("-d overlay --attachable --subnet {} {option}", subnet_of(index));
            cluster.run(&format!("network create {options} n{index}"))?;
        }
        intruder::watch(cluster.lab.client().netns(), [scenario; 2], || {
            (0..scenario.services.len()).try_for_each(|index| cluster.create(index))?;
            cluster.join(3)?;
            cluster.wait_for_replicas()
        })?;

        let options = format!("--name alone --network n0 {MACHINE_MOUNT}");
        cluster.lab.host(3).run(&format!("run -d {options} {MACHINE_IMAGE} /bin/sleep 1d"))?;
        Ok(cluster)
    }

    fn start_nodes(&self) -> Result<()> {
        NODES.into_iter().try_for_each(|node| self.load_firewall(node))?;
        self.lab.hosts().iter().try_for_each(Host::start)?;
        self.run(&format!("swarm init --advertise-addr {}", self.address_of(1)))?;
        import_machine(&self.lab)
    }

    fn address_of(&self, node: usize) -> SocketAddr {
        SocketAddr::new(self.scenario.underlay.advertised_by(node), 2377)
    }

    fn join(&self, node: usize) -> Result<()> {
        let token = self.run("swarm join-token -q worker")?;
        let options = format!("--token {token} --advertise-addr {}", self.address_of(node));
        self.lab.host(node).run(&format!("swarm join {options} {}", self.address_of(1))).map(drop)
    }

    /// Replaces all rules of the host in one transaction, as nftables.service does.
    fn load_firewall(&self, node: usize) -> Result<()> {
        let client = self.scenario.underlay.clients()[0];
        let from_client = format!("{} saddr {client}", if client.is_ipv4() { "ip" } else { "ip6" });
        let rules = match self.scenario.firewall_of(node) {
            Firewall::None => None,
            Firewall::Closed => Some(String::new()),
            Firewall::AdmitsFirstClient => Some(format!("{from_client} accept;")),
            Firewall::BansFirstClient => Some(format!("{from_client} drop; accept;")),
        };
        let table = rules.map(|rules| {
            format!(
                "table inet wall {{ chain input {{ type filter hook input priority 0; policy drop; \
                 ct state established,related accept; iif lo accept; \
                 meta l4proto != {{ tcp, udp }} accept; th dport != 8000-8999 accept; \
                 {rules} }}; }}"
            )
        });
        let script = format!("flush ruleset; {}", table.unwrap_or_default());
        self.lab.host(node).inside("nft", &[&script])?.ok().map(drop)
    }

    fn list_option(&self, list: List) -> String {
        match list {
            List::None => "off".to_owned(),
            List::Anyone => "anyone".to_owned(),
            List::FirstClient => self.scenario.underlay.clients()[0].to_string(),
            List::Stranger => "233.252.0.0/24,3fff::/20".to_owned(),
        }
    }

    fn create(&self, index: usize) -> Result<()> {
        let service = self.scenario.services[index];
        let Service { overlay, target, .. } = service;
        let mode = if service.is_dnsrr { "dnsrr" } else { "vip" };
        self.run(&format!(
            "service create -d --no-resolve-image --name s{index} --replicas {REPLICAS} \
             --network name=n{overlay},alias=a{index} --endpoint-mode {mode} \
             -e PORT={target} -e ID={{{{.Task.ID}}}} \
             --stop-grace-period 500ms --update-monitor 500ms --rollback-monitor 500ms {} \
             --port-allow {} \
             {MACHINE_MOUNT} --mount type=bind,source={SERVER},target=/echo {MACHINE_IMAGE} /echo",
            port_options("--publish", service),
            self.list_option(service.list)
        ))
        .map(drop)
    }

    /// Returns the command that ends the event, if it leaves the cluster in a temporary state.
    pub(super) fn apply(&mut self, event: Event) -> Result<Option<String>> {
        let before = self.scenario.clone();
        if let Event::ChangeList { service, list } = event {
            self.scenario.services[service].list = list;
        }
        let after = self.scenario.clone();
        intruder::watch(self.lab.client().netns(), [&before, &after], || self.carry_out(event))
    }

    fn carry_out(&mut self, event: Event) -> Result<Option<String>> {
        match event {
            Event::ChangeList { service, list } => {
                let list = self.list_option(list);
                self.run(&format!("service update -q --port-allow {list} s{service}"))?;
            }
            Event::Boot => {
                self.lab.host(2).pull_plug()?;
                self.load_firewall(2)?;
                self.scenario.underlay.reconnect(&self.lab, 2)?;
                self.lab.host(2).start()?;
                eventually("the old tasks to be reported", LONG, || {
                    Ok(self.observe()?.callers.iter().all(|caller| caller.netns.exists()))
                })?;
            }
            Event::Update { service, is_start_first } => {
                let order = if is_start_first { "start-first" } else { "stop-first" };
                self.run(&format!("service update -q --force --update-order {order} s{service}"))?;
            }
            Event::ChangeTarget { service } => self.change_ports(service, |it| it.target += 1)?,
            Event::ChangePublished { service } => {
                self.closed_ports.push(self.scenario.services[service].published);
                self.change_ports(service, |it| it.published += 1)?;
            }
            Event::FailedChangeOfTarget { service } => {
                let old = self.scenario.services[service];
                let ports = replace_ports(old, Service { target: 3000, ..old });
                return self.fail_update(service, &ports).map(Some);
            }
            Event::FailedChangeOfNetworks { service, change } => {
                let own = self.scenario.services[service].overlay;
                let options = match change {
                    NetworkChange::Add => format!("--network-add n{}", 1 - own),
                    NetworkChange::Replace => {
                        format!("--network-rm n{own} --network-add n{}", 1 - own)
                    }
                    NetworkChange::RemoveAlias => {
                        format!("--network-rm n{own} --network-add n{own}")
                    }
                };
                return self.fail_update(service, &options).map(Some);
            }
            Event::ScaleToZero { service } => {
                self.run(&format!("service scale s{service}=0"))?;
                return Ok(Some(format!("service scale -d s{service}={REPLICAS}")));
            }
            Event::Recreate { service } => {
                self.run(&format!("service rm s{service}"))?;
                self.create(service)?;
            }
            Event::Drain { node } => {
                self.drain(node)?;
                return Ok(Some(format!("node update --availability active h{node}")));
            }
            Event::RestartDaemon { node } => {
                self.lab.host(node).kill()?;
                self.lab.host(node).start()?;
            }
            Event::Damage { node, damage: Damage::Rules } => self.load_firewall(node)?,
            Event::Damage { node, damage } => inflict(self.lab.host(node), damage)?,
        }
        self.wait_for_replicas().map(|()| None)
    }

    pub(super) fn undo(&self, command: &str) -> Result<()> {
        self.run(command)?;
        self.wait_for_replicas()
    }

    /// Leaves an update paused with the old tasks running, and returns the command that undoes it.
    fn fail_update(&self, service: usize, options: &str) -> Result<String> {
        let options = format!("{options} --update-order start-first --entrypoint /missing");
        self.lab.host(1).attempt(&format!("service update -q {options} s{service}"))?.failure()?;

        let state =
            self.run(&format!("service inspect -f {{{{.UpdateStatus.State}}}} s{service}"))?;
        ensure!(state.trim() == "paused", "the update is {state}");
        Ok(format!("service rollback -q s{service}"))
    }

    fn change_ports(&mut self, index: usize, change: fn(&mut Service)) -> Result<()> {
        let old = self.scenario.services[index];
        change(&mut self.scenario.services[index]);
        let new = self.scenario.services[index];

        let options = format!("{} --env-add PORT={}", replace_ports(old, new), new.target);
        self.run(&format!("service update -q {options} s{index}")).map(drop)
    }

    fn drain(&self, drained: usize) -> Result<()> {
        self.run(&format!("node update --availability drain h{drained}"))?;
        let is_there =
            |it: &Caller| matches!(it.kind, CallerKind::Task { node, .. } if node == drained);
        eventually("the drain", LONG, || Ok(!self.observe()?.callers.iter().any(is_there)))?;
        self.wait_for_replicas()
    }

    fn wait_for_replicas(&self) -> Result<()> {
        (0..self.scenario.services.len()).try_for_each(|index| {
            self.lab.host(1).wait_for_running(&format!("s{index}"), REPLICAS, SHORT * 2).map(drop)
        })
    }

    pub(super) fn observe(&self) -> Result<World> {
        self.lab.settle()?;
        let mut callers = Vec::new();
        for client in self.scenario.underlay.clients() {
            callers.push(Caller {
                kind: CallerKind::Client(client),
                netns: self.lab.client().netns(),
            });
        }
        for node in NODES {
            callers
                .push(Caller { kind: CallerKind::Host(node), netns: self.lab.host(node).netns() });
        }
        for service in 0..self.scenario.services.len() {
            for task in self.lab.host(1).running_tasks(&format!("s{service}"))? {
                let netns = self.lab.host_of(&task).task_netns(&task.id);
                let node = task.node.trim_start_matches('h').parse()?;
                callers
                    .push(Caller { kind: CallerKind::Task { id: task.id, service, node }, netns });
            }
        }
        let pid = self.lab.host(3).run("container inspect --format {{.State.Pid}} alone")?;
        let netns = format!("/proc/{}/ns/net", pid.trim()).into();
        callers.push(Caller { kind: CallerKind::Standalone, netns });

        Ok(World {
            scenario: self.scenario.clone(),
            callers,
            closed_ports: self.closed_ports.clone(),
        })
    }

    /// All traffic flows by now, so a node that reports a problem is raising a false alarm.
    pub(super) fn check_status(&self) -> Result<()> {
        eventually("healthy nodes", SHORT, || {
            let nodes = self.run("node ls")?;
            let may_close = self.scenario.firewalls.iter().any(|it| *it != Firewall::None);
            let is_fine = |line: &str| !line.contains('(') || may_close && line.contains("closes");
            ensure!(nodes.lines().all(is_fine), "{nodes}");

            // A peer's probes can arrive just before a node learns that it has joined a network.
            let is_fine = |line: &str| line.contains("  ok") || line.contains("tunnel packets");
            let paths = self.lab.host(1).attempt("network check")?.out;
            ensure!(paths.contains(" ok") && paths.lines().skip(1).all(is_fine), "{paths}");
            Ok(true)
        })
    }

    fn run(&self, command: &str) -> Result<String> {
        self.lab.host(1).run(command)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self.outside_server.kill();
        let _ = self.outside_server.wait();
    }
}

fn port_options(flag: &str, service: Service) -> String {
    let mode = match service.ports {
        Ports::None => return String::new(),
        Ports::Mesh => "ingress",
        Ports::Host => "host",
    };
    let port = format!("mode={mode},published={},target={}", service.published, service.target);
    format!("{flag} {port},protocol=tcp {flag} {port},protocol=udp")
}

fn replace_ports(old: Service, new: Service) -> String {
    format!("{} {}", port_options("--publish-rm", old), port_options("--publish-add", new))
}

fn inflict(host: &Host, damage: Damage) -> Result<()> {
    let links = host.inside("ip", &["-brief", "link"])?.ok()?;
    let link = links.split(['@', '\n']).find(|name| name.ends_with("-gw"));
    let link = link.context("the host has no link to the mesh")?;

    let command = match damage {
        Damage::Rules => unreachable!("the host's firewall is loaded again instead"),
        Damage::Link => format!("ip link delete {link}"),
        Damage::Routes => format!("ip route flush dev {link}"),
        Damage::MacAddress => format!("ip link set {link} address 02:00:00:00:00:99"),
        Damage::Mtu => format!("ip link set {link} mtu 1000"),
        Damage::Forwarding => format!("echo 0 >/proc/sys/net/ipv4/conf/{link}/forwarding"),
    };
    host.inside("sh", &["-c", &command])?.ok().map(drop)
}
