//! Tests overlays and the routing mesh on networks that a seed generates.
//!
//! After each event, every caller tries every destination, and a model says who must respond.
//! `SHOAL_SEEDS=FIRST-LAST` chooses other seeds, and `SHOAL_SHRINK=1` reduces a failing scenario.

mod cluster;
mod flows;
mod intruder;
mod model;
mod probe;
mod scenario;
mod swarm;
mod underlay;

use anyhow::{Context, Result};

use self::cluster::Cluster;
use self::flows::LongFlows;
use self::scenario::{
    Damage, Event, Families, Firewall, List, NetworkChange, Overlay, Ports, Scenario, Service,
    Underlay,
};

#[test]
fn seeds_match_the_model() {
    let seeds = std::env::var("SHOAL_SEEDS").unwrap_or_else(|_| "1-2".to_owned());
    let (first, last) = seeds.split_once('-').unwrap_or((&seeds, &seeds));

    let mut failed = Vec::new();
    for seed in first.parse::<u64>().unwrap()..=last.parse().unwrap() {
        let scenario = Scenario::generate(seed);
        let Err(error) = run(&scenario) else {
            println!("seed {seed} passed");
            continue;
        };

        println!("seed {seed} failed: {scenario:?}\n{error:#}");
        failed.push(seed);
        if std::env::var_os("SHOAL_SHRINK").is_some() {
            println!("seed {seed} shrinks to {:?}", shrink(scenario));
        }
    }
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}

#[test]
fn a_vpn_with_two_uplinks_and_overlapping_clients_matches_the_model() {
    let scenario = Scenario {
        underlay: Underlay {
            families: Families::Both,
            mtus: [1280; 3],
            is_routed: false,
            advertises_second_address: false,
            second_uplink: Some(2),
            has_clients_in_pools: true,
        },
        overlays: [Overlay::Plain, Overlay::Encrypted],
        services: vec![
            Service {
                overlay: 0,
                ports: Ports::Mesh,
                is_dnsrr: false,
                published: 80,
                target: 80,
                list: List::None,
            },
            Service {
                overlay: 1,
                ports: Ports::Host,
                is_dnsrr: true,
                published: 9100,
                target: 80,
                list: List::None,
            },
        ],
        firewalls: [Firewall::None; 2],
        events: vec![
            Event::Update { service: 0, is_start_first: false },
            Event::FailedChangeOfTarget { service: 0 },
            Event::FailedChangeOfNetworks { service: 0, change: NetworkChange::Replace },
            Event::Damage { node: 1, damage: Damage::MacAddress },
            Event::Damage { node: 2, damage: Damage::Forwarding },
        ],
    };
    run(&scenario).unwrap();
}

fn run(scenario: &Scenario) -> Result<()> {
    let mut cluster = Cluster::start(scenario).context("set-up")?;
    let mut world = probe::check_all(&cluster).context("at the start")?;

    for event in &scenario.events {
        let context = || format!("after {event:?}");
        let flows = LongFlows::open(&world, *event).with_context(|| format!("before {event:?}"))?;
        let undo = cluster.apply(*event).with_context(context)?;
        world = probe::check_all(&cluster).with_context(context)?;

        if let Some(command) = undo {
            cluster.undo(&command).with_context(context)?;
            world = probe::check_all(&cluster).with_context(|| format!("after `{command}`"))?;
        }
        flows.check(&world).with_context(context)?;
    }
    cluster.check_status()
}

/// Returns a scenario that still fails, and from which nothing more can be removed.
fn shrink(mut scenario: Scenario) -> Scenario {
    while let Some(simpler) = scenario.simplifications().into_iter().find(|it| run(it).is_err()) {
        scenario = simpler;
    }
    scenario
}
