//! Tests how the repair learns of damage, and that it reports what it can't repair.

use std::collections::BTreeSet;
use std::time::Duration;

use linux_net::netns::enter;
use netplan::{LocalContainer, NamespaceId, NetworkPlanner};
use types::{ConditionCode, NetworkDriver, local_option};

use super::lab::*;
use super::local::{create, network};
use super::standalone::on;
use crate::audit::{AUDIT_PERIOD, AuditSchedule, AuditTarget, HOST};
use crate::repair::Audit;

#[test]
fn each_turn_audits_one_namespace_and_every_namespace_gets_one() {
    in_lab(1, async |lab| {
        let links = lab.hosts[0].path.inner.node().links;
        let scopes = [NamespaceId::Overlay(id(1)), NamespaceId::Mesh, NamespaceId::Host];
        let minute = (60 / AUDIT_PERIOD.as_secs()) as usize;

        for containers in [10, 100] {
            let mut planner = NetworkPlanner::new(links, "gw");
            for number in 0..containers {
                planner.attach(&number.to_string(), LocalContainer::default());
            }
            let mut schedule = AuditSchedule::default();
            let turns = std::iter::repeat_with(|| schedule.next(&scopes, &planner, Duration::ZERO));
            let audited: Vec<AuditTarget> = turns.take(3 * minute).flatten().collect();

            assert_eq!(audited.len(), 180);
            assert_eq!(audited.iter().filter(|it| **it == HOST).count(), 3 * 12);
            assert_eq!(BTreeSet::from_iter(audited).len(), containers + scopes.len());
        }
    });
}

#[test]
fn damage_that_the_kernel_announces_is_repaired_without_an_audit() {
    in_lab(1, async |lab| {
        lab.add_network(1);
        let network = lab.add_network(INGRESS);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 0, 11, None);
        lab.update_all().await;
        let client = namespace_of(&lab.attach(0, &wanted("one", &[1], 10)).await.netns);
        let two = lab.attach(0, &wanted("two", &[1], 11)).await;
        let _server = Server::start(&two.netns, "two", 80);
        let host = &lab.hosts[0];
        host.path.repair().await.unwrap();
        host.path.repair().await.unwrap();

        run_in(&client, "ip link del eth0");
        assert!(host.path.reconcile(Audit::Nothing).await.differences.unwrap() > 0);
        assert_eq!(request(&client, (v4(1, 11), 80)).unwrap(), "two 10.0.1.10");

        let mesh = namespace_of(&host.dir.path().join("sandboxes/mesh"));
        run_in(&mesh, "ip -4 route flush proto kernel");
        let problems = host.path.check(network).await.unwrap();
        assert!(problems.concat().contains("routes are missing"), "{problems:?}");
        host.path.reconcile(Audit::Nothing).await.differences.unwrap();
        assert_eq!(host.path.check(network).await.unwrap(), [""; 0]);

        host.path.repair().await.unwrap();
        let forwarding = "/proc/sys/net/ipv4/ip_forward";
        enter(&host.namespace, || std::fs::write(forwarding, "0")).unwrap();
        host.path.reconcile(Audit::Nothing).await.differences.unwrap();
        assert_eq!(enter(&host.namespace, || std::fs::read_to_string(forwarding)).unwrap(), "1\n");
    });
}

#[test]
fn settings_that_stop_traffic_are_repaired_or_reported() {
    in_lab(1, async |lab| {
        let network = lab.add_network(1);
        let service = lab.add_service(1, 1, &[]);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 0, 11, Some(service));
        lab.update_all().await;
        let client = namespace_of(&lab.attach(0, &wanted("one", &[1], 10)).await.netns);
        let two = lab.attach(0, &wanted("two", &[1], 11)).await;
        let _server = Server::start(&two.netns, "two", 80);
        let inside = namespace_of(&two.netns);
        let host = &lab.hosts[0];
        let overlay = namespace_of(&host.dir.path().join("sandboxes").join(network.to_string()));
        let link = host.path.container("one").unwrap().links[0].link.clone();

        for (namespace, damage) in [
            (&overlay, format!("busybox sysctl -w net.ipv4.conf.{link}.forwarding=0")),
            (&overlay, "nft add table inet shoal { flags dormant; }".to_owned()),
            (&inside, "ip link set eth0 address 02:00:00:00:00:77".to_owned()),
            (&inside, "ip link set lo down".to_owned()),
        ] {
            run_in(namespace, &damage);
            host.path.repair().await.unwrap();
            request(&client, (v4(1, 201), 80)).expect(&damage);
            request(&inside, ([127, 0, 0, 1].into(), 80)).expect(&damage);
        }

        assert_eq!(host.path.inner.node().conditions().unwrap(), []);
        run_in(&host.namespace, "busybox sysctl -w net.ipv4.conf.eth0.forwarding=0");
        let conditions = host.path.inner.node().conditions().unwrap();
        assert!(
            conditions[0].message.starts_with("IP forwarding is off on eth0"),
            "{conditions:?}"
        );
    });
}

#[test]
fn a_repair_that_keeps_failing_is_reported_and_stops_no_other() {
    in_lab(1, async |lab| {
        let broken = lab.add_network(1);
        lab.add_network(2);
        lab.update_all().await;
        let container = namespace_of(&lab.attach(0, &wanted("one", &[2], 10)).await.netns);
        let path = lab.hosts[0].path.clone();
        let conditions = path.conditions();

        // A directory can't be the mount point of a namespace.
        let sandbox = lab.hosts[0].dir.path().join("sandboxes").join(broken.to_string());
        path.inner.node().sandboxes.remove(&broken.to_string()).unwrap();
        std::fs::create_dir(&sandbox).unwrap();
        run_in(&container, "ip addr flush dev eth0");
        let running = tokio::spawn(async move { path.run(std::future::pending()).await });

        let is_reported = || {
            conditions.borrow().iter().any(|it| {
                it.code == ConditionCode::NetworkFailed
                    && it.message.starts_with("cannot repair network net1: ")
            })
        };
        eventually("the address is back", || run_in(&container, "ip addr").contains("10.0.2.10"))
            .await;
        eventually("the failure is reported", is_reported).await;

        std::fs::remove_dir(&sandbox).unwrap();
        eventually("the report is withdrawn", || !is_reported()).await;
        running.abort();
    });
}

#[test]
fn a_bridge_name_that_another_link_has_taken_is_explained_and_reported() {
    in_lab(1, async |lab| {
        let Host { path, namespace, .. } = &lab.hosts[0];
        let options = [(local_option::BRIDGE_NAME, "lan0")];
        let own = create(path, network(1, NetworkDriver::Bridge, "", &options)).await.unwrap();
        run_in(namespace, "ip link delete lan0");
        run_in(namespace, "ip link add lan0 type veth peer name other0");

        let cause = "its bridge needs the name lan0, which a veth interface on this host has \
                     taken: rename that interface, or remove it with `ip link delete lan0`";
        let refusal = path.attach_standalone(on("web", &[own.id])).await.unwrap_err();
        assert!(refusal.message.contains(cause), "{refusal}");

        path.repair().await.unwrap();
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(10)).await;
        tokio::time::resume();
        path.repair().await.unwrap();
        assert_eq!(path.repairs().lasting(), [format!("cannot repair network own1: {cause}")]);
        assert_eq!(run_in(namespace, "ip -4 addr show dev lan0"), "", "that link isn't ours");

        run_in(namespace, "ip link delete lan0");
        path.repair().await.unwrap();
        assert_eq!(path.repairs().lasting(), [""; 0]);
        path.attach_standalone(on("web", &[own.id])).await.unwrap();
    });
}
