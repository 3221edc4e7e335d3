//! Tests the data path against rulesets that were recorded from real firewalls with
//! `firewalls/record`.

use std::os::fd::OwnedFd;

use interfaces::network::{ContainerNetwork, NodeNetworking};
use linux_net::netlink::{APPEND, CREATE, Message, attribute, attributes};
use linux_net::netns::enter;
use linux_net::nft::expression::{Family, PayloadBase, Rule};
use linux_net::nft::foreign::{ChainName, RulePlacement};
use linux_net::nft::table::NftSocket;
use linux_net::nft::{INET, V4_ONLY};
use types::ConditionCode;

use super::lab::*;
use crate::host::{FirewallKind, firewalls};
use crate::state::DataPathState;

/// firewalld 1.3.3, of Debian 12, with its default zone.
pub(super) const FIREWALLD: &str = include_str!("firewalls/firewalld-1.3");
/// firewalld 2.3.1 from Debian 13, which marks its table as owned.
const FIREWALLD_OWNED: &str = include_str!("firewalls/firewalld-2.3");
/// ufw 0.36.2 with `allow 22/tcp`, by iptables-nft 1.8.9.
pub(super) const UFW: &str = include_str!("firewalls/ufw-0.36");
/// Rules of RHEL before it had firewalld, by iptables-nft 1.8.9: the last one rejects.
pub(super) const IPTABLES: &str = include_str!("firewalls/iptables-1.8");

/// Docker 26.1.5, by iptables-nft 1.8.11, on a host that did not forward before.
pub(super) const DOCKER: &str = include_str!("firewalls/docker-26");

const BEGIN: u16 = 16;
const END: u16 = 17;
const NEW_TABLE: u16 = 0;
const NEW_CHAIN: u16 = 3;
const NEW_RULE: u16 = 6;
const NEW_SET: u16 = 9;
const NEW_ELEMENT: u16 = 12;
const IS_MAP: u32 = 8;
const ANONYMOUS: u32 = 1;

fn hex(text: &str) -> Vec<u8> {
    let digits = text.trim_start_matches('-').as_bytes().chunks(2);
    digits.map(|two| u8::from_str_radix(std::str::from_utf8(two).unwrap(), 16).unwrap()).collect()
}

/// Returns the protocol of a rule's iptables match, which the kernel has to be told.
fn protocol_of(expressions: &[u8]) -> u32 {
    let all = attributes(expressions).into_iter();
    let modules = all.filter_map(|(_, item)| attribute(attribute(item, 2)?, 1));
    let protocol = |name: &[u8]| match name {
        b"icmp\0" => Some(1),
        b"tcp\0" => Some(6),
        b"udp\0" => Some(17),
        b"icmp6\0" => Some(58),
        _ => None,
    };
    modules.filter_map(protocol).next().unwrap_or_default()
}

/// Parses one line of a recording, which belongs to the table of the previous lines.
fn message(words: &[&str], (family, table): (u8, &str)) -> Vec<Message> {
    let new = |kind, flags| {
        Message::new(10 << 8 | kind, flags | CREATE, &[family, 0, 0, 0]).text(1, table)
    };
    match words {
        ["table", _, _, owned] => {
            vec![new(NEW_TABLE, 0).number_be(2, if *owned == "owned" { 2 } else { 0 })]
        }
        ["set", name, flags, kind, length, elements] => {
            let [flags, kind, length] = [flags, kind, length].map(|n| n.parse::<u32>().unwrap());
            assert_eq!(flags & IS_MAP, 0, "no map was needed yet");
            let set = new(NEW_SET, 0).text(2, name).number_be(3, flags & !ANONYMOUS & !2);
            let set = set.number_be(4, kind).number_be(5, length).number_be(10, 1);
            let elements = new(NEW_ELEMENT, 0).text(2, name).nested(3, |l| l.raw(&hex(elements)));
            vec![set, elements]
        }
        ["chain", name] => vec![new(NEW_CHAIN, 0).text(3, name)],
        ["chain", name, hook, priority, policy] => {
            let priority: i32 = priority.parse().unwrap();
            let chain = new(NEW_CHAIN, 0).text(3, name).nested(4, |data| {
                data.number_be(1, hook.parse().unwrap()).number_be(2, priority as u32)
            });
            vec![chain.number_be(5, policy.parse().unwrap()).text(7, "filter")]
        }
        ["rule", chain, expressions] => {
            let expressions = hex(expressions);
            let protocol = protocol_of(&expressions);
            let rule = new(NEW_RULE, APPEND).text(2, chain).nested(4, |l| l.raw(&expressions));
            vec![rule.nested(5, |data| data.number_be(1, protocol).number_be(2, 0))]
        }
        _ => panic!("{words:?}"),
    }
}

