//! Tests DNS names, virtual IPs and published ports between real containers on several hosts.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use integration::{
    Host, IMAGE, LONG, Lab, SHORT, Task, connections, eventually, in_namespace, joined, whoami_tcp,
    whoami_udp,
};

/// Three nodes, and a client outside.
fn cluster() -> Lab {
    let mut lab = joined(3, 0).unwrap();
    lab.add_client().unwrap();
    lab
}

fn create(host: &Host, words: &[&str]) {
    let args = [&["service", "create", "-d"], words, &[IMAGE]].concat();
    host.shoal(&args).unwrap().ok().unwrap();
}

#[test]
fn services_find_and_reach_each_other_by_name_across_nodes() {
    let lab = cluster();
    let manager = lab.host(1);
    manager.shoal(&["network", "create", "-d", "overlay", "back"]).unwrap().ok().unwrap();
    create(manager, &["--name", "db", "--network", "back", "--replicas", "3"]);
    create(manager, &["--name", "web", "--network", "back", "--replicas", "3"]);
    let servers = manager.wait_for_running("db", 3, LONG).unwrap();
    let clients = manager.wait_for_running("web", 3, LONG).unwrap();
    lab.settle().unwrap();
    let names: BTreeSet<String> = servers.iter().map(|task| task.name.clone()).collect();
    for client in &clients {
        let host = lab.host_of(client);
        let vip = lab.host_of(client).address_of(client, "db").unwrap();
        assert_eq!(
            lab.host_of(client).address_of(client, "DB.back").unwrap(),
            vip,
            "without regard to case"
        );
        let each = eventually("all tasks by name", SHORT, || {
            let found = host.resolve(&client.id, "a", "tasks.db")?;
            Ok((found.len() == 3).then_some(found))
        })
        .unwrap();
        assert!(!each.contains(&vip));
        assert_eq!(
            lab.host_of(client).address_of(client, "db.1").unwrap().is_ipv4(),
            each[0].is_ipv4()
        );
        // The virtual address eventually reaches every task, and each sees the client's real
        // address.
        let own = lab.host_of(client).address_of(client, &client.name).unwrap();
        let mut seen = BTreeSet::new();
        eventually("every task behind the virtual address", SHORT, || {
            let answer = lab.whoami_from(client, SocketAddr::new(vip, 80))?;
            assert_eq!(answer.client.ip(), own, "the source address is kept");
            seen.insert(answer.task);
            Ok(seen == names)
        })
        .unwrap();
        for address in each {
            lab.whoami_from(client, SocketAddr::new(address, 80)).unwrap();
        }
    }
}

#[test]
fn a_published_port_answers_on_every_node_and_the_task_sees_the_client() {
    let lab = cluster();
    let manager = lab.host(1);
    create(
        manager,
        &[
            "--name",
            "web",
            "-p",
            "8080:80",
            "-p",
            "8080:80/udp",
            "--constraint",
            "node.hostname==h2",
        ],
    );
    manager.wait_for_running("web", 1, LONG).unwrap();
    lab.settle().unwrap();
    let client = lab.client();
    for host in lab.hosts() {
        for (target, own) in
            [(host.port_v4(8080), client.port_v4(0)), (host.port_v6(8080), client.port_v6(0))]
        {
            let seen = eventually("an answer", SHORT, || Ok(Some(client.whoami(target)?))).unwrap();
            assert_eq!((seen.node.as_str(), seen.client.ip()), ("h2", own.ip()), "by {target}");
            let udp = in_namespace(&client.netns(), move || whoami_udp(target)).unwrap();
            assert_eq!(udp.client.ip(), own.ip(), "UDP by {target}");
        }
        // From the node itself, by loopback and by its own address.
        for target in ["127.0.0.1:8080".parse().unwrap(), host.port_v4(8080)] {
            let seen = host.whoami(target).unwrap();
            assert_eq!(seen.node, "h2", "{target} on {}", host.name());
        }
    }
}

