//! Tests the path monitor and measurements with a simulated clock.

use std::hash::{DefaultHasher, Hash, Hasher};

use base::Id;
use types::PathCheck;

use super::*;

fn scope(network: u128) -> NamespaceId {
    NamespaceId::Overlay(network_id(network))
}

fn network_id(network: u128) -> NetworkId {
    NetworkId(Id::from_u128(network).unwrap())
}

fn peers(numbers: impl IntoIterator<Item = u32>) -> Arc<NetworkPeers> {
    peers_on(9, numbers)
}

fn peers_on(network: u128, numbers: impl IntoIterator<Item = u32>) -> Arc<NetworkPeers> {
    let peer = |number: u32| {
        let node = NodeId(Id::from_u128(u128::from(number)).unwrap());
        (
            number,
            ProbePeer { node, mtu: 1450, is_in_use: true, uses_far_device: false, is_far: false },
        )
    };
    let network = network_id(network);
    let peers = numbers.into_iter().map(peer).collect();
    Arc::new(NetworkPeers { network, mtu: 1450, is_encrypted: false, peers })
}

/// Runs the monitor between two times. `answers` decides which probes get a reply.
fn run(
    watch: &mut PathMonitor,
    from: u64,
    to: u64,
    mut answers: impl FnMut(&Probe) -> bool,
) -> Vec<Probe> {
    let mut all = Vec::new();
    for now in (from..to).step_by(TICK.0 as usize) {
        for probe in watch.next(Millis(now)) {
            if answers(&probe) {
                watch.record_reply(probe.scope, probe.number, probe.size);
            }
            all.push(probe);
        }
    }
    all
}

#[test]
fn each_peer_is_watched_on_one_network_once_a_second() {
    let mut watch = PathMonitor::default();
    let all = AllPeers::from([
        (NamespaceId::Mesh, peers(1..=3)),
        (scope(1), peers([2, 3, 4])),
        (scope(2), peers([4])),
    ]);
    watch.set_peers(&all);
    assert_eq!(watch.watched(), 4);
    let requested = run(&mut watch, 0, 10_000, |_| true);
    for (number, scope) in
        [(1, NamespaceId::Mesh), (2, NamespaceId::Mesh), (3, NamespaceId::Mesh), (4, scope(1))]
    {
        let small = requested.iter().filter(|p| p.number == number && p.size == SMALL_BYTES);
        let (watched, surveyed): (Vec<&Probe>, Vec<&Probe>) = small.partition(|p| p.scope == scope);
        assert!((9..=11).contains(&watched.len()), "{number}: {}", watched.len());
        assert!(surveyed.len() <= 2, "{number}: {surveyed:?}");
    }
    // The other paths are probed within their period.
    let requested = run(&mut watch, 10_000, 75_000, |_| true);
    let probed: BTreeSet<PathKey> = requested.iter().map(|p| (p.scope, p.number)).collect();
    assert_eq!(probed.len(), 7);
    assert!(watch.bad_paths(Millis(75_000)).is_empty());
}

#[test]
fn full_size_probes_are_sent_once_for_each_peer_transport_and_mtu() {
    for networks in [3, 90] {
        let mut all: AllPeers = (1..=networks).map(|n| (scope(n), peers_on(n, [1, 2]))).collect();
        Arc::make_mut(all.get_mut(&scope(2)).unwrap()).is_encrypted = true;
        Arc::make_mut(all.get_mut(&scope(3)).unwrap()).peers.get_mut(&1).unwrap().mtu = 1_200;
        let mut watch = PathMonitor::default();
        watch.set_peers(&all);

        let probes = run(&mut watch, 0, 65_000, |_| true);
        let full = probes.iter().filter(|probe| probe.size > SMALL_BYTES);
        let paths: BTreeSet<PathKey> = full.map(|probe| (probe.scope, probe.number)).collect();
        assert_eq!(paths.len(), 5, "{networks} networks: {paths:?}");
    }
}

#[test]
fn a_thousand_peers_on_many_networks_cost_a_bounded_number_of_probes() {
    let mut watch = PathMonitor::default();
    let mut all = AllPeers::from([(NamespaceId::Mesh, peers(1..=1_000))]);
    for network in 1..=40 {
        all.insert(scope(network), peers(1..=1_000));
    }
    watch.set_peers(&all);
    let requested = run(&mut watch, 0, 60_000, |_| true);
    assert!(requested.len() <= 60 * 251, "{}", requested.len());
    let watched: BTreeSet<u32> =
        requested.iter().filter(|p| p.scope == NamespaceId::Mesh).map(|p| p.number).collect();
    assert_eq!(watched.len(), 1_000);
    // The rate is the same when no peer replies.
    let requested = run(&mut watch, 60_000, 120_000, |_| false);
    assert!(requested.len() <= 60 * 350, "{}", requested.len());
    watch.set_alert(true);
    let requested = run(&mut watch, 120_000, 180_000, |_| false);
    assert!(requested.len() <= 60 * 650, "{}", requested.len());
    assert!(watch.bad_paths(Millis(180_000)).len() <= BAD_PATHS_MAX);
}

