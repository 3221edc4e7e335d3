//! Keeps calling the ports that must stay closed to a client, while the cluster changes.

use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::model::{CallerKind, is_admitted};
use super::probe::{Flow, Protocol};
use super::scenario::{NODES, Scenario};

const PATIENCE: Duration = Duration::from_millis(50);

/// Runs `change`, and fails if a client got through that neither scenario admits.
pub(super) fn watch<T>(
    netns: PathBuf,
    scenarios: [&Scenario; 2],
    change: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let is_over = AtomicBool::new(false);
    let intrude = |node: usize| {
        testkit::netns::move_thread(File::open(&netns)?)?;
        let calls = forbidden_calls(scenarios, node);
        for (client, to) in calls.iter().cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
            let flow = Flow::open(Protocol::Tcp, client, *to, PATIENCE);
            let response = flow.and_then(|flow| flow.echo("x"));
            ensure!(response.is_err(), "{client:?} has reached {to}: {response:?}");
            std::thread::sleep(PATIENCE);
        }
        Ok(())
    };

    std::thread::scope(|scope| {
        let intruders = NODES.map(|node| scope.spawn(move || intrude(node)));
        let result = change();
        is_over.store(true, Ordering::Relaxed);
        intruders.into_iter().try_for_each(|thread| thread.join().unwrap())?;
        result
    })
}

fn forbidden_calls(scenarios: [&Scenario; 2], node: usize) -> Vec<(CallerKind, SocketAddr)> {
    let Scenario { underlay, services, .. } = scenarios[0];
    let mut calls = Vec::new();
    for (index, service) in services.iter().enumerate() {
        for client in underlay.clients() {
            let caller = CallerKind::Client(client);
            if scenarios.iter().all(|it| is_admitted(it, index, node, &caller) == Some(false)) {
                let all = underlay.addresses_of(node).into_iter();
                let all = all.filter(|address| address.is_ipv4() == client.is_ipv4());
                calls
                    .extend(all.map(|ip| (caller.clone(), SocketAddr::new(ip, service.published))));
            }
        }
    }
    calls
}