/// Checks the purpose of a rolling update: nobody notices it, also through a node without a task.
#[test]
fn no_connection_fails_while_tasks_are_replaced_one_by_one() {
    let lab = cluster();
    let manager = lab.host(1);
    let place = ["--constraint", "node.hostname!=h3"];
    let words = ["--name", "web", "-p", "8080:80", "--replicas", "10"];
    create(manager, &[&words[..], &place].concat());
    manager.wait_for_running("web", 10, LONG).unwrap();
    lab.settle().unwrap();
    let target = lab.host(3).port_v4(8080);
    eventually("an answer", SHORT, || lab.client().whoami(target).map(|_| true)).unwrap();
    let started = Instant::now();
    let asking = Clients::begin(&lab, target);
    // A single update may finish before this many connections have been made.
    let mut updates = 0;
    while updates == 0 || (asking.answered() < connections() && !asking.is_over()) {
        updates += 1;
        let env = format!("UPDATE={updates}");
        let args = ["service", "update", "--env-add", &env, "--wait-timeout", "5m", "web"];
        manager.shoal(&args).unwrap().ok().unwrap();
    }
    let (responded, failed) = asking.finish();
    println!("{responded} answers in {:?}, during {updates} updates", started.elapsed());
    assert_eq!(failed, Vec::<String>::new());
    assert!(responded >= connections(), "{responded}");
}

/// Clients that send requests continuously.
struct Clients {
    stop: Arc<AtomicBool>,
    answered: Arc<AtomicU64>,
    threads: Vec<std::thread::JoinHandle<anyhow::Result<Vec<String>>>>,
}

impl Clients {
    const CLIENTS: usize = 4;
    /// This many failures are enough to show what is wrong.
    const FAILURES_MAX: usize = 20;

    fn begin(lab: &Lab, target: SocketAddr) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let responded = Arc::<AtomicU64>::default();
        let thread = |_| {
            let stop = Arc::clone(&stop);
            let responded = Arc::clone(&responded);
            let path = lab.client().netns();
            std::thread::spawn(move || {
                in_namespace(&path, move || {
                    let mut failed = Vec::new();
                    while !stop.load(Relaxed) && failed.len() < Self::FAILURES_MAX {
                        match whoami_tcp(target) {
                            Ok(_) => drop(responded.fetch_add(1, Relaxed)),
                            Err(error) => failed.push(format!("{error:#}")),
                        }
                    }
                    Ok(failed)
                })
            })
        };
        let threads = (0..Self::CLIENTS).map(thread).collect();
        Self { stop, answered: responded, threads }
    }

    fn answered(&self) -> u64 {
        self.answered.load(Relaxed)
    }

    /// `true` if one of the clients has failed too often to go on.
    fn is_over(&self) -> bool {
        self.threads.iter().any(std::thread::JoinHandle::is_finished)
    }

    fn finish(self) -> (u64, Vec<String>) {
        self.stop.store(true, Relaxed);
        let failed = self.threads.into_iter().flat_map(|item| item.join().unwrap().unwrap());
        let failed = failed.collect();
        (self.answered.load(Relaxed), failed)
    }
}

#[test]
fn a_node_that_is_cut_off_gets_no_new_connections_and_comes_back() {
    let lab = cluster();
    let manager = lab.host(1);
    create(manager, &["--name", "web", "-p", "8080:80", "--mode", "global"]);
    manager.wait_for_running("web", 3, LONG).unwrap();
    lab.settle().unwrap();
    let target = manager.port_v4(8080);
    let nodes = || -> anyhow::Result<BTreeSet<String>> {
        let mut nodes = BTreeSet::new();
        for _ in 0..30 {
            nodes.insert(lab.client().whoami(target)?.node);
        }
        Ok(nodes)
    };
    eventually("all nodes answer", SHORT, || Ok(nodes()?.len() == 3)).unwrap();
    // Not the leader: its loss is another test.
    let leader = manager.leader().unwrap();
    let lost = lab.hosts()[1..].iter().find(|host| host.name() != leader).unwrap();
    lost.cut().unwrap();
    // The managers would only mark the node as down after 15 s.
    let is_avoided = || Ok(!nodes()?.contains(lost.name()));
    eventually("the mesh to avoid the node", Duration::from_secs(8), is_avoided).unwrap();
    lost.reconnect().unwrap();
    eventually("all nodes answer again", LONG, || Ok(nodes()?.len() == 3)).unwrap();
}

