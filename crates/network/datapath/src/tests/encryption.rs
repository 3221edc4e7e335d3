//! Tests that encrypted networks work, and that none of their traffic is ever sent in the clear.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use interfaces::network::NodeNetworking;
use linux_net::netlink::Message;
use linux_net::netns::enter;
use linux_net::nft::expression::{PayloadBase, Rule};
use linux_net::nft::table::{Chain, NftSocket, Table};
use linux_net::nft::{INET, hook};
use linux_net::route::{self, RouteSocket, TargetDevice, Vxlan};
use nix::mount::{MntFlags, umount2};
use tunnel::PrivateKey;
use types::{ConditionCode, EncryptionBackend, NetworkKey, NetworkMapUpdate, PeerEncryption};

use super::encryption_support::*;
use super::lab::{SourceRecorder as Sources, *};
use crate::DataPath;
use crate::firewall::tables::UDP;
use crate::firewall::tables::host::{CLEAR_IN, CLEAR_OUT};
use crate::firewall::tables::tunnel::STRANGE;
use crate::state::DataPathState;

async fn counts(path: &DataPath) -> BTreeMap<String, u64> {
    path.with_node("count", |node: &mut DataPathState| {
        let mut all = node.host.counts()?;
        if let Some(space) = node.handles.get_mut(&netplan::NamespaceId::Tunnel) {
            all.extend(space.counts()?);
        }
        Ok(all)
    })
    .await
    .unwrap()
}

#[test]
fn an_encrypted_network_is_one_beside_a_plain_one_and_is_never_seen_in_clear() {
    in_lab(2, async |lab| {
        let mut runners = tunnel_runners(lab);
        let capture = Capture::start(lab.wire());
        let pair = pair(lab, &mut runners).await;
        assert!(pair.passes());
        assert!(pair.plain_passes());
        let answer = request(&pair.client, (v6(1, 12), 80)).unwrap();
        assert_eq!(answer, format!("{WORD} fd99:0:0:1::a"));
        let received = capture.heard();
        assert_eq!(received.clear.keys().collect::<Vec<_>>(), [&vni(2)], "the plain one is");
        assert!(received.contains(PLAIN_WORD) && !received.contains(WORD));
        assert!(received.encrypted > 10, "{}", received.encrypted);
        for host in &lab.hosts {
            assert_eq!(host.path.repair().await.unwrap(), 0);
            assert_eq!(host.path.rotation().borrow().sends_with, 1);
        }
        runners[0].serve(&lab.hosts[0]).await;
        let check = lab.hosts[0].path.diagnose(network(1)).await.unwrap();
        assert_eq!(check.problems, Vec::<String>::new());
        assert_eq!((check.paths[0].loss_percent(), check.paths[0].measured_mtu), (0, MTU));
        let seen = check.paths[0].tunnel.clone().unwrap();
        let backend = lab.hosts[0].path.observe_encryption().backend.unwrap();
        assert_eq!((seen.backend, seen.generation), (backend, 1));
        assert!(seen.sent_bytes > 0 && seen.received_bytes > 0 && seen.handshake_age.is_some());
        assert_eq!(seen.problem, "");
        let plain = lab.hosts[0].path.diagnose(network(2)).await.unwrap();
        assert_eq!(plain.paths[0].tunnel, None);
        let path = &lab.hosts[0].path;
        let to = path.tunnels_to(network(1)).await.unwrap();
        assert_eq!((to.len(), to[0].address), (1, lab.hosts[1].address));
        assert_eq!((to[0].check.generation, to[0].check.problem.as_str()), (1, ""));
        assert_eq!(path.tunnels_to(network(2)).await.unwrap(), [], "it is not encrypted");
        let survey = lab.hosts[0].path.survey(Some(lab.hosts[0].address)).await.unwrap();
        let reported = survey.encryption.unwrap();
        assert_eq!((reported.backend, reported.sends_with), (backend, 1));
        assert_eq!(reported.keys.len(), 1);
        assert!(reported.udp_segmentation, "a pair of virtual links does it");
    });
}

#[test]
fn without_an_engine_nothing_passes_and_nothing_is_in_clear() {
    in_lab(2, async |lab| {
        for host in &mut lab.hosts {
            force_user_space(host).await;
        }
        let mut runners = tunnel_runners(lab);
        let capture = Capture::start(lab.wire());
        let pair = pair(lab, &mut runners).await;
        assert!(pair.passes());
        runners[0].is_dead = true;
        runners[0].serve(&lab.hosts[0]).await;
        assert!(pair.nothing_passes());
        assert!(pair.plain_passes());
        lab.hosts[0].path.repair().await.unwrap();
        assert!(pair.nothing_passes());
        assert_silence(&capture, 1);
        runners[0].is_dead = false;
        connect_all(lab, &mut runners).await;
        assert!(pair.passes());
        assert_silence(&capture, 1);
    });
}