#[test]
fn a_peer_that_does_not_answer_is_silent_after_a_few_seconds_and_no_longer_once_it_does() {
    let mut watch = PathMonitor::default();
    watch.set_peers(&AllPeers::from([(NamespaceId::Mesh, peers(1..=3)), (scope(1), peers(1..=3))]));
    run(&mut watch, 0, 5_000, |_| true);
    let period = Millis::from_secs(3);
    run(&mut watch, 5_000, 7_900, |probe| probe.number != 2);
    assert!(watch.silent(Millis(7_900), period).is_empty());
    run(&mut watch, 7_900, 9_500, |probe| probe.number != 2);
    assert_eq!(watch.silent(Millis(9_500), period), BTreeSet::from([(2, false)]));
    run(&mut watch, 9_500, 90_000, |probe| probe.number != 2);
    let bad = watch.bad_paths(Millis(90_000));
    assert_eq!(bad.len(), 1, "one path says it all: {bad:?}");
    assert_eq!((bad[0].network, bad[0].problem), (network_id(9), PathProblem::Silent));
    run(&mut watch, 90_000, 92_000, |_| true);
    assert!(watch.silent(Millis(92_000), period).is_empty());
    run(&mut watch, 92_000, 100_000, |_| true);
    assert!(watch.bad_paths(Millis(100_000)).is_empty());
}

fn idle_mesh(count: u32, in_use: &[u32]) -> AllPeers {
    let mut mesh = NetworkPeers::clone(&peers(1..=count));
    mesh.peers.iter_mut().for_each(|(number, peer)| peer.is_in_use = in_use.contains(number));
    AllPeers::from([(NamespaceId::Mesh, Arc::new(mesh))])
}

/// Like [`run`], but only wakes the monitor when it asks for it. Returns how often that was.
fn run_paced(watch: &mut PathMonitor, from: u64, to: u64, silent: u32) -> (Vec<Probe>, usize) {
    let mut all = Vec::new();
    let mut wakeups = 0;
    let mut now = from;
    while now < to {
        all.extend(run(watch, now, now + 1, |probe| probe.number != silent));
        wakeups += 1;
        now += watch.pause().unwrap().0;
    }
    (all, wakeups)
}

#[test]
fn idle_peers_are_probed_when_they_appear_and_then_less_often_the_more_there_are() {
    assert_eq!(PathMonitor::default().pause(), None);
    for (count, probes) in [(2, 150), (100, 12), (1_000, 10)] {
        let mut watch = PathMonitor::default();
        watch.set_peers(&idle_mesh(count, &[]));
        let (first, _) = run_paced(&mut watch, 0, 30_000, 0);
        let probed: BTreeSet<u32> = first.iter().map(|probe| probe.number).collect();
        assert_eq!(probed.len(), count as usize);
        let (later, wakeups) = run_paced(&mut watch, 30_000, 630_000, 0);
        assert!(later.len().abs_diff(probes) <= 1 && wakeups <= probes + 1, "{count}: {later:?}");
    }
}

#[test]
fn an_idle_peer_that_stops_answering_is_reported_until_it_answers() {
    let mut watch = PathMonitor::default();
    watch.set_peers(&idle_mesh(3, &[]));
    run_paced(&mut watch, 0, 10_000, 0);
    run_paced(&mut watch, 10_000, 30_000, 2);
    let bad = watch.bad_paths(Millis(30_000));
    assert_eq!(bad.iter().map(|path| path.problem).collect::<Vec<_>>(), [PathProblem::Silent]);
    run_paced(&mut watch, 30_000, 32_000, 0);
    assert!(watch.bad_paths(Millis(32_000)).is_empty());
}

#[test]
fn a_peer_is_watched_from_its_first_task_and_is_then_silent_within_five_seconds() {
    let mut watch = PathMonitor::default();
    watch.set_peers(&idle_mesh(98, &[]));
    run_paced(&mut watch, 0, 10_000, 0);
    watch.set_peers(&idle_mesh(98, &[7]));
    assert_eq!(watch.watched(), 1);
    run_paced(&mut watch, 10_000, 14_500, 7);
    assert_eq!(watch.silent(Millis(14_500), Millis::from_secs(3)), BTreeSet::from([(7, false)]));
}

