//! Partitions, blocked protocols, lost firewall rules and slow links.

use anyhow::{Result, ensure};
use integration::MACHINE_MOUNT;

use super::Cost::MaxLoss;
use super::Event;
use crate::checks::{expect_effect, recover};
use crate::plan::Shape;
use crate::world::World;

pub(super) const EVENTS: &[Event] = &[
    Event::new("primary-is-cut-off", primary_is_cut_off).only(Shape::has_workers).costs(MaxLoss),
    Event::new("primary-misses-leader", primary_misses_leader)
        .only(Shape::has_spare_managers)
        .costs(MaxLoss),
    Event::new("primary-reaches-only-standby", primary_reaches_only_standby)
        .only(Shape::has_workers)
        .costs(MaxLoss),
    Event::new("leader-is-deaf", leader_is_deaf).only(Shape::has_spare_managers).costs(MaxLoss),
    Event::new("firewall-is-flushed", firewall_is_flushed),
    Event::new("node-gets-no-udp", node_gets_no_udp).only(Shape::has_workers),
    Event::new("router-blocks-udp", router_blocks_udp).only(Shape::has_nat),
    Event::new("home-is-offline", home_is_offline).only(Shape::has_nat).costs(MaxLoss),
    Event::new("move-over-slow-uplink", move_over_slow_uplink).only(Shape::has_nat),
];

const UDP: &str = "ip protocol udp";

/// The client still reaches the primary, which keeps confirming writes until its lease expires.
fn primary_is_cut_off(world: &World) -> Result<()> {
    let primary = world.dispensable_primary()?;
    let _cut = world.block(primary, world.nodes())?;
    world.pause(22)
}

fn primary_misses_leader(world: &World) -> Result<()> {
    let leader = world.leader()?;
    let _cut = world.block(world.place_database(|node| node != leader)?, [leader])?;
    world.pause(35)
}

fn primary_reaches_only_standby(world: &World) -> Result<()> {
    let primary = world.dispensable_primary()?;
    let standby = world.standby()?;
    let _cut = world.block(primary, world.nodes().filter(|node| *node != standby))?;
    world.pause(45)
}

fn leader_is_deaf(world: &World) -> Result<()> {
    let _cut = world.block(world.leader()?, world.nodes())?;
    world.pause(25)
}

/// Of two ports, only the one whose list admits the client may ever accept its connections.
fn firewall_is_flushed(world: &World) -> Result<()> {
    let node = world.any_node(|node| !node.is_at_home())?;
    let ports = "-p 9001:80 -p 9002:80 --port-allow 203.0.113.1 -l shoal.port-allow.9002=anyone";
    let server = "--stop-signal KILL shop/base /usr/bin/python3 -m http.server 80";
    world.run(&format!("service create -q --name listed {ports} {MACHINE_MOUNT} {server}"))?;

    let reaches = |port: u16| -> Result<bool> {
        let url = format!("http://{}:{port}/", node.address());
        Ok(world.lab.client().inside("curl", &["-sfm1", &url])?.code == 0)
    };
    node.host().inside("nft", &["flush ruleset"])?.ok()?;
    let mut has_leaked = false;
    world.retry(60, || {
        let is_back = reaches(9002)?;
        has_leaked |= reaches(9001)?;
        ensure!(is_back, "{node} doesn't serve its open port");
        Ok(())
    })?;
    expect_effect(!has_leaked, "a client that isn't on a port's list has reached it")?;
    world.run("service rm listed").map(drop)
}

fn node_gets_no_udp(world: &World) -> Result<()> {
    let _blocked = world.drop_packets(world.any_node(|_| true)?.host(), UDP)?;
    world.pause(40)
}

fn router_blocks_udp(world: &World) -> Result<()> {
    let _blocked = world.drop_packets(world.router(), UDP)?;
    world.pause(15)?;
    recover(world)
}

fn home_is_offline(world: &World) -> Result<()> {
    let is_at_home = world.random_below(2) == 0;
    world.place_database(|node| node.is_at_home() == is_at_home)?;
    let _offline = world.drop_packets(world.router(), "")?;
    world.pause(45)
}

fn move_over_slow_uplink(world: &World) -> Result<()> {
    world.place_database(|node| node.is_at_home())?;
    let _slow = world.limit_uplink("4mbit")?;
    world.place_database(|node| !node.is_at_home()).map(drop)
}