/// Changes where a network's packets for a peer are sent.
fn redirect_peer(sandbox: &OwnedFd, peer: u32, at: IpAddr) {
    enter(sandbox, move || {
        let mut socket = RouteSocket::open()?;
        let index = socket.index_of("vx")?.unwrap();
        socket.request(route::add_forwarding(index, netplan::node_mac(peer), at))
    })
    .unwrap();
}

#[test]
fn a_wrong_entry_leads_nowhere_and_is_repaired() {
    in_lab(2, async |lab| {
        let mut runners = tunnel_runners(lab);
        let capture = Capture::start(lab.wire());
        let pair = pair(lab, &mut runners).await;
        let inside = sandbox(lab, 0, &network(1).to_string());
        redirect_peer(&inside, lab.hosts[1].number, lab.hosts[1].address);
        assert!(pair.nothing_passes());
        assert!(pair.plain_passes());
        assert_silence(&capture, 1);
        assert!(lab.hosts[0].path.repair().await.unwrap() > 0);
        assert!(pair.passes());
        assert_eq!(lab.hosts[0].path.repair().await.unwrap(), 0);
        assert_silence(&capture, 1);
    });
}

fn send(from: &OwnedFd, bytes: &[u8], to: (IpAddr, u16)) {
    let bytes = bytes.to_vec();
    enter(from, move || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.send_to(&bytes, to).map(drop)
    })
    .unwrap();
}

#[test]
fn unencrypted_packets_are_dropped_and_reported() {
    in_lab(2, async |lab| {
        let mut runners = tunnel_runners(lab);
        let pair = pair(lab, &mut runners).await;
        let received = Sources::start(&pair.far, 9);
        let [near, far] = [0, 1].map(|host| lab.hosts[host].number);
        let forged = |number: u8| {
            let end = if number == 1 { 12 } else { 13 };
            let source = Ipv4Addr::new(10, 0, number, 10);
            vxlan(vni(number), &frame(near, far, source, Ipv4Addr::new(10, 0, number, end)))
        };
        let path = &lab.hosts[1].path;
        let output = async || {
            let all = path.with_node("look", DataPathState::conditions).await.unwrap();
            all.into_iter().find(|condition| condition.code == ConditionCode::ClearText)
        };
        assert_eq!(output().await, None);
        // From a peer's own address, and from a stranger's.
        for from in [&lab.hosts[0].namespace, &lab.client] {
            for _ in 0..5 {
                let _ = enter(from, {
                    let bytes = forged(1);
                    let to = (lab.hosts[1].address, 4789);
                    move || UdpSocket::bind("0.0.0.0:0")?.send_to(&bytes, to).map(drop)
                });
            }
        }
        assert!(received.sources().is_empty());
        let near_counts = counts(&lab.hosts[0].path).await;
        assert_eq!(near_counts[CLEAR_OUT], 5, "it did not leave the peer");
        assert_eq!(counts(path).await[CLEAR_IN], 5, "the stranger's");
        assert!(output().await.unwrap().message.contains("receives unencrypted packets"));
        let status = path.encryption_status().await.unwrap();
        assert_eq!((status.clear_in, status.clear_out, status.strange), (5, 0, 0));
        let check = path.diagnose(network(1)).await.unwrap();
        assert_eq!(check.unknown_senders, [IpAddr::from([192, 0, 2, 100])]);
        // Packets of the unencrypted network are accepted from the peer.
        let plain_end = lab.attach(1, &wanted("plain", &[2], 13)).await;
        let plain = Sources::start(&plain_end.netns, 9);
        send(&lab.hosts[0].namespace, &forged(2), (lab.hosts[1].address, 4789));
        eventually("the plain one is delivered", || !plain.sources().is_empty()).await;
        assert!(received.sources().is_empty());
        assert_eq!(path.repair().await.unwrap(), 0, "counting is no change of a rule");
    });
}