#[test]
fn one_lost_packet_in_ten_is_no_silence() {
    let mut watch = PathMonitor::default();
    watch.set_peers(&AllPeers::from([(NamespaceId::Mesh, peers(1..=20))]));
    let mut count = 0;
    for from in (0..120_000).step_by(1_000) {
        run(&mut watch, from, from + 1_000, |_| {
            count += 1;
            count % 10 != 0
        });
        assert!(watch.silent(Millis(from + 1_000), Millis::from_secs(3)).is_empty());
    }
}

#[test]
fn a_network_whose_packets_are_dropped_is_bad_though_the_peer_lives() {
    let mut watch = PathMonitor::default();
    watch.set_peers(&AllPeers::from([
        (NamespaceId::Mesh, peers([1, 2])),
        (scope(1), peers_on(1, [1, 2])),
    ]));
    let lives = |probe: &Probe| probe.scope == NamespaceId::Mesh || probe.number == 1;
    run(&mut watch, 0, 80_000, lives);
    let bad = watch.bad_paths(Millis(80_000));
    assert_eq!(bad.len(), 1, "{bad:?}");
    assert_eq!((bad[0].network, bad[0].problem), (network_id(1), PathProblem::NetworkSilent));
}

#[test]
fn large_packets_that_do_not_come_back_are_named_by_their_size() {
    let mut watch = PathMonitor::default();
    watch.set_peers(&AllPeers::from([(NamespaceId::Mesh, peers([1, 2]))]));
    run(&mut watch, 0, 80_000, |probe| probe.size < 1_400 || probe.number == 1);
    let bad = watch.bad_paths(Millis(80_000));
    assert_eq!(bad.len(), 1, "{bad:?}");
    assert_eq!(bad[0].problem, PathProblem::TooLarge(1450));
    assert!(watch.silent(Millis(80_000), Millis::from_secs(3)).is_empty());
}

#[test]
fn a_reboot_is_never_mistaken_for_a_wrong_mtu() {
    for (start, length) in (10_000..14_000).step_by(100).zip((3_000..).step_by(300)) {
        let mut watch = PathMonitor::default();
        watch.set_peers(&AllPeers::from([
            (NamespaceId::Mesh, peers(1..=3)),
            (scope(1), peers([2])),
        ]));
        for now in (0..40_000).step_by(100) {
            let is_off = (start..start + length).contains(&now);
            run(&mut watch, now, now + 1, |probe| probe.number != 2 || !is_off);
            let bad = watch.bad_paths(Millis(now));
            let is_too_large = |it: &BadPath| matches!(it.problem, PathProblem::TooLarge(_));
            assert!(!bad.iter().any(is_too_large), "{start}: {bad:?}");
        }
    }
}

#[test]
fn a_blocked_tunnel_is_noticed_although_plain_networks_work() {
    let encrypted = NetworkPeers { is_encrypted: true, ..NetworkPeers::clone(&peers_on(1, [2])) };
    let mut watch = PathMonitor::default();
    watch.set_peers(&[(NamespaceId::Mesh, peers(1..=3)), (scope(1), Arc::new(encrypted))].into());

    run(&mut watch, 0, 4_500, |probe| probe.scope == NamespaceId::Mesh);
    assert_eq!(watch.silent(Millis(4_500), Millis::from_secs(3)), BTreeSet::from([(2, true)]));
    let bad = watch.bad_paths(Millis(7_000));
    assert_eq!(bad.iter().map(|it| it.network).collect::<Vec<_>>(), [network_id(1)]);

    // The managers can't tell from one transport whether the other works, so both are reported.
    run(&mut watch, 4_500, 14_000, |probe| probe.number != 2);
    let bad = watch.bad_paths(Millis(14_000));
    assert_eq!(bad.iter().map(|it| it.problem).collect::<Vec<_>>(), [PathProblem::Silent; 2]);
}

#[test]
fn removed_peers_are_no_longer_probed() {
    let mut watch = PathMonitor::default();
    watch.set_peers(&AllPeers::from([(NamespaceId::Mesh, peers([1, 2]))]));
    run(&mut watch, 0, 80_000, |_| false);
    watch.set_peers(&AllPeers::from([(NamespaceId::Mesh, peers([1]))]));
    let requested = run(&mut watch, 80_000, 90_000, |_| false);
    assert!(!requested.is_empty() && requested.iter().all(|probe| probe.number == 1));
    watch.set_peers(&AllPeers::new());
    assert!(run(&mut watch, 90_000, 95_000, |_| false).is_empty());
    assert!(watch.bad_paths(Millis(95_000)).is_empty());
}