#[test]
fn dns_and_traffic_work_without_the_daemon_and_deleted_rules_are_restored() {
    let lab = cluster();
    let manager = lab.host(1);
    manager.shoal(&["network", "create", "-d", "overlay", "back"]).unwrap().ok().unwrap();
    create(manager, &["--name", "db", "--network", "back", "-p", "8080:80", "--mode", "global"]);
    let tasks = manager.wait_for_running("db", 3, LONG).unwrap();
    lab.settle().unwrap();
    let task = tasks.iter().find(|task| task.node == "h3").unwrap();
    let vip = lab.host_of(task).address_of(task, "db").unwrap();
    lab.whoami_from(task, SocketAddr::new(vip, 80)).unwrap();

    let third = lab.host(3);
    third.kill().unwrap();
    assert_eq!(third.resolve(&task.id, "a", "db").unwrap(), [vip], "names without the daemon");
    lab.whoami_from(task, SocketAddr::new(vip, 80)).unwrap();
    lab.client().whoami(third.port_v4(8080)).unwrap();
    third.start().unwrap();
    manager.wait_for_nodes(3, LONG).unwrap();

    third.inside("nft", &["flush", "ruleset"]).unwrap();
    eventually("the rules to come back", SHORT, || {
        lab.client().whoami(third.port_v4(8080)).map(|_| true)
    })
    .unwrap();
    lab.whoami_from(task, SocketAddr::new(vip, 80)).unwrap();
    assert_eq!(third.resolve(&task.id, "a", "db").unwrap(), [vip]);
}

/// A hung node delays a stop only for a limited time, and the service's status names that node.
#[test]
fn a_node_that_drains_connections_too_slowly_is_named_on_the_service() {
    let lab = cluster();
    let manager = lab.host(1);
    create(manager, &["--name", "web", "-p", "8080:80", "--replicas", "3"]);
    manager.wait_for_running("web", 3, LONG).unwrap();
    let leader = manager.leader().unwrap();
    let hangs = lab.hosts()[1..].iter().find(|host| host.name() != leader).unwrap();
    let reasons = || -> anyhow::Result<String> {
        Ok(manager.shoal(&["service", "inspect", "web"])?.json()?[0]["Reasons"].to_string())
    };
    let is_named = || {
        let text = reasons()?;
        Ok(text.contains("still-sent-to") && text.contains(hangs.name()))
    };
    // On a busy machine the command may arrive after the node is known to be silent. In that case
    // nothing waits for it.
    eventually("the node's name on the service", LONG, || {
        hangs.freeze()?;
        manager.shoal(&["service", "scale", "-d", "web=1"])?.ok()?;
        if eventually("its name", Duration::from_secs(10), is_named).is_ok() {
            return Ok(true);
        }
        hangs.thaw()?;
        manager.wait_for_nodes(3, LONG)?;
        manager.shoal(&["service", "scale", "-d", "web=3"])?.ok()?;
        manager.wait_for_running("web", 3, LONG).map(|_| false)
    })
    .unwrap();
    hangs.thaw().unwrap();
    manager.wait_for_nodes(3, LONG).unwrap();
    manager.shoal(&["service", "scale", "-d", "web=2"]).unwrap().ok().unwrap();
    manager.wait_for_running("web", 2, LONG).unwrap();
    manager.shoal(&["service", "scale", "-d", "web=1"]).unwrap().ok().unwrap();
    eventually("the reason to go", LONG, || Ok(!reasons()?.contains("still-sent-to"))).unwrap();
}

