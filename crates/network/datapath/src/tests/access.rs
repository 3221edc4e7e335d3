//! Tests who may connect to a published port: its list, the host's firewall and its address.

use std::io::{ErrorKind, Write};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use linux_net::netns::enter;
use types::port_access::{PortAccess, PortKey};
use types::{ConditionCode, NetworkId, PortProtocol};

use super::firewalls::{DOCKER, FIREWALLD, IPTABLES, UFW, load};
use super::lab::*;
use super::local::bridge;
use super::mesh::{host_v4, host_v6, published};
use super::standalone::{attach, on};
use crate::state::DataPathState;
use crate::{PortRequest, StandaloneNetworking};

/// Without a list, the ports follow the firewall.
fn access(list: Option<&str>) -> PortAccess {
    let key = |protocol| PortKey::new(protocol, 8080, 80);
    PortAccess::new(
        [PortProtocol::Tcp, PortProtocol::Udp].map(|it| (key(it), list, false)).into_iter(),
    )
}

async fn set_list(lab: &mut Lab, list: Option<&str>) {
    lab.network_map.services[0].access = access(list);
    lab.update_all().await;
}

/// Says whether the client reaches the first host over TCP and UDP, with IPv4 and then IPv6.
fn reach(lab: &Lab) -> [bool; 4] {
    let client = &lab.client;
    std::thread::scope(|scope| {
        let attempts = [(request as fn(&OwnedFd, (IpAddr, u16)) -> _), request_udp];
        let try_both = |to: IpAddr| attempts.map(|it| scope.spawn(move || it(client, (to, 8080))));
        let [[a, b], [c, d]] = [host_v4(11), host_v6(11)].map(try_both);
        [a, b, c, d].map(|attempt| attempt.join().unwrap().is_ok())
    })
}

/// On a busy machine, a response may come too late. One that must not come counts at any attempt.
fn assert_reach(lab: &Lab, expected: [bool; 4], case: &str) {
    let mut reached = [false; 4];
    for _ in 0..10 {
        reached.iter_mut().zip(reach(lab)).for_each(|(ever, now)| *ever |= now);
        if reached == expected {
            return;
        }
    }
    assert_eq!(reached, expected, "{case}");
}

fn nft(host: &Host, rules: &str) {
    let file = host.dir.path().join("rules.nft");
    std::fs::write(&file, rules).unwrap();
    run_in(&host.namespace, &format!("nft -f {}", file.display()));
}

async fn condition(host: &Host, code: ConditionCode) -> String {
    let all = host.path.with_node("look", DataPathState::conditions).await.unwrap();
    all.into_iter().find(|it| it.code == code).map(|it| it.message).unwrap_or_default()
}

#[test]
fn a_list_admits_its_sources_and_cuts_off_one_that_is_removed() {
    in_lab(2, async |lab| {
        let _web = published(lab).await;
        set_list(lab, Some("192.0.2.96/29, fd12::200")).await;
        assert_reach(lab, [true, true, false, false], "IPv4");
        let (mut stream, _) = connect(&lab.client, (host_v4(11), 8080)).unwrap();

        set_list(lab, Some("192.0.2.100, 10.0.0.0/8")).await;
        writeln!(stream, "still open").unwrap();
        assert_eq!(line(&mut stream).unwrap(), "still open");

        set_list(lab, Some("192.0.2.101, fd12::/17")).await;
        // A delayed acknowledgement may already have caused the reset.
        let echo = writeln!(stream, "cut").and_then(|()| line(&mut stream));
        assert_eq!(echo.unwrap_err().kind(), ErrorKind::ConnectionReset);
        let host = &lab.hosts[0];
        request(&host.namespace, (host.address, 8080)).expect("the node itself is admitted");
        assert_eq!(host.path.repair().await.unwrap(), 0);

        let listing = run_in(&host.namespace, "nft list ruleset");
        assert!(listing.contains("192.0.2.101 : goto admit"), "{listing}");
        flush(&host.namespace);
        host.path.repair().await.unwrap();
        assert_reach(lab, [false, false, true, true], "IPv6");
    });
}