/// Loads a recording. A table with an owner keeps it as long as the result is alive.
pub(super) fn load(namespace: &OwnedFd, recording: &'static str) -> NftSocket {
    enter(namespace, move || {
        let mark = |kind| Message::new(kind, 0, &[0, 0, 0, 10]);
        let mut place = (0, "");
        let mut messages = Vec::new();
        for line in recording.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            if let ["table", family, table, _] = words[..] {
                let families = [("inet", 1), ("ip", 2), ("ip6", 10)];
                place = (families.iter().find(|(name, _)| *name == family).unwrap().1, table);
            }
            messages.extend(message(&words, place));
        }
        let mut socket = NftSocket::open()?;
        socket.raw().transaction(mark(BEGIN), messages, mark(END))?;
        Ok(socket)
    })
    .unwrap()
}

async fn conditions(host: &Host) -> String {
    let all = host.path.with_node("look", DataPathState::conditions).await.unwrap();
    let drops = all.iter().find(|item| item.code == ConditionCode::FirewallDrops);
    drops.map_or_else(String::new, |item| item.message.clone())
}

/// Sets up two hosts with a network, a published port on the second, and a client on the first.
async fn begin(lab: &mut Lab) -> (OwnedFd, Server) {
    lab.add_network(1);
    lab.add_network(INGRESS);
    let service = lab.add_service(INGRESS, 1, &[(8080, 80)]);
    lab.add_task(1, 0, 10, None);
    lab.add_task(1, 1, 11, None);
    lab.add_task(INGRESS, 1, 21, Some(service));
    lab.update_all().await;
    let near = lab.attach(0, &wanted("near", &[1], 10)).await;
    let far = ContainerNetwork { mesh: wanted("", &[INGRESS], 21).mesh, ..wanted("far", &[1], 11) };
    let far = lab.attach(1, &far).await;
    (namespace_of(&near.netns), Server::start(&far.netns, "far", 80))
}

fn check_passes(recording: &'static str) {
    in_lab(2, async move |lab| {
        let (near, _far) = begin(lab).await;
        let _beyond = Server::start_in(&lab.client, "beyond", 80);
        let beyond = "192.0.2.100".parse().unwrap();
        let published = lab.hosts[0].address;
        let all = || {
            let over = request_udp(&near, (v4(1, 11), 80)).is_ok();
            let to_port = request(&lab.client, (published, 8080)).is_ok();
            (over, to_port, request(&near, (beyond, 80)).is_ok())
        };
        assert_eq!(all(), (true, true, true));
        let _walls = [0, 1].map(|host| load(&lab.hosts[host].namespace, recording));
        assert_ne!(all(), (true, true, true), "it is a firewall");
        for host in &lab.hosts {
            assert!(host.path.repair().await.unwrap() > 0);
            assert_eq!(host.path.repair().await.unwrap(), 0, "it stays so");
        }
        assert_eq!(all(), (true, true, true));
        for host in &lab.hosts {
            assert_eq!(conditions(host).await, "", "traffic that passes is no problem");
            host.path.with_node("leave", DataPathState::remove_firewall_rules).await.unwrap();
        }
        assert_ne!(all(), (true, true, true), "nothing of ours is left");
    });
}

