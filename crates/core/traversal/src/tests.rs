//! Runs a relay and two nodes behind models of NAT routers, with delay and loss.

use std::collections::BTreeSet;

use base::IdGenerator;

use super::*;

const RELAY: usize = 0;
const PORT: u16 = 2377;
const DELAY: u64 = 40;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Nat {
    Open,
    /// Keeps the port, and only lets replies in.
    Home,
    /// Uses another port for each destination.
    Random,
}

struct Site {
    nat: Nat,
    public: IpAddr,
    /// Pairs of a public port and a remote address.
    flows: BTreeSet<(u16, SocketAddr)>,
    paths: Paths,
}

struct Packet {
    at: u64,
    from: SocketAddr,
    to: SocketAddr,
    /// The nodes at both ends, even if a relay is between them.
    ends: (usize, usize),
    is_relayed: bool,
    message: Message,
}

struct World {
    sites: Vec<Site>,
    flying: Vec<Packet>,
    now: u64,
    has_traffic: bool,
    loss_percent: u64,
    drops_full_probes_between_sites: bool,
    sent: usize,
    random: IdGenerator,
}

impl World {
    fn new(first: Nat, second: Nat) -> Self {
        Self::on_network([203, 0, 113], first, second)
    }

    fn on_network([a, b, c]: [u8; 3], first: Nat, second: Nat) -> Self {
        let public = |number: usize| IpAddr::from([a, b, c, number as u8 + 1]);
        let site = |(number, nat)| {
            let mut settings = Settings { is_relay: number == RELAY, ..Settings::default() };
            settings.relays.extend((number != RELAY).then(|| (0, vec![(public(0), PORT).into()])));
            let peers = (0..3).filter(|it| *it != number as u32).map(|it| (it, None)).collect();
            let mut paths = Paths::new([number as u8; 32]);
            paths.configure(settings, &peers);
            Site { nat, public: public(number), flows: BTreeSet::new(), paths }
        };
        Self {
            sites: [Nat::Open, first, second].into_iter().enumerate().map(site).collect(),
            flying: Vec::new(),
            now: 0,
            has_traffic: true,
            loss_percent: 0,
            drops_full_probes_between_sites: false,
            sent: 0,
            random: IdGenerator::new(50),
        }
    }

    fn route(&self, from: usize, to: usize) -> Option<Route> {
        self.sites[from].paths.routes().find(|it| it.0 == to as u32).map(|it| it.1)
    }

    fn are_direct(&self) -> bool {
        [self.route(1, 2), self.route(2, 1)].iter().all(|it| matches!(it, Some(Route::Direct(_))))
    }

    fn send(&mut self, site: usize, ends: (usize, usize), outgoing: Outgoing, is_relayed: bool) {
        let next = match outgoing.route {
            Route::Relay(relay) => self.route(site, relay as usize),
            direct => Some(direct),
        };
        let Some(Route::Direct(to)) = next else { return };
        let Site { nat, public, flows, .. } = &mut self.sites[site];
        let known = flows.iter().find(|flow| flow.1 == to).map(|flow| flow.0);
        let port =
            if *nat == Nat::Random { known.unwrap_or(9_000 + flows.len() as u16) } else { PORT };
        flows.insert((port, to));
        let from = (*public, port).into();
        self.sent += 1;
        let is_too_large = self.drops_full_probes_between_sites
            && ends.0 != RELAY
            && ends.1 != RELAY
            && matches!(outgoing.message, Message::Probe { is_full: true, .. });
        let is_lost = self.random.random_below(100) < self.loss_percent;
        if !(outgoing.is_short_lived || is_too_large || is_lost) {
            let message = Message::decode(&outgoing.message.encode()).unwrap();
            self.flying.push(Packet { at: self.now + DELAY, from, to, ends, is_relayed, message });
        }
    }

    fn deliver(&mut self, packet: Packet) {
        let Packet { from, to, ends, is_relayed, message, .. } = packet;
        let Some(at) = self.sites.iter().position(|site| site.public == to.ip()) else { return };
        let site = &mut self.sites[at];
        let now = Millis(self.now);
        if site.nat != Nat::Open && !site.flows.contains(&(to.port(), from)) {
            return;
        }
        if at == ends.1 {
            let route = if is_relayed { Route::Relay(0) } else { Route::Direct(from) };
            site.paths.receive(ends.0 as u32, route, message, now);
        } else if site.paths.senders(now).any(|sender| sender == (from, ends.0 as u32))
            && let Some(route) = self.route(at, ends.1)
        {
            self.send(at, ends, Outgoing { peer: 0, route, message, is_short_lived: false }, true);
        }
    }

