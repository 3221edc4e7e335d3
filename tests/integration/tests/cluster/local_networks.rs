//! Tests local networks, and connecting containers to networks while they run.

use std::net::{IpAddr, SocketAddr};

use integration::{
    Host, IMAGE, LONG, SHORT, Task, WhoamiResponse, booted, eventually, in_namespace, joined,
    whoami_tcp,
};

fn container_id(task: &Task) -> String {
    types::container_id(task.id.parse().unwrap())
}

fn done(host: &Host, args: &[&str]) -> String {
    host.shoal(args).unwrap().ok().unwrap()
}

fn refused(host: &Host, args: &[&str], part: &str) {
    let error = host.shoal(args).unwrap().failure().unwrap();
    assert!(error.contains(part), "{args:?}: {error}");
}

fn listed(host: &Host) -> Vec<String> {
    let format = "{{.Name}} {{.Driver}} {{.Scope}}";
    host.shoal(&["network", "ls", "--format", format]).unwrap().lines().unwrap()
}

/// Sends a request from a task's container, and retries until it gets a response.
fn ask_from(host: &Host, task: &Task, to: IpAddr) -> anyhow::Result<WhoamiResponse> {
    in_namespace(&host.task_netns(&task.id), move || whoami_tcp(SocketAddr::new(to, 80)))
}

/// `web.1.<id>`, as containers are called.
fn container(task: &Task) -> String {
    format!("{}.{}", task.name, task.id)
}

#[test]
fn a_node_has_local_networks_even_outside_a_cluster() {
    let lab = booted(1).unwrap();
    let host = lab.host(1);
    let built_in = ["bridge bridge local", "host host local", "none null local"];
    assert_eq!(listed(host), built_in);
    let aux = "--aux-address=router=10.77.0.7";
    let id = done(host, &["network", "create", "--subnet", "10.77.0.0/24", aux, "lan"]);
    refused(host, &["network", "create", "lan"], "network with name lan already exists");
    refused(host, &["network", "create", "bridge"], "predefined bridge network");
    refused(host, &["network", "create", "--subnet", "10.77.0.0/16", "x"], "of network lan");
    refused(
        host,
        &["network", "create", "-d", "macvlan", "-o", "parent=eth9", "x"],
        "no such interface",
    );
    let unknown = ["network", "create", "-o", "com.docker.network.colour=red", "x"];
    refused(host, &unknown, "unknown option com.docker.network.colour");
    refused(host, &["network", "create", "-d", "overlay", "x"], "not a swarm manager");
    refused(host, &["network", "rm", "bridge"], "pre-defined network and cannot be removed");
    let macvlan = ["network", "create", "-d", "macvlan", "-o", "parent=eth0"];
    done(host, &[&macvlan[..], &["--subnet", "10.254.0.0/24", "--label", "a=b", "wire"]].concat());
    let expected = [&built_in[..], &["lan bridge local", "wire macvlan local"]].concat();
    let mut expected: Vec<String> = expected.into_iter().map(ToOwned::to_owned).collect();
    expected.sort();
    assert_eq!(listed(host), expected);
    let shown = host.shoal(&["network", "inspect", id.trim()]).unwrap().json().unwrap();
    assert_eq!(shown[0]["IPAM"]["Config"][0]["Gateway"], "10.77.0.1");
    assert_eq!(shown[0]["IPAM"]["Config"][0]["AuxiliaryAddresses"]["router"], "10.77.0.7");

    host.kill().unwrap();
    host.start().unwrap();
    assert_eq!(listed(host), expected, "they outlive the daemon");
    host.inside("ping", &["-c1", "10.77.0.1"]).unwrap().ok().unwrap();
    let pruned = done(host, &["network", "prune", "--force", "--filter", "label=a"]);
    assert_eq!(pruned.lines().collect::<Vec<_>>(), ["Deleted Networks:", "wire"]);
    done(host, &["network", "rm", "lan"]);
    assert_eq!(listed(host), built_in);
    host.stop().unwrap();
    let links = host.inside("ip", &["-o", "link"]).unwrap().ok().unwrap();
    assert_eq!(links.lines().count(), 2, "lo and eth0 are left: {links}");
}