#[test]
fn firewalld_rejects_in_its_zones_and_the_data_path_passes() {
    check_passes(FIREWALLD);
}

#[test]
fn ufw_drops_by_policy_and_the_data_path_passes() {
    check_passes(UFW);
}

#[test]
fn iptables_rejects_by_its_last_rule_and_the_data_path_passes() {
    check_passes(IPTABLES);
}

#[test]
fn docker_drops_what_it_does_not_know_and_the_mesh_passes() {
    check_passes(DOCKER);
}

#[test]
fn an_owned_table_stops_nothing_and_is_reported_with_the_fix() {
    in_lab(2, async |lab| {
        let (near, _far) = begin(lab).await;
        let wall = load(&lab.hosts[1].namespace, FIREWALLD_OWNED);
        assert!(request_udp(&near, (v4(1, 11), 80)).is_err());
        let host = &lab.hosts[1];
        host.path.repair().await.unwrap();
        host.path.update(lab.update_for(1)).await.unwrap();
        let output = conditions(host).await;
        for words in ["table firewalld", "`firewall-cmd --permanent --add-port=4789/udp`"] {
            assert!(output.contains(words), "{output}");
        }
        let prefix =
            host.path.with_node("look", |node| Ok(node.names.link_prefix.clone())).await.unwrap();
        assert!(output.contains(&format!("--zone=trusted --add-interface={prefix}+`")), "{output}");

        // A daemon also starts alongside it.
        let dir = tempfile::tempdir().unwrap();
        let other = open_in(&host.namespace, host_options(dir.path(), "other", None)).await;
        other.remove_all().await.unwrap();
        drop(wall);
        eventually("its table goes with it", || request_udp(&near, (v4(1, 11), 80)).is_ok()).await;
        host.path.repair().await.unwrap();
        assert_eq!(conditions(host).await, "");
    });
}

#[test]
fn iptables_reads_back_the_port_that_is_let_in() {
    // Recorded from `iptables -A INPUT -p udp -m udp --dport 4789 -j ACCEPT`, version 1.8.7.
    const PORT: &str = "24000100090001006d657461000000001400020008000200000000100800010000000001\
        2c00010008000100636d700020000200080001000000000108000200000000000c000300\
        0500010011000000380001000a0001006d61746368000000280002000800010075647000\
        0800020000000000140003000000ffffb512b5120000000000000000";
    let expressions = hex(PORT);
    let kinds = |list: &[u8]| -> Vec<(Vec<u8>, Vec<u8>)> {
        let item =
            |item| (attribute(item, 1).unwrap().to_vec(), attribute(item, 2).unwrap().to_vec());
        let all = attributes(list).into_iter().map(|(_, expression)| item(expression));
        all.filter(|(name, _)| name == b"match\0").collect()
    };
    let ours = Rule::new().legacy_port(17, 4789);
    let theirs = kinds(&expressions);
    let ours = kinds(ours.as_bytes());
    assert_eq!(ours, theirs);
}

fn append(wall: &mut NftSocket, (family, table, name): (u8, &str, &str), rule: &Rule) {
    let chain = ChainName { family, table: table.into(), name: name.into() };
    let place = RulePlacement { chain: &chain, comment: "administrator", before: None };
    wall.add_foreign(&place, rule).unwrap();
}

fn from_office() -> Rule {
    Rule::for_family(Family::V4).source(Family::V4, 0).equals(0, &[10, 0, 0, 7])
}

fn to_https(rule: Rule) -> Rule {
    rule.protocol(6).load(PayloadBase::Transport, 2, 2, 0).equals(0, &443_u16.to_be_bytes())
}