    fn run(&mut self, time: u64) {
        for _ in 0..time / 10 {
            self.now += 10;
            let now = Millis(self.now);
            let arrived: Vec<_> = self.flying.extract_if(.., |it| it.at <= now.0).collect();
            arrived.into_iter().for_each(|packet| self.deliver(packet));
            for number in 0..3 {
                let paths = &mut self.sites[number].paths;
                if (now.0 + number as u64 * 70).is_multiple_of(TICK.0) {
                    let packets = u64::from(self.has_traffic && number != RELAY) * 10;
                    paths.record_traffic(3 - number as u32, packets, packets, now);
                    paths.tick(now);
                }
                for outgoing in paths.take_outgoing() {
                    self.send(number, (number, outgoing.peer as usize), outgoing, false);
                }
            }
        }
    }
}

#[test]
fn pairs_go_direct_where_their_routers_allow_it() {
    use Nat::{Home, Open, Random};
    for (first, second, is_direct) in [
        (Open, Open, true),
        (Open, Home, true),
        (Open, Random, true),
        (Home, Home, true),
        (Home, Random, false),
        (Random, Random, false),
    ] {
        let mut world = World::new(first, second);
        world.run(1_000);
        assert!(world.route(1, 2).is_some() && world.route(2, 1).is_some());
        world.run(4_000);
        assert_eq!(world.are_direct(), is_direct, "{first:?} {second:?}");
        let status = &world.sites[1].paths.statuses(Millis(world.now))[1];
        assert_eq!(status.obstacle, (!is_direct).then_some(Obstacle::Nat));
    }
}

#[test]
fn routers_with_private_outer_addresses_get_a_direct_path() {
    for network in [[10, 20, 0], [100, 64, 0]] {
        let mut world = World::on_network(network, Nat::Home, Nat::Home);
        world.run(5_000);
        assert!(world.are_direct(), "{network:?}");
    }
}

#[test]
fn an_inner_address_is_only_probed_from_behind_the_same_router() {
    let at = |text: &str| text.parse::<SocketAddr>().unwrap();
    let offered = [at("10.20.0.2:2377"), at("192.168.1.2:2377")];
    for (seen, count) in [("203.0.113.9:2377", 0), ("10.20.0.3:2377", 1), ("10.20.0.2:9000", 2)] {
        let own = [at(seen), at("192.168.2.2:2377")];
        let seen = BTreeSet::from([own[0]]);
        let found = punch::candidates(&offered, &own, &seen, &Settings::default());
        assert_eq!(found, &offered[..count]);
    }
}

#[test]
fn a_node_that_moves_is_relayed_and_then_found_again() {
    let mut world = World::new(Nat::Home, Nat::Home);
    world.run(5_000);
    let old = world.route(2, 1);
    let moved = IpAddr::from([198, 51, 100, 9]);
    world.sites[1].public = moved;
    world.sites[1].flows.clear();
    world.run(2_500);
    assert_ne!(world.route(2, 1), old);
    assert_eq!(world.route(RELAY, 1), Some(Route::Direct((moved, PORT).into())));
    world.run(5_000);
    assert_eq!(world.route(2, 1), Some(Route::Direct((moved, PORT).into())));
}

#[test]
fn a_path_that_drops_large_packets_is_not_used() {
    let mut world = World::new(Nat::Home, Nat::Home);
    world.drops_full_probes_between_sites = true;
    for _ in 0..100 {
        world.run(250);
        assert!(!matches!(world.route(1, 2), Some(Route::Direct(_))));
    }
    world.has_traffic = false;
    world.run(20_000);
    world.sent = 0;
    world.run(60_000);
    assert!(world.sent <= 80, "{}", world.sent);
}

#[test]
fn loss_does_not_end_a_direct_path_and_an_idle_pair_sends_nothing() {
    let mut world = World::new(Nat::Home, Nat::Home);
    world.loss_percent = 3;
    world.run(10_000);
    for _ in 0..600 {
        world.run(1_000);
        assert!(world.are_direct(), "at {} ms", world.now);
    }
    world.has_traffic = false;
    world.loss_percent = 0;
    world.run(30_000);
    world.sent = 0;
    world.run(60_000);
    // Each of the two links has a probe every ten seconds in each direction, and some full ones.
    assert!(world.sent <= 80, "{}", world.sent);
    assert_eq!(world.route(1, 2), Some(Route::Relay(0)));
}

#[test]
fn a_link_recovers_when_a_backlog_of_probes_arrives_at_once() {
    let mut world = World::new(Nat::Home, Nat::Random);
    let links = |world: &World| -> Vec<usize> {
        world.sites.iter().map(|site| site.paths.senders(Millis(world.now)).count()).collect()
    };
    world.run(5_000);
    assert_eq!(links(&world), [2, 1, 1]);

    // Like a stalled TCP connection, this loses nothing and keeps the order.
    for _ in 0..6_000 {
        for packet in &mut world.flying {
            packet.at = world.now + DELAY;
        }
        world.run(10);
    }
    assert_eq!(links(&world), [0, 0, 0]);

    world.run(5_000);
    assert_eq!(links(&world), [2, 1, 1]);
}