/// Creates a network's device in the host's namespace.
fn create_device_manually(lab: &Lab, host: usize, local: IpAddr) {
    let own = &lab.hosts[host];
    let inside = sandbox(lab, host, &network(1).to_string());
    run_in(&inside, "ip link del vx");
    let vxlan = Vxlan { vni: vni(1), port: 4789, local: Some(local) };
    let hardware = netplan::node_mac(own.number);
    let target = inside.try_clone().unwrap();
    enter(&own.namespace, move || {
        let device = TargetDevice { name: "vx", mtu: MTU, namespace: &target };
        let message: Message = route::add_vxlan(&device, &vxlan, hardware, false);
        RouteSocket::open()?.request(message)
    })
    .unwrap();
    run_in(&inside, "ip link set vx up");
}

#[test]
fn a_device_that_bypasses_the_tunnel_is_captured_and_recreated() {
    in_lab(2, async |lab| {
        let mut runners = tunnel_runners(lab);
        let capture = Capture::start(lab.wire());
        let pair = pair(lab, &mut runners).await;
        assert!(pair.passes());
        assert_silence(&capture, 1);
        // Disable the protection: use the wrong namespace, and remove the firewall safeguard.
        for host in 0..2 {
            create_device_manually(lab, host, lab.hosts[host].address);
            flush(&lab.hosts[host].namespace);
        }
        for (host, other) in [(0, 1), (1, 0)] {
            let inside = sandbox(lab, host, &network(1).to_string());
            let peer = lab.hosts[other].number;
            let hop = netplan::link_v6(peer);
            let hardware = netplan::node_mac(peer);
            redirect_peer(&inside, peer, lab.hosts[other].address);
            let to = if host == 0 { v4(1, 12) } else { v4(1, 10) };
            enter(&inside, move || {
                let mut socket = RouteSocket::open()?;
                let index = socket.index_of("vx")?.unwrap();
                let via = Some(hop.into());
                let link = Some(index);
                socket.request(route::add_neighbour(index, hop.into(), hardware))?;
                let way = route::RouteTo { link, via, hop: None, source: None, mtu: 0 };
                socket.request(route::add_route(netplan::MAIN_TABLE, to.into(), way))
            })
            .unwrap();
        }
        assert!(pair.passes(), "it works, in clear");
        let received = capture.heard();
        assert!(
            received.clear.contains_key(&vni(1)) && received.contains(WORD),
            "the ear hears it"
        );
        // With only the firewall safeguard, nothing leaves and nothing is accepted.
        let before = received.clear[&vni(1)];
        for host in &lab.hosts {
            host.path
                .with_node("belt", |node| node.repair_scope(netplan::NamespaceId::Host))
                .await
                .unwrap();
        }
        assert!(pair.nothing_passes());
        assert!(counts(&lab.hosts[0].path).await[CLEAR_OUT] > 0);
        assert_eq!(capture.heard().clear[&vni(1)], before);
        // The devices are detected, although only their namespace is wrong.
        create_device_manually(lab, 0, netplan::tunnel_v4(lab.hosts[0].number).into());
        for host in &lab.hosts {
            assert!(host.path.repair().await.unwrap() > 0);
            assert_eq!(host.path.repair().await.unwrap(), 0);
        }
        assert!(pair.passes());
        assert_eq!(capture.heard().clear[&vni(1)], before, "and it is encrypted");
    });
}