/// A host port that the node chooses is shown on the task, and reaches it.
#[test]
fn chosen_host_ports_are_shown_on_their_tasks() {
    let lab = cluster();
    let manager = lab.host(1);
    let udp = ["-p", "mode=host,target=80,protocol=udp,published=8053"];
    create(
        manager,
        &[&["--name", "web", "--mode", "global", "-p", "mode=host,target=80"], &udp[..]].concat(),
    );
    let tasks = manager.wait_for_running("web", 3, LONG).unwrap();
    let shown = |task: &Task| -> anyhow::Result<Option<u16>> {
        let format = "{{.ID}} {{.Ports}}";
        let args = ["service", "ps", "--no-trunc", "--format", format, "web"];
        let lines = manager.shoal(&args)?.lines()?;
        let line = lines.iter().find_map(|line| line.strip_prefix(&task.id));
        let ports = line.unwrap_or_default().trim();
        let tcp = ports.split(',').find_map(|port| port.strip_suffix("->80/tcp"));
        assert!(ports.is_empty() || ports.contains("*:8053->80/udp"), "{ports}");
        Ok(tcp.and_then(|port| port.strip_prefix("*:")?.parse().ok()))
    };
    let chosen: Vec<u16> = tasks
        .iter()
        .map(|task| {
            let port = eventually("its port", SHORT, || shown(task)).unwrap();
            let seen = lab.client().whoami(lab.host_of(task).port_v4(port)).unwrap();
            assert_eq!((seen.task.as_str(), seen.node.as_str()), (&*task.name, &*task.node));
            port
        })
        .collect();
    // The ports survive a daemon crash, and are released with the task.
    let third = lab.host(3);
    let (at, task) = tasks.iter().enumerate().find(|(_, task)| task.node == "h3").unwrap();
    third.kill().unwrap();
    third.start().unwrap();
    manager.wait_for_nodes(3, LONG).unwrap();
    assert_eq!(shown(task).unwrap(), Some(chosen[at]));
    lab.client().whoami(third.port_v4(chosen[at])).unwrap();
    manager
        .shoal(&["service", "update", "--force", "--wait-timeout", "1m", "web"])
        .unwrap()
        .ok()
        .unwrap();
    assert_eq!(shown(task).unwrap(), None);
    manager.wait_for_running("web", 3, LONG).unwrap();
}

/// Publishing another port doesn't replace a task that is already on the required network.
#[test]
fn adding_a_port_replaces_no_task_and_adding_a_network_only_its_services() {
    let lab = cluster();
    let manager = lab.host(1);
    let client = lab.client();
    manager.shoal(&["network", "create", "-d", "overlay", "back"]).unwrap().ok().unwrap();
    create(manager, &["--name", "web", "-p", "8080:80", "--replicas", "2"]);
    create(manager, &["--name", "other", "--replicas", "2"]);
    let ids = |service: &str| -> BTreeSet<String> {
        let tasks = manager.wait_for_running(service, 2, LONG).unwrap();
        tasks.into_iter().map(|task| task.id).collect()
    };
    let first = ids("web");
    let others = ids("other");
    let update = |words: &[&str], service: &str| {
        let args = [&["service", "update", "-q"], words, &[service]].concat();
        manager.shoal(&args).unwrap().ok().unwrap();
    };
    update(&["--publish-add", "8081:80"], "web");
    eventually("the further port on every node", SHORT, || {
        lab.hosts().iter().try_for_each(|host| client.whoami(host.port_v4(8081)).map(drop))?;
        Ok(true)
    })
    .unwrap();
    assert_eq!(ids("web"), first, "they are reached by the mesh already");
    // Adding a network adds an interface.
    update(&["--network-add", "back"], "web");
    let second = ids("web");
    assert!(first.is_disjoint(&second), "{first:?} {second:?}");
    assert_eq!(ids("other"), others, "a service that nobody changed");
}