#[test]
fn a_port_that_loses_its_list_keeps_only_the_connections_that_the_firewall_admits() {
    let wall = "table inet wall {
        chain input { type filter hook input priority 0; ip saddr 192.0.2.100 tcp dport 8080 drop; }
    }";
    in_lab(2, async move |lab| {
        let _web = published(lab).await;
        nft(&lab.hosts[0], wall);
        set_list(lab, Some("anyone")).await;
        let open = |to: IpAddr| connect(&lab.client, (to, 8080)).unwrap().0;
        let [mut banned, mut admitted] = [host_v4(11), host_v6(11)].map(open);

        set_list(lab, None).await;
        let echo = writeln!(banned, "cut").and_then(|()| line(&mut banned));
        assert_eq!(echo.unwrap_err().kind(), ErrorKind::ConnectionReset);
        writeln!(admitted, "still open").unwrap();
        assert_eq!(line(&mut admitted).unwrap(), "still open");
        assert_reach(lab, [false, true, true, true], "new connections");
    });
}

#[test]
fn a_private_port_admits_only_near_clients_and_follows_the_firewall() {
    let wall = "table inet wall {
        chain input { type filter hook input priority 0; ip6 saddr fd12::100 tcp dport 8080 drop; }
    }";
    in_lab(2, async move |lab| {
        let _web = published(lab).await;
        // The client's requests over IPv4 now come from a public network.
        run_in(&lab.client, "ip address add 198.51.100.7/32 dev lo");
        let route = run_in(&lab.client, "ip route show 192.0.2.0/24");
        let link = route.split(' ').nth(2).unwrap();
        run_in(&lab.client, &format!("ip route add 192.0.2.11 dev {link} src 198.51.100.7"));
        run_in(&lab.hosts[0].namespace, "ip route add 198.51.100.7 via 192.0.2.100");
        set_list(lab, None).await;
        assert_reach(lab, [true; 4], "public");

        let access = &mut lab.network_map.services[0].access;
        access.make_private(&[PortKey::new(PortProtocol::Tcp, 8080, 80)].into());
        lab.update_all().await;
        assert_reach(lab, [false, true, true, true], "private");

        nft(&lab.hosts[0], wall);
        lab.hosts[0].path.repair().await.unwrap();
        assert_reach(lab, [false, true, false, true], "with a firewall");
        run_in(&lab.client, "ip route del 192.0.2.11");
        assert_reach(lab, [true, true, false, true], "attached");
    });
}

#[test]
fn a_port_gets_the_sources_that_the_firewall_accepts() {
    let all = [true; 4];
    let tcp = [true, false, true, false];
    let ipv4 = [true, true, false, false];
    let cases = [
        ("ct state established accept; tcp dport 22 accept", "ct status dnat accept", [false; 4]),
        ("fib daddr type local tcp flags syn tcp dport { 22, 8000-8100 } accept", "", tcp),
        ("ip saddr 192.0.2.0/24 accept; ip6 saddr != fd12::/64 accept", "", ipv4),
        ("ip saddr . th dport { 192.0.2.99-192.0.2.100 . 8080, 10.0.0.1 . 1 } accept", "", ipv4),
        ("ip6 saddr vmap { fd12::100 : drop, fd12::7 : accept }; iif eth0 accept", "", ipv4),
        (
            "ip saddr 192.0.2.7 drop; th dport 8080 limit rate over 9/second drop; \
             th dport 8080 limit rate 9/second accept",
            "",
            all,
        ),
        ("ip daddr 192.0.2.11 accept; iifname wg0 accept", "", ipv4),
        ("", "tcp dport 8080 accept", tcp),
        ("udp dport 8080 meta mark != 5 drop; accept", "", tcp),
    ];
    in_lab(2, async move |lab| {
        let _web = published(lab).await;
        set_list(lab, None).await;
        let host = &lab.hosts[0];
        for (input, forward, expected) in cases {
            let chain = |hook: &str, rules: &str| {
                format!(
                    "chain {hook} {{ type filter hook {hook} priority 0; policy drop; {rules}\n}}\n"
                )
            };
            let input = format!("meta l4proto ipv6-icmp accept; {input}");
            let chains = chain("input", &input) + &chain("forward", forward);
            nft(host, &format!("flush ruleset\ntable inet wall {{\n{chains}}}\n"));
            host.path.repair().await.unwrap();
            assert_reach(lab, expected, &chains);
            let problem = condition(host, ConditionCode::PortClosed).await;
            assert_eq!(problem.is_empty(), expected[1], "{chains}: {problem}");
        }
    });
}