#[test]
fn a_member_of_one_network_does_not_reach_another_through_the_tunnel() {
    in_lab(3, async |lab| {
        let mut runners = tunnel_runners(lab);
        for number in [1, 2] {
            add_encrypted(lab, number);
            lab.add_task(number, 0, 10, None);
        }
        // Host 2 is on network 1 only.
        for (index, host) in lab.hosts.iter().enumerate() {
            host.path.set_keys(runners[index].keys()).await.unwrap();
            let mut update = update_for(lab, &runners, index);
            let stranger = lab.hosts[2].number;
            update.peers.retain(|peer| peer.network == network(1) || peer.number != stranger);
            if index == 2 {
                update.networks.retain(|part| part.id == network(1));
                update.peers.retain(|peer| peer.network == network(1));
                update.endpoints.retain(|part| part.network == network(1));
            }
            host.path.update(update).await.unwrap();
        }
        connect_all(lab, &mut runners).await;
        let target = lab.attach(0, &wanted("target", &[1, 2], 10)).await;
        let received = Sources::start(&target.netns, 9);
        let tunnel = sandbox(lab, 2, "enc");
        let [to, from] = [0, 2].map(|host| lab.hosts[host].number);
        let forge = |number: u8| {
            let source = Ipv4Addr::new(10, 0, number, 77);
            let frame = frame(from, to, source, Ipv4Addr::new(10, 0, number, 10));
            send(&tunnel, &vxlan(vni(number), &frame), (netplan::tunnel_v4(to).into(), 4789));
        };
        for _ in 0..5 {
            forge(2);
        }
        forge(1);
        eventually("its own network's arrives", || !received.sources().is_empty()).await;
        assert_eq!(received.sources(), [IpAddr::from([10, 0, 1, 77])].into());
        assert_eq!(counts(&lab.hosts[0].path).await[STRANGE], 5);
        // Other traffic from the tunnel's namespace isn't accepted either.
        run_in(&tunnel, "ip addr show");
        send(&tunnel, b"hello", (netplan::tunnel_v4(to).into(), 9));
        let path = lab.hosts[0].path.clone();
        let limit = Instant::now() + Duration::from_secs(20);
        while counts(&path).await[STRANGE] < 6 {
            assert!(Instant::now() < limit, "it was not dropped");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn two_encrypted_networks_have_the_same_subnet() {
    in_lab(2, async |lab| {
        let mut runners = tunnel_runners(lab);
        let capture = Capture::start(lab.wire());
        for number in [1, 2] {
            add_encrypted(lab, number);
            for (host, task) in [(0, 10), (1, 12)] {
                lab.add_task(number, host, task, None);
            }
        }
        let first = lab.network_map.networks[0].subnets.clone();
        lab.network_map.networks[1].subnets = first;
        for part in &mut lab.network_map.endpoints {
            part.v4 = part.v4.map(|v4| Ipv4Addr::from([10, 0, 1, v4.octets()[3]]));
            part.v6 = None;
        }
        settle(lab, &mut runners).await;
        let mut servers = Vec::new();
        for number in [1u8, 2] {
            for (host, task) in [(0, 10), (1, 12)] {
                let name = format!("c{number}-{task}");
                let mut container = wanted(&name, &[number], task);
                container.attachments[0].v4 = Some([10, 0, 1, task].into());
                container.attachments[0].v6 = None;
                let attached = lab.attach(host, &container).await;
                if host == 1 {
                    servers.push(Server::start(&attached.netns, &name, 80));
                }
            }
        }
        for number in [1, 2] {
            let from = namespace_of(&lab.hosts[0].path.netns(&format!("c{number}-10")));
            let answer = request(&from, (v4(1, 12), 80)).unwrap();
            assert_eq!(answer, format!("c{number}-12 10.0.1.10"));
        }
        assert!(capture.heard().clear.is_empty());
    });
}

#[test]
fn keys_are_changed_without_a_lost_packet() {
    in_lab(3, async |lab| {
        let mut runners = tunnel_runners(lab);
        let capture = Capture::start(lab.wire());
        let pair = pair(lab, &mut runners).await;
        let flow = Flow::start(&pair.client, &pair.far, v4(1, 12));
        eventually("packets come", || flow.received() > 100).await;
        rotate(lab, &mut runners, Duration::from_millis(300)).await;
        let before = flow.received();
        eventually("packets come with the new keys", || flow.received() > before + 100).await;
        let (sent, received) = flow.finish();
        println!("{sent} sent, {} lost", sent - received);
        assert_eq!(sent, received);
        for host in &lab.hosts {
            assert_eq!(host.path.rotation().borrow().sends_with, 2);
            host.path.repair().await.unwrap();
            assert_eq!(host.path.repair().await.unwrap(), 0);
        }
        let links = run_in(&sandbox(lab, 0, "enc"), "ip -o link show");
        assert!(links.contains("wg0") && !links.contains("wg1"), "{links}");
        assert!(pair.passes());
        assert_silence(&capture, 1);
    });
}

#[test]
fn a_removed_peer_is_unreachable_at_once_and_a_last_network_takes_the_tunnel_along() {
    in_lab(2, async |lab| {
        let mut runners = tunnel_runners(lab);
        let capture = Capture::start(lab.wire());
        let pair = pair(lab, &mut runners).await;
        assert!(pair.passes());
        let path = lab.hosts[0].path.clone();
        let other = lab.node(1);
        let gone = NetworkMapUpdate {
            removed_peers: vec![(network(1), other)],
            ..NetworkMapUpdate::default()
        };
        path.update(gone).await.unwrap();
        assert!(path.tunnels().borrow().iter().all(|tunnel| tunnel.peers.is_empty()));
        assert!(pair.nothing_passes());
        assert!(pair.plain_passes());
        settle(lab, &mut runners).await;
        assert!(pair.passes());
        let gone =
            NetworkMapUpdate { removed_networks: vec![network(1)], ..NetworkMapUpdate::default() };
        path.update(gone).await.unwrap();
        assert!(path.tunnels().borrow().is_empty());
        let place = lab.hosts[0].dir.path().join("sandboxes/enc");
        assert!(!place.exists());
        runners[0].serve(&lab.hosts[0]).await;
        assert_eq!(path.repair().await.unwrap(), 0);
        assert_silence(&capture, 1);
        settle(lab, &mut runners).await;
        assert!(place.exists());
        // The container gets its link again.
        path.repair().await.unwrap();
        assert_eq!(path.repair().await.unwrap(), 0);
        assert!(pair.passes());
        assert_silence(&capture, 1);
    });
}

#[test]
fn a_new_daemon_adopts_and_repairs_the_tunnel() {
    in_lab(2, async |lab| {
        let mut runners = tunnel_runners(lab);
        let capture = Capture::start(lab.wire());
        let pair = pair(lab, &mut runners).await;
        let flow = Flow::start(&pair.client, &pair.far, v4(1, 12));
        eventually("packets come", || flow.received() > 100).await;
        let host = &lab.hosts[0];
        let options = host_options(host.dir.path(), "h1", Some(host.address));
        let path = open_in(&host.namespace, options).await;
        path.update(update_for(lab, &runners, 0)).await.unwrap();
        path.set_keys(runners[0].keys()).await.unwrap();
        lab.hosts[0].path = path.clone();
        connect_all(lab, &mut runners).await;
        let before = flow.received();
        eventually("packets come", || flow.received() > before + 100).await;
        let (sent, received) = flow.finish();
        assert_eq!(sent, received, "nothing is lost on the way");
        assert_eq!(path.repair().await.unwrap(), 0);
        let tunnel = sandbox(lab, 0, "enc");
        let wrongs: [(&str, &dyn Fn()); 5] = [
            ("rules", &|| flush(&tunnel)),
            ("a route", &|| drop(run_in(&tunnel, "ip route del 10.0.0.2"))),
            ("an address", &|| drop(run_in(&tunnel, "ip addr flush dev lo"))),
            ("a device that is down", &|| drop(run_in(&tunnel, "ip link set wg1 down"))),
            ("a device", &|| drop(run_in(&tunnel, "ip link del wg1"))),
        ];
        for (what, wrong) in wrongs {
            wrong();
            path.repair().await.unwrap();
            connect_all(lab, &mut runners).await;
            path.repair().await.unwrap();
            assert_eq!(path.repair().await.unwrap(), 0, "{what}");
            assert!(pair.passes(), "{what}");
        }
        // The namespace itself.
        let place = lab.hosts[0].dir.path().join("sandboxes/enc");
        umount2(&place, MntFlags::MNT_DETACH).unwrap();
        drop(tunnel);
        assert!(path.repair().await.unwrap() > 0);
        connect_all(lab, &mut runners).await;
        path.repair().await.unwrap();
        assert_eq!(path.repair().await.unwrap(), 0);
        assert!(pair.passes());
        assert_silence(&capture, 1);
    });
}

#[test]
fn hosts_with_ipv6_addresses_only_carry_an_encrypted_network() {
    in_lab_over_v6(2, async |lab| {
        let mut runners = tunnel_runners(lab);
        let capture = Capture::start(lab.wire());
        add_encrypted(lab, 1);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 1, 12, None);
        settle(lab, &mut runners).await;
        let client = lab.attach(0, &wanted("client", &[1], 10)).await;
        let far = lab.attach(1, &wanted("far", &[1], 12)).await;
        let _far = Server::start(&far.netns, WORD, 80);
        let client = namespace_of(&client.netns);
        for to in [v4(1, 12), v6(1, 12)] {
            assert!(request(&client, (to, 80)).unwrap().starts_with(WORD));
        }
        let check = lab.hosts[0].path.diagnose(network(1)).await.unwrap();
        assert_eq!((check.paths[0].loss_percent(), check.paths[0].measured_mtu), (0, MTU));
        let received = capture.heard();
        assert!(received.clear.is_empty() && received.encrypted > 10 && !received.contains(WORD));
    });
}

#[test]
fn tunnel_problems_are_reported() {
    in_lab(2, async |lab| {
        let mut runners = tunnel_runners(lab);
        add_encrypted(lab, 1);
        lab.add_task(1, 0, 10, None);
        lab.add_task(1, 1, 12, None);
        let path = lab.hosts[0].path.clone();
        let problem = async || {
            let check = path.diagnose(network(1)).await.unwrap();
            check.paths[0].tunnel.clone().unwrap().problem
        };
        path.update(lab.update_for(0)).await.unwrap();
        let output = problem().await;
        assert!(output.contains("this node has no network encryption key"), "{output}");
        path.set_keys(runners[0].keys()).await.unwrap();
        let output = problem().await;
        assert!(output.contains("has not published a key of generation 1 yet"), "{output}");
        // The other end has a key, and its port is closed.
        let wall = Rule::new().protocol(UDP).load(PayloadBase::Transport, 2, 2, 0);
        let wall = wall.equals(0, &4794u16.to_be_bytes()).drop();
        let hook = Chain::base("input", "filter", hook::PREROUTING, 0, vec![wall]);
        let table = Table::new(INET, "wall", Vec::new(), Vec::new(), vec![hook]);
        for host in &lab.hosts {
            let table = table.clone();
            enter(&host.namespace, move || NftSocket::open()?.install(&table, &[])).unwrap();
        }
        path.update(update_for(lab, &runners, 0)).await.unwrap();
        runners[0].serve(&lab.hosts[0]).await;
        runners[0].serve(&lab.hosts[0]).await;
        let output = problem().await;
        assert!(output.contains("is UDP port 4794 blocked at 192.0.2.12"), "{output}");
        for host in &lab.hosts {
            enter(&host.namespace, || NftSocket::open()?.remove(INET, "wall")).unwrap();
        }
        settle(lab, &mut runners).await;
        assert_eq!(problem().await, "");
        // The path silently drops large packets. A bridge lets coalesced packets through.
        for host in &lab.hosts {
            run_in(&host.namespace, "ip link set eth0 gso_max_segs 1");
        }
        lab.shrink(1, 1400);
        runners[0].serve(&lab.hosts[0]).await;
        let output = problem().await;
        assert!(output.contains("packets of 1370 bytes are dropped"), "{output}");
        lab.shrink(1, 1500);
        // Its key differs from the one that it published.
        runners[1].generate_key(1);
        let mut wrong = update_for(lab, &runners, 0);
        for peer in &mut wrong.peers {
            let key = NetworkKey(*PrivateKey::generate().unwrap().public().as_bytes());
            peer.encryption =
                Some(PeerEncryption { keys: [(1, key)].into(), sends_with: 1, is_down: false });
        }
        path.update(wrong).await.unwrap();
        runners[0].serve(&lab.hosts[0]).await;
        let output = problem().await;
        assert!(output.contains("no handshake with the node"), "{output}");
    });
}

#[test]
fn the_status_lists_current_peers_and_their_handshakes_age() {
    in_lab(2, async |lab| {
        for host in &mut lab.hosts {
            force_user_space(host).await;
        }
        let path = lab.hosts[0].path.clone();
        let before = path.encryption_status().await.unwrap();
        assert_eq!((before.tunnels.len(), before.sends_with), (0, 0));
        let mut runners = tunnel_runners(lab);
        let pair = pair(lab, &mut runners).await;
        assert!(pair.passes());
        runners[0].serve(&lab.hosts[0]).await;
        let seen = path.observe_encryption().tunnels[0].peers[0].clone();
        let first = path.encryption_status().await.unwrap();
        assert_eq!((first.backend, first.sends_with), (Some(EncryptionBackend::UserSpace), 1));
        let tunnel = &first.tunnels[0];
        assert_eq!((tunnel.generation, tunnel.works, tunnel.peers.len()), (1, true, 1));
        let peer = &tunnel.peers[0];
        assert!(
            peer.used && peer.observation.sent_bytes > 0 && peer.observation.received_bytes > 0
        );
        assert!(peer.observation.handshake_age > seen.handshake_age, "it has grown older since");
        let second = path.encryption_status().await.unwrap();
        assert!(
            second.tunnels[0].peers[0].observation.handshake_age > peer.observation.handshake_age
        );

        // A removed peer is not reported, although the engine may still know it.
        let mut update = update_for(lab, &runners, 0);
        update.peers.clear();
        path.update(update).await.unwrap();
        let alone = path.encryption_status().await.unwrap();
        assert!(alone.tunnels.iter().all(|tunnel| tunnel.peers.is_empty()), "{alone:?}");
        assert_eq!(path.tunnels_to(network(1)).await.unwrap(), []);
    });
}
