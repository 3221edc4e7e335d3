//! Measures the largest responses of the Docker API: the lists of all services and all tasks.
//!
//! Shoal and Docker get the same services, and the same client queries both on their sockets.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, bail, ensure};
use docker_api::{Body, HttpConnection};
use http::Request;
use http_body_util::BodyExt as _;
use integration::{IMAGE, joined};
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::net::UnixStream;

use crate::client::ApiClient;
use crate::docker::Docker;
use crate::figure::{Figure, median};
use crate::memory::memory_mib;

const SERVICES: usize = 10_000;
/// As many as fit into Docker's response, which is limited to 32 MiB
/// (`defaultRecvSizeForListResponse`).
const REPLICAS: usize = 2;
/// The total for the run without Docker, including the tasks created before.
const TASKS: usize = 100_000;
/// The number of services that add those tasks.
const LARGE_SERVICES: usize = 8;
const CALLERS: usize = 16;
/// For all tasks to be created.
const TIMEOUT: Duration = Duration::from_secs(600);

struct Daemon {
    socket: PathBuf,
    pid: u32,
}

/// The cost of reading one list.
#[derive(Clone, Copy)]
struct ListCost {
    ms: f64,
    /// Peak resident memory of the daemon meanwhile, in MiB.
    mib: f64,
}

/// Measures both list requests, and Docker's too if it is installed.
///
/// # Errors
/// Fails if Shoal cannot be measured. A peer that cannot be measured is skipped with a reason.
pub async fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = joined(1, 0)?;
    let ours = Daemon { socket: lab.host(1).socket(), pid: lab.host(1).pid()? };
    ours.fill("small", SERVICES, REPLICAS).await?;
    let docker = peer(lab.folder()).await;
    let docker = docker.inspect_err(|reason| println!("api: no peer: {reason:#}")).ok();
    let peer = docker.as_ref().map(|(_, requested)| requested);
    let mut figures = Vec::new();
    for (list, count) in [("services", SERVICES), ("tasks", SERVICES * REPLICAS)] {
        figures.extend(compare(&ours, peer, list, count, rounds).await?);
    }
    drop(docker);
    ours.fill("large", LARGE_SERVICES, (TASKS - SERVICES * REPLICAS) / LARGE_SERVICES).await?;
    figures.extend(compare(&ours, None, "tasks", TASKS, rounds).await?);
    Ok(figures)
}

async fn peer(archives: &Path) -> Result<(Docker, Daemon)> {
    let docker = Docker::start(archives)?;
    let requested = Daemon { socket: docker.folder().join("docker.sock"), pid: docker.pid()? };
    requested.fill("small", SERVICES, REPLICAS).await?;
    Ok((docker, requested))
}

async fn compare(
    ours: &Daemon,
    peer: Option<&Daemon>,
    list: &str,
    count: usize,
    rounds: usize,
) -> Result<Vec<Figure>> {
    let mut own = Vec::new();
    let mut peers = Vec::new();
    for _ in 0..rounds {
        own.push(ours.read(list).await?);
        if let Some(peer) = peer {
            peers.push(peer.read(list).await?);
        }
    }
    let figure = |what: &str, unit, value: fn(&ListCost) -> f64| {
        let of = |reads: &[ListCost]| median(&reads.iter().map(value).collect::<Vec<_>>());
        let name = format!("GET /{list} with {count}{what}");
        let peer = (!peers.is_empty()).then(|| (of(&peers), "docker"));
        Figure { name, unit, ours: of(&own), peer, rounds }
    };
    let memory = figure(", peak memory", "MiB", |read| read.mib);
    Ok(vec![figure("", "ms", |read| read.ms), memory])
}

impl Daemon {
    async fn open(&self) -> Result<HttpConnection> {
        let stream = UnixStream::connect(&self.socket).await;
        let stream = stream
            .with_context(|| format!("cannot send a request to {}", self.socket.display()))?;
        Ok(HttpConnection::open(stream).await?)
    }

    /// Creates services whose tasks stay pending, because no node meets their constraints.
    async fn fill(&self, name: &str, services: usize, replicas: usize) -> Result<()> {
        let before = self.tasks().await?;
        let create = |caller: usize| async move {
            let mut client = ApiClient::connect(&self.socket).await?;
            for number in (caller..services).step_by(CALLERS) {
                let spec = json!({
                    "Name": format!("{name}-{number}"),
                    "Labels": { "com.example.team": "web", "com.example.tier": "front" },
                    "TaskTemplate": {
                        "ContainerSpec": { "Image": IMAGE, "Env": ["MODE=production"] },
                        "Placement": { "Constraints": ["node.labels.rack==none"] },
                    },
                    "Mode": { "Replicated": { "Replicas": replicas } },
                });
                client.post("services/create", &spec).await?;
            }
            Ok::<_, anyhow::Error>(())
        };
        futures::future::try_join_all((0..CALLERS).map(create)).await?;
        let started = Instant::now();
        while self.tasks().await? < before + services * replicas {
            if started.elapsed() > TIMEOUT {
                bail!("not all tasks were created within {} s", TIMEOUT.as_secs());
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    async fn tasks(&self) -> Result<usize> {
        let body = self.list("tasks").await?.collect().await.map_err(Error::from_boxed)?.to_bytes();
        Ok(serde_json::from_slice::<Vec<IgnoredAny>>(&body)?.len())
    }

    async fn list(&self, list: &str) -> Result<Body> {
        let request = Request::get(format!("/v1.41/{list}")).body(Body::default())?;
        let answer = self.open().await?.send(request).await.map_err(|unsent| unsent.error)?;
        let status = answer.status();
        ensure!(status.is_success(), "GET /{list}: {status}");
        Ok(answer.into_body())
    }

    async fn read(&self, list: &str) -> Result<ListCost> {
        // Sets the peak back to what is resident now (proc(5), clear_refs).
        fs::write(format!("/proc/{}/clear_refs", self.pid), "5")?;
        let started = Instant::now();
        let mut body = self.list(list).await?;
        while let Some(frame) = body.frame().await {
            frame.map_err(Error::from_boxed)?;
        }
        let ms = started.elapsed().as_secs_f64() * 1e3;
        Ok(ListCost { ms, mib: memory_mib(self.pid, "status", "VmHWM:")? })
    }
}
