//! Measures writes through the public APIs of Shoal, Swarm and etcd.
//!
//! Each runs as three processes that store the values, and is alone on the machine while it is
//! measured. Every client has its own connection to the leader's Unix socket. It creates an object
//! of 1 KiB and deletes it again, which are two writes: Swarm can't update a config's data.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::client::ApiClient;
use crate::docker::Docker;
use crate::etcd::{Etcd, EtcdClient};
use crate::figure::{Figure, median};
use crate::production::{cluster_of, leader_of};

const CLIENTS: [usize; 2] = [1, 100];
/// A multiple of three, so that its Base64 form needs no padding.
const VALUE_BYTES: usize = 1_023;

/// # Errors
/// Fails if Shoal cannot be measured. A peer that cannot be measured is skipped with a reason.
pub async fn measure(rounds: usize, time: Duration) -> Result<Vec<Figure>> {
    let load = Load { rounds, time };
    let lab = cluster_of(3, 0)?;
    let ours = load.on_docker_api(&leader_of(&lab)?.socket()).await?;
    for host in lab.hosts() {
        host.stop()?;
    }

    // The first manager of a new swarm is its leader.
    let swarm = async {
        let docker = Docker::cluster_of(3, 0, lab.folder())?;
        load.on_docker_api(&docker.sockets()[0]).await
    };
    let peers = [("Docker Swarm", swarm.await), ("etcd", load.on_etcd().await)];

    let mut figures = Vec::new();
    for (peer, rates) in peers {
        let rates = rates.inspect_err(|reason| println!("writes: no {peer}: {reason:#}")).ok();
        figures.extend(CLIENTS.iter().enumerate().map(|(at, clients)| Figure {
            name: format!("API writes, {clients} clients, 3 members"),
            unit: "1/s",
            ours: ours[at],
            peer: rates.as_ref().map(|rates| (rates[at], peer)),
            rounds,
        }));
    }
    Ok(figures)
}

struct Load {
    rounds: usize,
    time: Duration,
}

impl Load {
    async fn on_docker_api(&self, socket: &Path) -> Result<Vec<f64>> {
        let data = "eHh4".repeat(VALUE_BYTES / 3);
        let write_twice = async |client: &mut ApiClient, name: &str| {
            let id = client.create("configs", &json!({ "Name": name, "Data": data })).await?;
            client.delete(&format!("configs/{id}")).await.map(drop)
        };
        self.rates(async || ApiClient::connect(socket).await, write_twice).await
    }

    async fn on_etcd(&self) -> Result<Vec<f64>> {
        let etcd = Etcd::start()?;
        let leader = etcd.leader().await?;
        let write_twice = async |client: &mut EtcdClient, name: &str| {
            client.put(name, vec![b'x'; VALUE_BYTES]).await?;
            client.delete(name).await
        };
        self.rates(async || EtcdClient::connect(leader).await, write_twice).await
    }

    /// Returns the writes per second for each number of clients.
    async fn rates<C>(
        &self,
        connect: impl AsyncFn() -> Result<C>,
        write_twice: impl AsyncFn(&mut C, &str) -> Result<()>,
    ) -> Result<Vec<f64>> {
        let run_client = async |number: usize| {
            let mut client = connect().await?;
            let name = format!("client-{number}");
            let started = Instant::now();
            let mut writes: usize = 0;
            while started.elapsed() < self.time {
                write_twice(&mut client, &name).await?;
                writes += 2;
            }
            anyhow::Ok(writes)
        };

        ensure!(self.rounds > 0, "--rounds must be at least 1");
        let mut medians = Vec::new();
        for clients in CLIENTS {
            let mut rates = Vec::new();
            for _ in 0..self.rounds {
                let started = Instant::now();
                let writes = futures::future::try_join_all((0..clients).map(&run_client)).await?;
                rates.push(writes.iter().sum::<usize>() as f64 / started.elapsed().as_secs_f64());
            }
            medians.push(median(&rates));
        }
        Ok(medians)
    }
}