#[test]
fn containers_on_a_nodes_bridge_find_each_other_and_are_connected_to_more() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    let place = ["--constraint", "node.hostname==h2", "--network", "bridge"];
    let create = ["service", "create", "-d", "--name", "web", "--replicas", "2"];
    done(manager, &[&create[..], &place, &[IMAGE]].concat());
    let tasks = manager.wait_for_running("web", 2, LONG).unwrap();
    let [item, two] = &tasks[..] else { panic!("{tasks:?}") };
    let at = worker.address_of(item, &container(two)).unwrap();
    assert!(at.to_string().starts_with("172.17.0."), "{at}");
    let own = worker.address_of(item, &item.name).unwrap();
    let seen = ask_from(worker, item, at).unwrap();
    assert_eq!((seen.task.as_str(), seen.client.ip()), (two.name.as_str(), own));

    done(manager, &["network", "create", "mine"]);
    let words = ["service", "create", "--network", "mine", IMAGE];
    refused(manager, &words, "The network mine cannot be used with services");
    // Create a local network, which the manager doesn't know about.
    done(worker, &["network", "create", "--subnet", "10.77.0.0/24", "lan"]);
    assert!(!listed(manager).contains(&"lan bridge local".to_owned()));
    refused(manager, &["network", "connect", "lan", &container(item)], "No such container");
    done(worker, &["network", "connect", "--alias", "db", "lan", &container(item)]);
    let more = ["--ip", "10.77.0.40", "lan", &two.id[..10]];
    done(worker, &[&["network", "connect"], &more[..]].concat());
    refused(worker, &["network", "connect", "lan", &container(item)], "already exists in network");
    refused(worker, &["network", "connect", "host", &container(item)], "host network");
    refused(worker, &["network", "rm", "lan"], &container(item));
    assert_eq!(worker.address_of(two, "db").unwrap().to_string(), "10.77.0.2");
    let connected: IpAddr = [10, 77, 0, 40].into();
    assert_eq!(ask_from(worker, item, connected).unwrap().task, two.name);
    let shown = worker.shoal(&["network", "inspect", "lan"]).unwrap().json().unwrap();
    let there = &shown[0]["Containers"][container_id(two)];
    assert_eq!(there["IPv4Address"], "10.77.0.40/24");
    assert_eq!(there["Name"], container(two).as_str());

    // Connections survive a daemon restart, and manually removed state is restored.
    worker.kill().unwrap();
    assert_eq!(ask_from(worker, item, connected).unwrap().task, two.name);
    worker.start().unwrap();
    manager.wait_for_nodes(2, LONG).unwrap();
    assert_eq!(worker.address_of(two, "db").unwrap().to_string(), "10.77.0.2");
    worker.inside("nft", &["flush", "ruleset"]).unwrap().ok().unwrap();
    worker.inside_task(&item.id, "ip", &["link", "del", "eth1"]).unwrap().ok().unwrap();
    eventually("the link to come back", SHORT, || {
        worker.inside_task(&item.id, "ip", &["link", "show", "eth1"])?.ok()?;
        ask_from(worker, item, connected).map(|seen| seen.task == two.name)
    })
    .unwrap();

    done(worker, &["network", "disconnect", "lan", &container(item)]);
    refused(worker, &["network", "disconnect", "lan", &container(item)], "is not connected");
    done(worker, &["network", "disconnect", "--force", "lan", &container(item)]);
    refused(worker, &["network", "disconnect", "bridge", &container(item)], "by its service");
    eventually("the way to be closed", SHORT, || Ok(ask_from(worker, item, connected).is_err()))
        .unwrap();
    assert!(worker.resolve(&two.id, "a", "db").is_err(), "its names are gone");
    // The connection is removed with its container.
    done(manager, &["service", "rm", "web"]);
    eventually("the network to be free", LONG, || {
        Ok(worker.shoal(&["network", "rm", "lan"])?.ok().is_ok())
    })
    .unwrap();
}