/// Measures paths, of which those in `largest` pass packets only up to a size.
fn measured(largest: &[(u32, u32)], lost: impl Fn(usize) -> bool) -> BTreeMap<u32, PathCheck> {
    let largest: BTreeMap<u32, u32> = largest.iter().copied().collect();
    let mut measure = PathMeasurement::new(&peers(largest.keys().copied()));
    let mut now = 0;
    let mut count = 0;
    while let Some(requested) = measure.next(Millis(now)) {
        for (number, size) in requested {
            count += 1;
            if size <= largest[&number] && !lost(count) {
                measure.record_reply(number, size, 200);
            }
        }
        now += 20;
        assert!(now < 15_000, "it ends");
    }
    largest.into_keys().zip(measure.results()).collect()
}

#[test]
fn a_measurement_finds_the_largest_size_to_the_byte() {
    let paths = [(1, 9_000), (2, 1_400), (3, 1_399), (4, 73), (5, 72), (6, 0), (7, 1_449)];
    let found = measured(&paths, |_| false);
    for (number, largest) in paths {
        assert_eq!(found[&number].measured_mtu, largest.min(1_450), "{number}");
    }
    assert_eq!((found[&6].loss_percent(), found[&6].round_trip_us), (100, 0));
    assert_eq!((found[&1].loss_percent(), found[&1].round_trip_us), (0, 200));
}

#[test]
fn a_measurement_counts_what_is_lost() {
    let found = measured(&[(1, 1_450)], |count| count % 5 == 0);
    assert!((10..=30).contains(&found[&1].loss_percent()), "{:?}", found[&1]);
    assert_eq!(found[&1].measured_mtu, 1_450);
}

#[test]
fn random_loss_does_not_lower_the_measured_mtu() {
    let paths: Vec<(u32, u32)> = (1..=10).map(|number| (number, 1_390 + 6 * number)).collect();
    for (seed, loss) in (0..300_u64).zip([10, 30, 50].into_iter().cycle()) {
        let found = measured(&paths, |count| {
            let mut hasher = DefaultHasher::new();
            (seed, count).hash(&mut hasher);
            hasher.finish() % 100 < loss
        });
        for (number, largest) in &paths {
            assert_eq!(found[number].measured_mtu, *largest, "{loss} % with seed {seed}");
        }
    }
}

#[test]
fn the_first_packets_between_two_hosts_are_not_counted() {
    let found = measured(&[(1, 1_450), (2, 1_450)], |count| count <= 2);
    assert!(found.values().all(|path| path.loss_percent() == 0 && path.measured_mtu == 1_450));
}

#[test]
fn a_measurement_of_very_many_peers_ends_within_seconds() {
    let all: Vec<(u32, u32)> = (1..=1_000).map(|number| (number, 1_450)).collect();
    let found = measured(&all, |_| false);
    assert!(found.values().all(|path| path.sent >= 4 && path.answered == path.sent));
}

#[test]
fn slow_replies_from_another_site_are_not_counted_as_lost() {
    let mut far = Arc::unwrap_or_clone(peers([1]));
    far.peers.values_mut().for_each(|peer| peer.is_far = true);
    let mut measure = PathMeasurement::new(&far);
    let mut flying = Vec::new();
    let mut now = 0;
    while let Some(requested) = measure.next(Millis(now)) {
        flying.extend(requested.into_iter().map(|(_, size)| (now + 1_500, size)));
        now += 20;
        for (_, size) in flying.extract_if(.., |(due, _)| *due <= now) {
            measure.record_reply(1, size, 1_500_000);
        }
    }
    let found = &measure.results()[0];
    assert_eq!((found.loss_percent(), found.measured_mtu), (0, 1_450));
}

#[test]
fn a_measurement_does_not_overflow_the_queue_of_a_busy_relay() {
    let mut far = Arc::unwrap_or_clone(peers([1, 2]));
    far.peers.values_mut().for_each(|peer| peer.is_far = true);
    let mut measure = PathMeasurement::new(&far);

    // The relay holds 64 packets, and only gets the CPU twice a second.
    let mut queue = Vec::new();
    let mut now = 0_u64;
    while let Some(requested) = measure.next(Millis(now)) {
        queue.extend(requested);
        queue.truncate(64);
        now += 20;
        if now.is_multiple_of(500) {
            queue.drain(..).for_each(|(number, size)| measure.record_reply(number, size, 200));
        }
    }

    let counts: Vec<_> = measure.results().iter().map(|it| (it.sent, it.answered)).collect();
    assert_eq!(counts, [(50, 50); 2]);
}
