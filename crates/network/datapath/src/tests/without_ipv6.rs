//! Tests hosts that have turned IPv6 off, in a cluster with hosts that haven't.

use std::os::fd::OwnedFd;

use interfaces::network::NodeNetworking;
use linux_net::netns::enter;
use types::NetworkDriver;

use super::lab::*;
use super::local::{create, network};
use crate::host::{Ipv6Support, ipv6_support};

fn set_disabled(namespace: &OwnedFd, value: &str) {
    enter(namespace, || std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", value)).unwrap();
}

async fn restart(host: &mut Host) {
    let options = host_options(host.dir.path(), &format!("h{}", host.number), Some(host.address));
    host.path = open_in(&host.namespace, options).await;
}

#[test]
fn ipv6_can_be_turned_off_before_or_after_the_start_and_on_again() {
    in_lab(1, async |lab| {
        let host = &mut lab.hosts[0];
        set_disabled(&host.namespace, "1");
        host.path.repair().await.unwrap();
        assert_eq!(host.path.repair().await.unwrap(), 0);

        restart(host).await;
        assert_eq!(enter(&host.namespace, || Ok(ipv6_support())).unwrap(), Ipv6Support::Disabled);
        assert_eq!(run_in(&host.namespace, "ip -6 addr").trim(), "");

        let mut dual_stack = network(1, NetworkDriver::Bridge, "", &[]);
        dual_stack.spec.ipv6 = true;
        let fault = create(&host.path, dual_stack.clone()).await.unwrap_err();
        assert!(fault.message.contains("disable_ipv6=0"), "{fault}");

        set_disabled(&host.namespace, "0");
        host.path.repair().await.unwrap();
        assert!(run_in(&host.namespace, "ip -6 addr").contains("/126"));
        create(&host.path, dual_stack).await.unwrap();
    });
}

#[test]
fn a_node_with_no_ipv6_in_any_namespace_carries_traffic_and_probes() {
    in_lab(2, async |lab| {
        let networks = [lab.add_network(1), lab.add_network(INGRESS)];
        let service = lab.add_service(INGRESS, 1, &[(8080, 80)]);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 1, 11, None);
        lab.add_task(INGRESS, 1, 11, Some(service));
        lab.update_all().await;

        let host = &mut lab.hosts[1];
        set_disabled(&host.namespace, "1");
        for entry in std::fs::read_dir(host.dir.path().join("sandboxes")).unwrap() {
            set_disabled(&namespace_of(&entry.unwrap().path()), "1");
        }
        restart(host).await;
        lab.update_all().await;

        let mut server = wanted("server", &[1, INGRESS], 11);
        let error = lab.hosts[1].path.attach(&server).await.unwrap_err().to_string();
        assert!(error.contains("IPv6 is disabled"), "{error}");
        lab.hosts[1].path.detach("server").await.unwrap();

        server.attachments[0].v6 = None;
        let _server = Server::start(&lab.attach(1, &server).await.netns, "server", 80);
        let client = namespace_of(&lab.attach(0, &wanted("client", &[1], 10)).await.netns);
        assert_eq!(request(&client, (v4(1, 11), 80)).unwrap(), "server 10.0.1.10");

        for (host, network) in lab.hosts.iter().zip(networks) {
            assert_eq!(request(&lab.client, (host.address, 8080)).unwrap(), "server 192.0.2.100");
            let check = host.path.diagnose(network).await.unwrap();
            assert_eq!(check.problems, Vec::<String>::new());
            assert_eq!((check.paths[0].loss_percent(), check.paths[0].measured_mtu), (0, 1450));
        }
    });
}