#[test]
fn each_node_creates_a_network_from_its_own_configuration() {
    let lab = joined(1, 2).unwrap();
    let manager = lab.host(1);
    let create = ["network", "create"];
    let macvlan = [&create[..], &["-d", "macvlan", "--scope", "swarm"]].concat();
    let with = |words: &[&'static str]| [&macvlan[..], words].concat();
    refused(manager, &with(&["wire"]), "network needs a configuration network on each node");
    let twice = ["--config-from", "parts", "-o", "parent=eth0", "wire"];
    refused(manager, &with(&twice), "network driver options are not supported if");
    let closed = ["--config-only", "--internal", "parts"];
    refused(manager, &[&create[..], &closed].concat(), "can only contain network specific fields");
    done(manager, &with(&["--config-from", "parts", "wire"]));
    for (number, range) in [(2, "10.254.0.64/27"), (3, "10.254.0.96/27")] {
        let words = ["--config-only", "--subnet", "10.254.0.0/24", "--ip-range", range];
        let parent = ["-o", "parent=eth0", "parts"];
        done(lab.host(number), &[&create[..], &words, &parent].concat());
    }
    let second = lab.host(2);
    let third = lab.host(3);
    assert!(listed(second).contains(&"parts null local".to_owned()));
    done(
        manager,
        &[
            "service",
            "create",
            "-d",
            "--name",
            "web",
            "--mode",
            "global",
            "--restart-delay",
            "100ms",
            "--network",
            "wire",
            IMAGE,
        ],
    );

    // The manager has no configuration, and the error appears where a user would look for it.
    eventually("the reason", LONG, || {
        let format = ["--no-trunc", "--format", "{{.Node}} {{.Error}}"];
        let all = manager.shoal(&[&["service", "ps", "web"], &format[..]].concat())?.ok()?;
        let text = "configuration network \"parts\" does not exist";
        Ok(all.lines().any(|line| line.starts_with("h1") && line.contains(text)))
    })
    .unwrap();
    let tasks = manager.wait_for_running("web", 2, LONG).unwrap();
    let on = |host: &str| tasks.iter().find(|task| task.node == host).unwrap();
    let two = on("h2");
    let three = on("h3");
    let address = |host: &Host, task: &Task| -> IpAddr {
        let shown = host.shoal(&["network", "inspect", "wire"]).unwrap().json().unwrap();
        assert_eq!((&shown[0]["Scope"], &shown[0]["Driver"]), (&"swarm".into(), &"macvlan".into()));
        assert_eq!(shown[0]["ConfigFrom"]["Network"], "parts");
        let there =
            shown[0]["Containers"][container_id(task)]["IPv4Address"].as_str().unwrap().to_owned();
        there.split('/').next().unwrap().parse().unwrap()
    };
    let at_two = address(second, two);
    let at_three = address(third, three);
    assert_eq!(
        (at_two.to_string(), at_three.to_string()),
        ("10.254.0.64".to_owned(), "10.254.0.96".to_owned())
    );
    let seen = ask_from(second, two, at_three).unwrap();
    assert_eq!((seen.task.as_str(), seen.client.ip()), (three.name.as_str(), at_two));
    assert_eq!(second.address_of(two, &two.name).unwrap(), at_two);
    assert_eq!(listed(second).iter().filter(|line| line.starts_with("wire ")).count(), 1);
    refused(second, &["network", "rm", "parts"], "is in use by network wire");
    refused(second, &["network", "rm", "wire"], "is a cluster network");
    refused(second, &["network", "connect", "parts", &container(two)], "is configuration-only");
    refused(manager, &["network", "rm", "wire"], "is in use by service web");

    second.kill().unwrap();
    assert_eq!(ask_from(third, three, at_two).unwrap().task, two.name);
    second.start().unwrap();
    manager.wait_for_nodes(3, LONG).unwrap();
    assert_eq!(address(second, two), at_two);

    done(manager, &["service", "rm", "web"]);
    eventually("the network to be free", LONG, || {
        Ok(manager.shoal(&["network", "rm", "wire"])?.ok().is_ok())
    })
    .unwrap();
    for host in [second, third] {
        eventually("the node's part to be gone", LONG, || {
            Ok(host.shoal(&["network", "rm", "parts"])?.ok().is_ok())
        })
        .unwrap();
        assert!(!listed(host).iter().any(|line| line.starts_with("wire ")));
    }
}

#[test]
fn running_containers_are_connected_to_an_attachable_overlay() {
    let lab = joined(1, 2).unwrap();
    let manager = lab.host(1);
    let create = |name: &str, words: &[&str]| {
        let overlay = ["network", "create", "-d", "overlay"];
        done(manager, &[&overlay[..], words, &[name]].concat());
    };
    create("side", &["--attachable", "--subnet", "10.99.0.0/24"]);
    create("closed", &[]);
    for (name, host) in [("one", "h2"), ("two", "h3")] {
        let place = format!("node.hostname=={host}");
        let words = ["service", "create", "-d", "--name", name, "--constraint", &place, IMAGE];
        done(manager, &words);
    }
    let item = manager.wait_for_running("one", 1, LONG).unwrap().remove(0);
    let two = manager.wait_for_running("two", 1, LONG).unwrap().remove(0);
    let second = lab.host(2);
    let third = lab.host(3);

    // A worker knows the name, though none of its tasks is on the network.
    refused(second, &["network", "create", "side"], "network with name side already exists");
    refused(
        second,
        &["network", "connect", "closed", &container(&item)],
        "not manually attachable",
    );
    refused(
        second,
        &["network", "connect", "nosuch", &container(&item)],
        "network nosuch not found",
    );
    refused(second, &["network", "connect", "side", &container(&two)], "No such container");
    let outside = ["network", "connect", "--ip", "10.98.0.9", "side", &item.id];
    refused(second, &outside, "is not a valid container address on network side");
    let first = ["network", "connect", "--ip", "10.99.0.77", "--alias", "db", "side"];
    done(second, &[&first[..], &[&container(&item)]].concat());
    let taken = ["network", "connect", "--ip", "10.99.0.77", "side", &two.id];
    refused(third, &taken, "Address already in use: 10.99.0.77");
    done(third, &["network", "connect", "side", &two.id]);
    refused(third, &["network", "connect", "side", &two.id], "already exists in network side");

    let at: IpAddr = [10, 99, 0, 77].into();
    let works = || {
        assert_eq!(third.address_of(&two, "db").unwrap(), at);
        let own = third.address_of(&two, &two.name).unwrap();
        let seen = eventually("an answer", SHORT, || Ok(Some(ask_from(third, &two, at)?))).unwrap();
        assert_eq!((seen.task.as_str(), seen.client.ip()), (item.name.as_str(), own));
    };
    works();
    assert!(listed(third).contains(&"side overlay swarm".to_owned()));
    let shown = second.shoal(&["network", "inspect", "side"]).unwrap().json().unwrap();
    assert_eq!(shown[0]["Containers"][container_id(&item)]["IPv4Address"], "10.99.0.77/24");
    refused(manager, &["network", "rm", "side"], "is in use by container");
    refused(second, &["network", "rm", "side"], "is a cluster network");

    // The connection survives restarts of the daemons, including the manager.
    for host in [second, manager] {
        host.kill().unwrap();
        works();
        host.start().unwrap();
    }
    manager.wait_for_nodes(3, LONG).unwrap();
    works();

    done(second, &["network", "disconnect", "side", &container(&item)]);
    eventually("the name to be gone", SHORT, || Ok(third.resolve(&two.id, "a", "db").is_err()))
        .unwrap();
    assert!(ask_from(third, &two, at).is_err());
    assert!(!listed(second).contains(&"side overlay swarm".to_owned()));
    // The other one is gone with its task.
    done(manager, &["service", "rm", "two"]);
    eventually("the network to be free", LONG, || {
        Ok(manager.shoal(&["network", "rm", "side"])?.ok().is_ok())
    })
    .unwrap();
}

#[test]
fn a_connect_that_times_out_leaves_the_container_disconnected() {
    let lab = joined(1, 1).unwrap();
    let manager = lab.host(1);
    let worker = lab.host(2);
    done(manager, &["network", "create", "-d", "overlay", "--attachable", "side"]);
    let place = ["--constraint", "node.hostname==h2"];
    done(manager, &[&["service", "create", "-d", "--name", "web"], &place[..], &[IMAGE]].concat());
    let task = manager.wait_for_running("web", 1, LONG).unwrap().remove(0);
    worker.cut().unwrap();
    let started = std::time::Instant::now();
    let connect = ["network", "connect", "side", &task.id];
    refused(worker, &connect, "attaching to network failed, make sure your network options");
    assert!(started.elapsed().as_secs() < 40, "{:?}", started.elapsed());
    worker.reconnect().unwrap();
    manager.wait_for_nodes(2, LONG).unwrap();
    eventually("the network to be free", LONG, || {
        Ok(manager.shoal(&["network", "rm", "side"])?.ok().is_ok())
    })
    .unwrap();
}
