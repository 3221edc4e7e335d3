//! Measures a rolling update, a lost node and a lost leader on Shoal and on Swarm.
//!
//! Both get the same requests through the Docker API, on three managers and two workers with their
//! default timers. A host is lost by cutting its link.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::{IMAGE, Lab};
use serde_json::{Value, json};

use crate::client::ApiClient;
use crate::docker::Docker;
use crate::figure::{Figure, median};
use crate::production::cluster_of;

const MANAGERS: usize = 3;
const WORKERS: usize = 2;
const REPLICAS: usize = 20;
const PARALLELISM: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// A write that was forwarded to the lost leader hangs, so others are started beside it.
const WRITE_PERIOD: Duration = Duration::from_millis(100);

const SCENARIOS: [&str; 3] = [
    "rolling update of 20 replicas, 2 at a time",
    "worker cut off, until its tasks run elsewhere",
    "leader cut off, until the next write",
];

/// # Errors
/// Fails if Shoal cannot be measured. A peer that cannot be measured is skipped with a reason.
pub async fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = cluster_of(MANAGERS, WORKERS)?;
    let sockets = lab.hosts().iter().map(|host| host.socket()).collect();
    let ours = Cluster { lab: &lab, sockets }.run(rounds).await?;
    for host in lab.hosts() {
        host.stop()?;
    }

    let swarm = async {
        let docker = Docker::cluster_of(MANAGERS, WORKERS, lab.folder())?;
        Cluster { lab: docker.lab(), sockets: docker.sockets() }.run(rounds).await
    };
    let swarm = swarm.await.inspect_err(|reason| println!("recovery: no peer: {reason:#}")).ok();

    let figure = |(at, name): (usize, &str)| Figure {
        name: name.to_owned(),
        unit: "s",
        ours: ours[at],
        peer: swarm.map(|times| (times[at], "Docker Swarm")),
        rounds,
    };
    Ok(SCENARIOS.into_iter().enumerate().map(figure).collect())
}

struct Cluster<'a> {
    lab: &'a Lab,
    /// In the order of the lab's hosts.
    sockets: Vec<PathBuf>,
}

impl Cluster<'_> {
    /// Returns the median seconds of each scenario.
    async fn run(&self, rounds: usize) -> Result<[f64; 3]> {
        let mut times: [Vec<f64>; 3] = Default::default();
        let client = async || ApiClient::connect(&self.sockets[0]).await;
        for _ in 0..rounds {
            self.wait_until_healthy().await?;
            client().await?.create("services", &service(0)).await?;
            self.wait_for_replicas(|_| true).await?;

            times[0].push(self.update().await?.as_secs_f64());
            times[1].push(self.lose_worker().await?.as_secs_f64());
            client().await?.delete("services/web").await?;
        }
        for round in 0..rounds {
            self.wait_until_healthy().await?;
            times[2].push(self.lose_leader(round).await?.as_secs_f64());
        }
        self.wait_until_healthy().await?;
        Ok(times.map(|times| median(&times)))
    }

    async fn update(&self) -> Result<Duration> {
        let mut client = ApiClient::connect(&self.sockets[0]).await?;
        let version = client.get("services/web").await?["Version"]["Index"].take();
        let started = Instant::now();
        client.post(&format!("services/web/update?version={version}"), &service(1)).await?;
        self.wait_for_replicas(|task| task["Spec"]["ForceUpdate"] == 1).await?;
        Ok(started.elapsed())
    }

    async fn lose_worker(&self) -> Result<Duration> {
        let host = self.lab.host(MANAGERS + 1);
        let info = ApiClient::connect(&self.sockets[MANAGERS]).await?.get("info").await?;

        let started = Instant::now();
        host.cut()?;
        self.wait_for_replicas(|task| task["NodeID"] != info["Swarm"]["NodeID"]).await?;
        let took = started.elapsed();
        host.reconnect()?;
        Ok(took)
    }

    async fn lose_leader(&self, round: usize) -> Result<Duration> {
        let nodes = self.list("nodes").await?;
        let mut managers = nodes.iter().map(|node| &node["ManagerStatus"]);
        let leader = managers.find(|it| it["Leader"] == true).context("no leader")?;
        let mut addresses = self.lab.hosts().iter().map(|host| format!("{}:2377", host.address()));
        let index = addresses.position(|it| leader["Addr"] == it).context("an unknown leader")?;
        let socket = &self.sockets[(index + 1) % MANAGERS];

        let write = async |attempt: u32| {
            tokio::time::sleep(WRITE_PERIOD * attempt).await;
            let spec = json!({ "Name": format!("write-{round}-{attempt}"), "Data": "eA==" });
            ApiClient::connect(socket).await?.create("configs", &spec).await
        };
        let attempts =
            (0..TIMEOUT.div_duration_f64(WRITE_PERIOD) as u32).map(|it| Box::pin(write(it)));

        let host = &self.lab.hosts()[index];
        host.cut()?;
        let started = Instant::now();
        tokio::time::timeout(TIMEOUT, futures::future::select_ok(attempts)).await??;
        let took = started.elapsed();
        host.reconnect()?;
        Ok(took)
    }

    async fn list(&self, objects: &str) -> Result<Vec<Value>> {
        let list = ApiClient::connect(&self.sockets[0]).await?.get(objects).await?;
        Ok(serde_json::from_value(list)?)
    }

    /// Waits until each replica has a running task that passes `is_wanted`.
    async fn wait_for_replicas(&self, is_wanted: impl Fn(&Value) -> bool) -> Result<()> {
        let is_running = |task: &Value| {
            task["Status"]["State"] == "running" && task["DesiredState"] == "running"
        };
        self.wait_for("tasks", |tasks| {
            tasks.iter().filter(|task| is_running(task) && is_wanted(task)).count() == REPLICAS
        })
        .await
    }

    async fn wait_until_healthy(&self) -> Result<()> {
        let is_healthy = |node: &Value| {
            let manager = &node["ManagerStatus"];
            node["Status"]["State"] == "ready"
                && (manager.is_null() || manager["Reachability"] == "reachable")
        };
        // A lost leader may still be listed as reachable just after it has been reconnected.
        tokio::time::sleep(Duration::from_secs(5)).await;
        self.wait_for("nodes", |nodes| nodes.iter().all(is_healthy)).await?;
        self.wait_for("tasks", <[Value]>::is_empty).await
    }

    async fn wait_for(&self, objects: &str, is_done: impl Fn(&[Value]) -> bool) -> Result<()> {
        let started = Instant::now();
        loop {
            let list = self.list(objects).await;
            if list.as_ref().is_ok_and(|list| is_done(list)) {
                return Ok(());
            }
            ensure!(started.elapsed() < TIMEOUT, "timed out on the {objects}: {:?}", list.err());
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }
}

/// The delays are zero, so that the times show the orchestrator and not the settings.
fn service(version: u32) -> Value {
    json!({
        "Name": "web",
        "TaskTemplate": {
            "ContainerSpec": { "Image": IMAGE },
            "RestartPolicy": { "Condition": "any", "Delay": 0 },
            "ForceUpdate": version,
        },
        "Mode": { "Replicated": { "Replicas": REPLICAS } },
        "UpdateConfig": { "Parallelism": PARALLELISM, "Delay": 0, "Order": "stop-first" },
    })
}
