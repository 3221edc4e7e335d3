//! Holds flows open across an event.
//!
//! A TCP connection must survive unless its task stops or its node's network is damaged. A UDP
//! client that keeps sending from one port must end up at a running task.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use integration::{SHORT, eventually};

use super::model::{CallerKind, Destination, World};
use super::probe::{Flow, Protocol, TIMEOUT, resolve};
use super::scenario::Event;

/// Much slower than the server, so that it is usually the first to send after a change.
const SEND_PERIOD: Duration = Duration::from_millis(400);

pub(super) struct LongFlows(Vec<LongFlow>);

struct LongFlow {
    caller: CallerKind,
    to: Destination,
    flow: Arc<Flow>,
}

impl LongFlows {
    /// The first client and the standalone container call, because they outlive every event.
    pub(super) fn open(world: &World, event: Event) -> Result<Self> {
        let mut flows = Vec::new();
        for caller in [world.callers.first(), world.callers.last()].into_iter().flatten() {
            for to in world.destinations() {
                if world.expect(&caller.kind, to).is_none_or(|it| it.servers.is_empty()) {
                    continue;
                }

                for protocol in surviving_protocols(world, to, event) {
                    let address = resolve(caller, to)?[0];
                    let open = || Flow::open(protocol, &caller.kind, address, SHORT);
                    let flow = Arc::new(testkit::netns::enter(File::open(&caller.netns)?, open)??);
                    if protocol == Protocol::Udp {
                        keep_subscribed(&flow);
                    }
                    flows.push(LongFlow { caller: caller.kind.clone(), to, flow });
                }
            }
        }
        Ok(Self(flows))
    }

    pub(super) fn check(self, world: &World) -> Result<()> {
        for LongFlow { caller, to, flow } in self.0 {
            let servers = world.expect(&caller, to).unwrap_or_default().servers;
            let what = format!("from {caller:?} to {to:?}");
            match &*flow {
                Flow::Tcp(_) => _ = flow.echo("x").context(format!("the TCP connection {what}"))?,
                Flow::Udp(_) if servers.is_empty() => {}
                Flow::Udp(socket) => eventually(&format!("the UDP flow {what}"), SHORT, || {
                    // What has arrived so far says nothing about the present.
                    socket.set_nonblocking(true)?;
                    while socket.recv(&mut [0]).is_ok() {}
                    socket.set_nonblocking(false)?;
                    socket.set_read_timeout(Some(TIMEOUT))?;
                    Ok(servers.contains(&flow.echo("now")?.server))
                })?,
            }
        }
        Ok(())
    }
}

fn surviving_protocols(world: &World, to: Destination, event: Event) -> Vec<Protocol> {
    let Some(service) = world.service_at(to) else { return Vec::new() };
    let is_hit = event.service() == Some(service) || matches!(event, Event::Drain { .. });
    // A client would have to look the name up again, or to use another port.
    let may_move = matches!(to, Destination::Name { .. })
        && (world.scenario.services[service].is_dnsrr
            || matches!(event, Event::Recreate { .. } | Event::ChangeTarget { .. }));

    match event {
        Event::Boot => Vec::new(),
        Event::Damage { .. } => vec![Protocol::Udp],
        _ if is_hit && may_move => Vec::new(),
        _ if is_hit => vec![Protocol::Udp],
        _ => vec![Protocol::Tcp, Protocol::Udp],
    }
}

/// The thread exits once the flow has been dropped.
fn keep_subscribed(flow: &Arc<Flow>) {
    let flow = Arc::downgrade(flow);
    std::thread::spawn(move || {
        while flow.upgrade().map(|flow| flow.send("subscribe")).is_some() {
            std::thread::sleep(SEND_PERIOD);
        }
    });
}
