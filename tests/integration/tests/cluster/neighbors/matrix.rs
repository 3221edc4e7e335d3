//! Compares what a neighbor reaches with a recording of Docker, for each way to publish a port on
//! each kind of network. `tests/compat/neighbors` has the recording and the accepted differences.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use integration::{IMAGE, LONG, Lab, eventually, v6_address};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::{SECOND_ADDRESS, is_router, mesh_addresses, neighborhood, reached, whoami_archive};

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../compat/neighbors");

/// The name and options of each network besides `bridge`.
const NETWORKS: [(&str, &str); 5] = [
    ("dual-stack", "--ipv6 --subnet fd77:1::/64"),
    ("no-icc", "-o com.docker.network.bridge.enable_icc=false"),
    ("internal", "--internal"),
    ("macvlan", "-d macvlan -o parent=lan --subnet 10.253.0.0/24 --ip-range 10.253.0.128/25"),
    ("overlay", "-d overlay --attachable"),
];

/// For each case, the ways in which the neighbor got a response, such as `host4/tcp`.
type Results = BTreeMap<String, BTreeSet<String>>;

/// Deploys the cases with Docker's CLI, to whichever daemon has the node's socket.
struct Matrix<'a> {
    lab: &'a Lab,
    /// The case, the way and the address of everything to try.
    probes: Vec<(String, &'static str, SocketAddr)>,
    /// Each published port's case.
    ports: BTreeMap<u16, String>,
}

impl<'a> Matrix<'a> {
    fn deploy(lab: &'a Lab) -> Self {
        let mut matrix = Self { lab, probes: Vec::new(), ports: BTreeMap::new() };
        let host = lab.host(1);
        matrix.docker(&format!("load -i {}", whoami_archive(lab)));
        matrix.docker(&format!("swarm init --advertise-addr {}", host.address()));
        for (name, options) in NETWORKS {
            matrix.docker(&format!("network create {options} {name}"));
        }

        let v6 = format!("[{}]", v6_address(1));
        let public = ["", "0.0.0.0", host.address(), SECOND_ADDRESS];
        for network in NETWORKS.map(|(name, _)| name).into_iter().chain(["bridge"]) {
            matrix.run(network, "unpublished", &[]);
            matrix.run(network, "private", &["127.0.0.1", "[::1]"]);
            matrix.run(network, "public", &public);
            matrix.run(network, "public6", &[&v6]);
        }

        // Docker would try to pull an image that is given by name.
        let image = matrix.docker(&format!("images -q --no-trunc {IMAGE}"));
        let port = matrix.new_port("service mode=host".to_owned());
        let tcp = format!("-p mode=host,target=80,published={port}");
        matrix.docker(&format!(
            "service create -d --name web --no-resolve-image {tcp} {tcp},protocol=udp {image}"
        ));
        eventually("the service", LONG, || host.whoami(host.port_v4(port)).map(Some)).unwrap();

        let mut ways: Vec<(&str, IpAddr)> = vec![
            ("host4", host.port_v4(0).ip()),
            ("host6", host.port_v6(0).ip()),
            ("second", SECOND_ADDRESS.parse().unwrap()),
            ("loopback", [127, 0, 0, 1].into()),
        ];
        ways.extend(mesh_addresses(host).into_iter().map(|address| ("mesh", address)));
        for (port, case) in &matrix.ports {
            matrix
                .probes
                .extend(ways.iter().map(|(way, to)| (case.clone(), *way, (*to, *port).into())));
        }
        matrix
    }