#[test]
fn a_replayed_probe_is_neither_amplified_nor_believed() {
    let mut world = World::new(Nat::Home, Nat::Home);
    world.run(5_000);
    let before = world.route(RELAY, 1);
    let victim = Route::Direct(([192, 0, 2, 1], 53).into());
    let probe = Message::Probe { token: 7, replies_to: 1, seen: None, is_full: false };
    let relay = &mut world.sites[RELAY].paths;
    relay.receive(1, victim, probe.clone(), Millis(5_000));
    (1..=4).for_each(|tick| relay.tick(Millis(5_000 + tick * TICK.0)));
    let replies = relay.take_outgoing().into_iter().filter(|it| it.route == victim);
    assert_eq!(replies.map(|it| it.message.encode().len()).sum::<usize>(), probe.encode().len());
    assert_eq!(world.route(RELAY, 1), before);
}

#[test]
fn random_bytes_only_decode_to_messages_that_round_trip() {
    let mut random = IdGenerator::new(50);
    let mut decoded = 0;
    for _ in 0..50_000 {
        let length = random.random_below(80);
        let byte = |_| [0, 0, 1, 2, 127, 255][random.random_below(6) as usize];
        let bytes: Vec<u8> = (0..length).map(byte).collect();
        if let Some(message) = Message::decode(&bytes) {
            assert_eq!(Message::decode(&message.encode()), Some(message));
            decoded += 1;
        }
    }
    assert!(decoded > 1_000);
}

#[test]
fn a_path_that_begins_to_drop_large_packets_is_left_within_three_seconds() {
    for delay in [0, 400, 800, 1_200] {
        let mut world = World::new(Nat::Home, Nat::Home);
        world.run(5_000 + delay);
        assert!(world.are_direct());
        world.drops_full_probes_between_sites = true;
        world.run(3_000);
        assert_eq!([world.route(1, 2), world.route(2, 1)], [Some(Route::Relay(0)); 2]);
    }
}

#[test]
fn a_peer_cannot_claim_an_address_by_guessing_tokens() {
    let mut world = World::new(Nat::Home, Nat::Home);
    world.run(5_000);
    let own = world.route(RELAY, 1).unwrap();
    let victim = SocketAddr::new(world.sites[2].public, PORT);
    let relay = &mut world.sites[RELAY].paths;
    let now = Millis(5_000);
    let probe = |token, replies_to| Message::Probe { token, replies_to, seen: None, is_full: true };
    relay.receive(1, Route::Direct(([192, 0, 2, 9], 9).into()), probe(1, 0), now);
    let Some(Message::Probe { token, .. }) = relay.take_outgoing().pop().map(|it| it.message)
    else {
        panic!("the probe got no reply");
    };
    let offer = Message::Offer { addresses: vec![victim], is_open: true, has_udp: true };
    relay.receive(1, own, offer, now);
    for step in 1..100 {
        relay.receive(1, own, probe(0, token.wrapping_add(step)), now);
    }
    assert_eq!(relay.senders(now).filter(|it| it.0 == victim).collect::<Vec<_>>(), [(victim, 2)]);
}

#[test]
fn a_flood_of_offers_causes_a_bounded_rate_of_probes() {
    let mut world = World::new(Nat::Home, Nat::Home);
    world.run(5_000);
    let own = world.route(RELAY, 1).unwrap();
    let relay = &mut world.sites[RELAY].paths;
    for step in 0..1_000_u16 {
        let now = Millis(5_000 + u64::from(step) * 10);
        let addresses = (0..8).map(|host| ([192, 0, 2, host], step + 1).into()).collect();
        relay.receive(1, own, Message::Offer { addresses, is_open: true, has_udp: true }, now);
        if now.0.is_multiple_of(TICK.0) {
            relay.tick(now);
        }
    }
    let is_offered = |route| matches!(route, Route::Direct(to) if to.port() != PORT);
    let sent = relay.take_outgoing().iter().filter(|it| is_offered(it.route)).count();
    assert!((1..=500).contains(&sent), "{sent} in ten seconds");
}

#[test]
fn a_peer_with_only_the_other_address_family_is_not_blamed_on_nat() {
    let mut world = World::new(Nat::Home, Nat::Random);
    world.run(5_000);
    let addresses = vec!["[2001:db8::2]:2377".parse().unwrap()];
    let offer = Message::Offer { addresses, is_open: false, has_udp: true };
    let paths = &mut world.sites[1].paths;
    paths.receive(2, Route::Relay(0), offer, Millis(5_000));
    assert_eq!(paths.statuses(Millis(5_000))[1].obstacle, Some(Obstacle::Family));
}