#[test]
fn a_ban_in_a_set_applies_until_it_expires() {
    let wall = "table inet wall {
        set banned { type ipv4_addr; flags timeout; elements = { 192.0.2.100 timeout 1h }; }
        chain input { type filter hook input priority 0; ip saddr @banned drop; }
    }";
    in_lab(2, async move |lab| {
        let _web = published(lab).await;
        set_list(lab, None).await;
        let host = &lab.hosts[0];
        nft(host, wall);
        host.path.repair().await.unwrap();
        assert_reach(lab, [false, false, true, true], "banned");

        let short = "flush set inet wall banned
            add element inet wall banned { 192.0.2.100 timeout 1s }";
        nft(host, short);
        host.path.repair().await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        host.path.repair().await.unwrap();
        assert_reach(lab, [true; 4], "expired");
    });
}

#[test]
fn the_kernel_applies_a_ban_that_cannot_be_evaluated() {
    const OWN: &str = "ether saddr 02:00:00:00:01:00";
    const MARK: &str = "ip saddr 192.0.2.100 meta mark set 0x70";
    let [all, none] = [[true; 4], [false; 4]];
    let udp = [false, true, false, true];
    let ipv6 = [false, false, true, true];
    // The rules of the input chain, of the chain `more`, and of the prerouting chain.
    let cases = [
        (format!("{OWN} counter drop"), "", "", none),
        ("ether saddr 02:00:00:00:01:07 drop".into(), "", "", all),
        (
            "ether saddr { 02:00:00:00:01:00, 02:00:00:00:01:07 } tcp dport 8080 drop".into(),
            "",
            "",
            udp,
        ),
        ("ether saddr != { 02:00:00:00:01:00, 02:00:00:00:01:07 } drop".into(), "", "", all),
        ("ether saddr != { 02:00:00:00:01:06, 02:00:00:00:01:07 } drop".into(), "", "", none),
        ("ether saddr vmap { 02:00:00:00:01:00 : jump more }".into(), "ip ttl > 0 drop", "", ipv6),
        (format!("ip6 saddr fd12::100 accept; {OWN} jump more"), "log; reject", "", ipv6),
        ("jump more; drop".into(), "tcp sport > 0 return; accept", "", udp),
        (format!("{OWN} accept; th sport > 0 drop"), "", "", all),
        ("jump more; th sport > 0 drop".into(), "ether saddr 02:00:00:00:01:07 accept", "", none),
        (
            "jump more; th sport > 0 drop".into(),
            "tcp sport > 0 return; ether saddr 02:00:00:00:01:00 accept",
            "",
            udp,
        ),
        (
            "tcp flags & syn == 0 accept; tcp flags & ack != 0 tcp sport > 0 drop".into(),
            "",
            "",
            all,
        ),
        ("jump more; drop".into(), "tcp sport 0 return; accept", "", all),
        (format!("{OWN} limit rate 9/second drop"), "", "", all),
        (format!("{OWN} quota over 9 mbytes drop"), "", "", all),
        (
            "tcp sport 0-1023 drop; udp sport 1024-65535 drop".into(),
            "",
            "",
            [true, false, true, false],
        ),
        ("meta mark 0x70 drop".into(), "", MARK, ipv6),
        ("meta mark != 0x70 accept; drop".into(), "", MARK, ipv6),
        ("meta mark vmap { 0 : accept, 0x70 : drop }".into(), "", MARK, ipv6),
    ];
    in_lab(2, async move |lab| {
        let _web = published(lab).await;
        set_list(lab, None).await;
        let route = run_in(&lab.client, "ip route show 192.0.2.0/24");
        let link = route.split(' ').nth(2).unwrap();
        run_in(&lab.client, &format!("ip link set {link} address 02:00:00:00:01:00"));
        let load = async |lab: &Lab, input: &str, more: &str, early: &str| {
            let wall = format!(
                "flush ruleset
                table inet wall {{
                    chain more {{ {more}\n }}
                    chain early {{ type filter hook prerouting priority mangle; {early}\n }}
                    chain input {{
                        type filter hook input priority 0; meta l4proto ipv6-icmp accept; {input}
                    }}
                }}"
            );
            nft(&lab.hosts[0], &wall);
            lab.hosts[0].path.repair().await.unwrap();
            condition(&lab.hosts[0], ConditionCode::PortClosed).await
        };
        for (input, more, early, expected) in cases {
            let input = format!("iifname eth0 th dport != 8080 accept; {input}");
            assert_eq!(load(lab, &input, more, early).await, "", "{input}");
            assert_reach(lab, expected, &input);
            run_in(&lab.hosts[0].namespace, "nft list ruleset");
        }

        for (rules, expected) in [
            (format!("ip daddr 192.0.2.11 th dport 8080 {OWN} drop"), ipv6),
            (format!("ct status dnat accept; ip ttl > 0 {OWN} drop"), ipv6),
            ("ip saddr 192.0.2.100 ip daddr 192.0.2.11 th dport 8080 drop".into(), ipv6),
        ] {
            let chain =
                format!("chain late {{ type filter hook prerouting priority 0; {rules}; }}");
            nft(&lab.hosts[0], &format!("flush ruleset\ntable inet wall {{ {chain}; }}"));
            lab.hosts[0].path.repair().await.unwrap();
            assert_reach(lab, expected, &rules);
        }

        load(lab, "tcp dport 8080 meta length > 500 drop", "", "").await;
        let (mut stream, _) = connect(&lab.client, (host_v4(11), 8080)).unwrap();
        stream.write_all(format!("{:600}\n", "long").as_bytes()).unwrap();
        assert!(line(&mut stream).is_err(), "a later packet has passed");

        let marking =
            "th dport 8080 ether saddr 02:00:00:00:01:07 meta mark set 7; meta mark 7 drop";
        let problem = load(lab, marking, "", "").await;
        assert!(problem.contains("the ban that Shoal can't apply from chain input"), "{problem}");
        assert_reach(lab, none, "a ban that can't be copied");

        load(lab, &format!("th dport 8080 {OWN} drop"), "", "").await;
        set_list(lab, Some("anyone")).await;
        assert_reach(lab, all, "with a list");
        assert!(!run_in(&lab.hosts[0].namespace, "nft list tables").contains("_bans"));
    });
}