    fn docker(&self, line: &str) -> String {
        self.docker_with(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn docker_with(&self, words: &[&str]) -> String {
        self.lab.host(1).docker(self.lab.folder(), words).unwrap().ok().unwrap()
    }

    fn new_port(&mut self, case: String) -> u16 {
        let port = 8000 + self.ports.len() as u16;
        self.ports.insert(port, case);
        port
    }

    /// Starts a container that publishes its port on each of these host addresses.
    fn run(&mut self, network: &str, name: &str, addresses: &[&str]) {
        let mut options = String::new();
        for address in addresses {
            let prefix = if address.is_empty() { String::new() } else { format!("{address}:") };
            let port = self.new_port(format!("{network} -p {prefix}PORT"));
            options += &format!(" -p {prefix}{port}:80 -p {prefix}{port}:80/udp");
        }
        let id = self.docker(&format!("run -d --network {network} {options} {IMAGE}"));

        let format =
            "{{range .NetworkSettings.Networks}}{{.IPAddress}},{{.GlobalIPv6Address}}{{end}}";
        let listed = self.docker_with(&["inspect", "-f", format, id.trim()]);
        for address in listed.trim().split(',').flat_map(str::parse::<IpAddr>) {
            let way = if address.is_ipv4() { "direct4" } else { "direct6" };
            self.probes.push((format!("{network} {name} container"), way, (address, 80).into()));
        }
    }

    /// Only adds to `results`, so that another attempt can't hide an open port.
    fn observe(&self, results: &mut Results) {
        let open = reached(self.lab.client(), self.probes.iter().map(|(.., to)| *to).collect());
        for (case, way, to) in &self.probes {
            let found = open.iter().filter(|(at, _)| at == to);
            let ways = found.map(|(_, protocol)| format!("{way}/{protocol}"));
            results.entry(case.clone()).or_default().extend(ways);
        }

        let routed = ["direct4/icmp", "direct6/icmp"].into_iter().zip(is_router(self.lab));
        let routed = routed.filter(|(_, is_open)| *is_open).map(|(way, _)| way.to_owned());
        results.entry("machine on the second network".to_owned()).or_default().extend(routed);
    }
}

fn read(file: &str) -> Results {
    let text = std::fs::read_to_string(format!("{DIR}/{file}")).unwrap();
    let parse = |line: &str| {
        let (case, ways) = line.split_once(" =>").expect(line);
        (case.to_owned(), ways.split_whitespace().map(str::to_owned).collect())
    };
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(parse).collect()
}

fn line((case, ways): (&String, &BTreeSet<String>)) -> String {
    ways.iter().fold(format!("{case} =>"), |line, way| format!("{line} {way}")) + "\n"
}

/// Runs if `DOCKERD` names a dockerd. containerd, runc, docker-proxy and iptables must be in the
/// `PATH`.
fn record_docker() {
    let lab = neighborhood();
    let host = lab.host(1);
    let mut dockerd = host.dockerd().unwrap().spawn().unwrap();
    eventually("dockerd", LONG, || Ok(host.docker(lab.folder(), &["version"])?.code == 0)).unwrap();

    let matrix = Matrix::deploy(&lab);
    let mut results = Results::new();
    (0..ATTEMPTS).for_each(|_| matrix.observe(&mut results));
    let version = matrix.docker("version -f {{.Server.Version}}");
    let lines: String = results.iter().map(line).collect();
    std::fs::write(
        format!("{DIR}/docker.txt"),
        format!("# Recorded with dockerd {version}{lines}"),
    )
    .unwrap();

    dockerd.kill().unwrap();
    dockerd.wait().unwrap();
}

#[test]
fn a_neighbor_reaches_what_it_does_under_docker() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
    if std::env::var_os("DOCKERD").is_some() {
        record_docker();
    }
    let mut expected = read("docker.txt");
    for (case, ways) in read("differences.txt") {
        let docker = expected.insert(case.clone(), ways.clone());
        assert!(docker.is_some_and(|docker| docker != ways), "{case} is not a difference");
    }

    let lab = neighborhood();
    lab.host(1).start().unwrap();
    let matrix = Matrix::deploy(&lab);
    let mut results = Results::new();
    let matches = (0..ATTEMPTS).any(|_| {
        matrix.observe(&mut results);
        results == expected
    });

    let unlisted = results.iter().filter(|(case, ways)| expected.get(*case) != Some(ways));
    assert!(matches, "unlisted differences:\n{}", unlisted.map(line).collect::<String>());
}

/// On a busy machine, a response may come too late.
const ATTEMPTS: usize = 3;