#[test]
fn the_proxys_ports_stay_closed_and_are_reported_until_https_is_allowed() {
    in_lab(1, async |lab| {
        lab.update_all().await;
        let host = &lab.hosts[0];
        let _proxy = Server::start_in(&host.namespace, "proxy", 443);
        let mut wall = load(&host.namespace, FIREWALLD);
        let is_open = || request(&lab.client, (host.address, 443)).is_ok();

        host.path.set_proxy_ports([80, 443].into()).await.unwrap();
        host.path.repair().await.unwrap();
        assert!(!is_open());
        let output = conditions(host).await;
        assert!(output.contains("--permanent --add-port=80/tcp --add-port=443/tcp"), "{output}");
        assert!(output.len() <= 256, "managers would truncate the command");

        let chain = (INET, "firewalld", "filter_IN_public_allow");
        append(&mut wall, chain, &to_https(Rule::new()).accept());
        assert!(is_open());
        assert_eq!(conditions(host).await, "");
    });
}

#[test]
fn a_blocked_proxy_is_reported_unless_some_clients_are_allowed() {
    in_lab(1, async |lab| {
        lab.update_all().await;
        let host = &lab.hosts[0];
        let mut wall = load(&host.namespace, UFW);
        let chain = |name: &'static str| (V4_ONLY, "filter", name);
        assert_eq!(enter(&host.namespace, firewalls).unwrap(), [FirewallKind::Ufw]);

        host.path.set_proxy_ports([80, 443].into()).await.unwrap();
        host.path.repair().await.unwrap();
        let output = conditions(host).await;
        assert!(output.contains("`ufw allow 80/tcp && ufw allow 443/tcp`"), "{output}");

        append(&mut wall, chain("ufw-user-input"), &to_https(Rule::new()).drop());
        let output = conditions(host).await;
        assert!(output.contains("ufw-user-input") && output.contains("443/tcp"), "{output}");

        // Like a source zone, one rule selects the clients and another one the port.
        let zone = "ufw-track-forward";
        append(&mut wall, chain("ufw-before-logging-input"), &from_office().jump(zone));
        append(&mut wall, chain(zone), &to_https(Rule::new()).accept());
        assert_eq!(conditions(host).await, "");
    });
}

#[test]
fn only_the_firewalld_of_this_namespace_is_configured_and_it_is_cleaned_up() {
    in_lab(1, async |lab| {
        lab.update_all().await;
        let host = &lab.hosts[0];
        let _wall = load(&host.namespace, FIREWALLD_OWNED);
        let dir = tempfile::tempdir().unwrap();
        let calls = || std::fs::read_to_string(dir.path().join("calls")).unwrap_or_default();
        let set_pid = |pid: u32| std::fs::write(dir.path().join("pid"), pid.to_string()).unwrap();

        let busctl = dir.path().join("busctl");
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/firewalls/busctl");
        std::os::unix::fs::symlink(script, &busctl).unwrap();
        let prefix = host.path.with_node("prepare", move |node| {
            node.firewalld.busctl = busctl;
            Ok(node.names.link_prefix.clone())
        });
        let prefix = prefix.await.unwrap();

        set_pid(std::process::id());
        host.path.repair().await.unwrap();
        host.path.with_node("leave", DataPathState::remove_firewall_rules).await.unwrap();
        assert_eq!(calls(), "");

        let mut command = tokio::process::Command::new("sleep");
        command.arg("600").kill_on_drop(true);
        let firewalld = enter(&host.namespace, || command.spawn()).unwrap();
        set_pid(firewalld.id().unwrap());
        host.path.set_proxy_ports([443].into()).await.unwrap();
        host.path.repair().await.unwrap();
        host.path.with_node("leave", DataPathState::remove_firewall_rules).await.unwrap();

        let vxlan = "public rule priority=32767 port port=4789 protocol=udp accept";
        let expected = [
            format!("addInterface ss trusted {prefix}+"),
            format!("addRichRule ssi {vxlan} 0"),
            format!("removeRichRule ss {vxlan}"),
            format!("removeInterface ss trusted {prefix}+"),
        ];
        assert_eq!(calls().trim(), expected.join("\n"));
    });
}