#[test]
fn a_prerouting_chain_that_drops_translated_packets_is_reported() {
    let fixes = ["tcp", "udp"].map(|protocol| {
        let test = format!("ct status dnat meta l4proto {protocol} ct original proto-dst 8080");
        format!("nft insert rule inet wall late handle N {test} accept")
    });
    in_lab(2, async move |lab| {
        let _web = published(lab).await;
        set_list(lab, None).await;
        let host = &lab.hosts[0];
        for (test, expected) in [
            ("fib daddr . iif type != local", [false; 4]),
            ("ip daddr != 192.0.2.0/24", [false, false, true, true]),
        ] {
            let rule = format!("iif eth0 th dport 8080 {test} drop");
            let chain = format!("chain late {{ type filter hook prerouting priority 0; {rule}; }}");
            nft(host, &format!("flush ruleset\ntable inet wall {{ {chain}; }}"));
            host.path.repair().await.unwrap();
            assert_reach(lab, expected, test);
            let problem = condition(host, ConditionCode::PortDropped).await;
            assert!(fixes.iter().any(|fix| problem.contains(fix)), "{test}: {problem}");

            for fix in &fixes {
                run_in(&host.namespace, &fix.replace("handle N", "index 0"));
            }
            host.path.repair().await.unwrap();
            assert_reach(lab, [true; 4], test);
            assert_eq!(condition(host, ConditionCode::PortDropped).await, "");
        }
    });
}

#[test]
fn a_ban_in_an_ip_set_or_a_recent_list_applies() {
    // As recorded from iptables 1.8.9, with `-A INPUT -j DROP` and each of these:
    //   -m set --match-set all src,dst
    //   -m recent --update --seconds 3600 --name long
    //   -m recent --rcheck --seconds 1 --name short
    //   -m recent --update --seconds 30 --hitcount 6 --name limit
    const BAN: &str = include_str!("firewalls/module-bans");
    in_lab(2, async move |lab| {
        let _web = published(lab).await;
        set_list(lab, None).await;
        let host = &lab.hosts[0];
        let ipset = |line: &str| run_in(&host.namespace, &format!("ipset {line}"));
        for set in
            ["all list:set", "hosts hash:ip timeout 3600", "nets hash:net", "ports hash:ip,port"]
        {
            ipset(&format!("create {set}"));
        }
        ipset("add all hosts");
        ipset("add all nets");
        ipset("add all ports");
        let _wall = load(&host.namespace, BAN);

        for (change, is_open) in [
            ("add hosts 192.0.2.7", true),
            ("add hosts 192.0.2.100", false),
            ("flush hosts", true),
            ("add nets 192.0.2.64/26", false),
            ("add nets 192.0.2.96/29 nomatch", true),
            ("add ports 192.0.2.100,tcp:22", true),
        ] {
            ipset(change);
            host.path.repair().await.unwrap();
            assert_reach(lab, [is_open, is_open, true, true], change);
        }
        ipset("add ports 192.0.2.100,udp:8080");
        host.path.repair().await.unwrap();
        assert_reach(lab, [true, false, true, true], "one port");
        ipset("flush ports");

        // Shoal doesn't read this kind of set, so the kernel looks the source up.
        ipset("create links hash:net,iface");
        ipset("add all links");
        for (source, is_open) in [("192.0.2.7", true), ("192.0.2.100", false)] {
            ipset(&format!("add hosts {source}"));
            host.path.repair().await.unwrap();
            assert_reach(lab, [is_open, is_open, true, true], source);
        }
        ipset("flush hosts");

        for (list, is_open) in [("short", true), ("limit", true), ("long", false)] {
            let path = format!("/proc/thread-self/net/xt_recent/{list}");
            enter(&host.namespace, || std::fs::write(path, "+192.0.2.100")).unwrap();
            // The clock of the lists may differ from the host's by a moment.
            tokio::time::sleep(Duration::from_secs(if list == "short" { 3 } else { 0 })).await;
            host.path.repair().await.unwrap();
            assert_reach(lab, [is_open, is_open, true, true], list);
        }
    });
}

#[test]
fn common_firewalls_close_a_new_port_and_the_report_has_their_command() {
    for (recording, command) in [
        (UFW, "`ufw allow 8080/tcp`"),
        (
            FIREWALLD,
            "`firewall-cmd --permanent --zone=public --add-port=8080/tcp && firewall-cmd --reload`",
        ),
        (IPTABLES, "`iptables -I INPUT N -p tcp --dport 8080 -j ACCEPT`"),
        (DOCKER, ""),
    ] {
        in_lab(2, async move |lab| {
            let _web = published(lab).await;
            let _wall = load(&lab.hosts[0].namespace, recording);
            lab.hosts[0].path.repair().await.unwrap();
            let is_open = |lab: &Lab| request(&lab.client, (host_v4(11), 8080)).is_ok();
            let bypass = condition(&lab.hosts[0], ConditionCode::FirewallBypassed).await;
            assert!(is_open(lab), "it is from an older release");
            assert_eq!(bypass.contains("8080/tcp of service service1"), !command.is_empty());

            set_list(lab, None).await;
            let problem = condition(&lab.hosts[0], ConditionCode::PortClosed).await;
            assert!(problem.contains(command), "{command}: {problem}");
            assert_eq!(
                (is_open(lab), problem.is_empty()),
                (command.is_empty(), command.is_empty())
            );

            set_list(lab, Some("anyone")).await;
            assert!(is_open(lab));
        });
    }
}

#[test]
fn a_container_on_a_bridge_keeps_its_list_and_its_family() {
    in_lab(1, async |lab| {
        let path = &lab.hosts[0].path;
        bridge(path).await;
        for (host, list, expected) in [
            (None, "192.0.2.100", [true, true, false, false]),
            (None, "fd12::100", [false, false, true, true]),
            (Some("0.0.0.0"), "192.0.2.100, fd12::100", [true, true, false, false]),
            (Some("::"), "192.0.2.100, fd12::100", [false, false, true, true]),
        ] {
            let host = host.map(|host| host.parse().unwrap());
            let port =
                |protocol| PortRequest { protocol, target: 80, host, first: 8080, last: 8080 };
            let ports = [PortProtocol::Tcp, PortProtocol::Udp].map(port).to_vec();
            let mut wanted = StandaloneNetworking { ports, ..on("web", &[NetworkId::BRIDGE]) };
            wanted.container.access = access(Some(list));
            let (web, _) = attach(path, &wanted).await;
            let _server = Server::start_in(&web, "web", 80);
            assert_reach(lab, expected, &format!("{host:?} {list}"));
            path.detach_standalone("web").await.unwrap();
        }
    });
}
