//! Measures image builds from the command line, compared with dockerd's BuildKit and with buildah.
//!
//! The times for the server alone come from the timestamps in its progress events.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use buildkit::ProgressEvent;
use buildkit::proto::{Exporter, Timestamp};
use integration::{IMAGE as WHOAMI, LONG, Lab, joined};

use crate::containers::{BUSYBOX, IMAGE, create_archive};
use crate::figure::{Figure, median};
use crate::run::engine::{Engine, EngineKind};

/// Medians of `rounds`, a row for each peer.
///
/// # Errors
/// Fails if Shoal cannot be measured. A peer that cannot be measured is skipped with a reason.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    ensure!(rounds > 0, "--rounds must be at least 1");
    let lab = Lab::new(KINDS.len())?;
    let archive = create_archive(lab.folder())?;
    let mut sides = Vec::new();
    let mut figures = Vec::new();
    let figure =
        |name: &str, unit, ours, peer| Figure { name: name.into(), unit, ours, peer, rounds };
    for (kind, host) in KINDS.into_iter().zip(lab.hosts()) {
        let measured = Engine::start(kind, host, &archive).and_then(|engine| {
            if kind == EngineKind::Shoal {
                let own = medians(rounds, host.folder(), |dir| server_round(&engine, dir))?;
                figures.extend(
                    SERVER_CASES
                        .iter()
                        .zip(own)
                        .map(|((name, unit), ours)| figure(name, *unit, ours, None)),
                );
            }
            medians(rounds, host.folder(), |dir| round(&engine, dir))
        });
        match measured {
            Ok(values) => sides.push((kind.name(), values)),
            Err(error) if kind == EngineKind::Shoal => return Err(error),
            Err(reason) => println!("build: no {}: {reason:#}", kind.name()),
        }
    }
    for (at, name) in CASES.iter().enumerate() {
        let mut peers = sides[1..].iter().map(|(peer, values)| (values[at], *peer));
        let rows = [peers.next()].into_iter().chain(peers.map(Some));
        figures.extend(rows.map(|peer| figure(name, "ms", sides[0].1[at], peer)));
    }
    drop(lab);
    figures.push(Figure {
        rounds: 1,
        ..figure("300 MB on six nodes, sent by the builder", "MB", distribution_megabytes()?, None)
    });
    Ok(figures)
}

/// Each round gets a context that no engine has seen.
fn medians<const N: usize>(
    rounds: usize,
    directory: &Path,
    round: impl Fn(&Path) -> Result<[f64; N]>,
) -> Result<[f64; N]> {
    let mut all = Vec::new();
    for _ in 0..rounds {
        let id = buildkit::random_id();
        let dir = directory.join(&id);
        ["steps", "files"].iter().try_for_each(|name| fs::create_dir_all(dir.join(name)))?;
        let steps = format!("RUN [\"{BUSYBOX}\", \"true\", \"{id}\"]\n").repeat(STEPS);
        fs::write(dir.join("steps/Dockerfile"), format!("FROM {IMAGE}\n{steps}"))?;
        fs::write(dir.join("files/Dockerfile"), "FROM scratch\nCOPY . /")?;
        (0..FILES)
            .try_for_each(|at| fs::write(dir.join(format!("files/{at}")), format!("{id:1000}")))?;
        // Otherwise the first build would pay for flushing these files.
        nix::unistd::syncfs(fs::File::open(&dir)?)?;
        all.push(round(&dir)?);
    }
    Ok(std::array::from_fn(|at| median(&Vec::from_iter(all.iter().map(|values| values[at])))))
}

fn round(engine: &Engine, dir: &Path) -> Result<[f64; 4]> {
    let timed = |name: &str| {
        let started = Instant::now();
        engine.build(&dir.join(name)).map(|()| started.elapsed().as_secs_f64() * 1e3)
    };
    let step = timed("steps")? / STEPS as f64;
    let cached = timed("steps")?;
    let first = timed("files")?;
    fs::write(dir.join("files/0"), "changed")?;
    Ok([step, cached, first, timed("files")?])
}

fn server_round(engine: &Engine, dir: &Path) -> Result<[f64; 5]> {
    let runtime = tokio::runtime::Runtime::new()?;
    let build = |name: &str| runtime.block_on(events(&engine.socket(), &dir.join(name)));
    let _ = build("steps")?;
    let cached = build("steps")?;
    let first = build("files")?;
    fs::write(dir.join("files/0"), "changed")?;
    let second = build("files")?;
    let transfer = "load build context";
    let sent_kb = |events: &[ProgressEvent]| {
        let bytes = |event: &ProgressEvent| {
            if let ProgressEvent::Status(status) = event { status.current } else { 0 }
        };
        events.iter().map(bytes).max().unwrap_or(0) as f64 / 1e3
    };
    Ok([
        span_ms(&cached, "")?,
        span_ms(&first, transfer)?,
        span_ms(&second, transfer)?,
        sent_kb(&first),
        sent_kb(&second),
    ])
}

async fn events(socket: &Path, dir: &Path) -> Result<Vec<ProgressEvent>> {
    let mut line =
        docker_api::HttpConnection::open(tokio::net::UnixStream::connect(socket).await?).await?;
    let taken = line.hijack(http::Request::post("/grpc").body(docker_api::Body::default())?).await;
    let (_, stream) = taken.ok().and_then(Result::ok).context("/grpc is refused")?;
    let options = buildkit::client::BuildOptions {
        directories: ["context", "dockerfile"].map(|name| (name.to_owned(), dir.to_owned())).into(),
        exporters: vec![Exporter {
            kind: "moby".into(),
            attrs: [("name".into(), "built".into())].into(),
        }],
        ..<_>::default()
    };
    let mut all = Vec::new();
    buildkit::client::build(Box::new(stream), options, &mut |event| all.push(event)).await?;
    Ok(all)
}

/// From the first start to the last end of the steps with `words` in their name.
fn span_ms(events: &[ProgressEvent], words: &str) -> Result<f64> {
    let stamps = events.iter().flat_map(|event| match event {
        ProgressEvent::Vertex(vertex) if vertex.name.contains(words) => {
            [vertex.started, vertex.completed]
        }
        _ => [None, None],
    });
    let stamps = stamps.flatten().map(Timestamp::ns);
    let (first, last) = stamps.clone().min().zip(stamps.max()).context("no such step")?;
    Ok((last - first) as f64 / 1e6)
}

/// The megabytes that leave the building node until the image runs on six nodes.
fn distribution_megabytes() -> Result<f64> {
    let lab = joined(1, 5)?;
    let builder = lab.host(1);
    let dir = lab.folder().join("context");
    fs::create_dir(&dir)?;
    fs::write(dir.join("Dockerfile"), format!("FROM {WHOAMI}\nCOPY noise /"))?;
    std::io::copy(
        &mut fs::File::open("/dev/urandom")?.take(300_000_000),
        &mut fs::File::create(dir.join("noise"))?,
    )?;
    builder.shoal(&["build", "-q", "-t", "large", &dir.to_string_lossy()])?.ok()?;
    builder
        .shoal(&["service", "create", "-d", "--name", "large", "--mode", "global", "large"])?
        .ok()?;
    builder.wait_for_running("large", 6, LONG)?;
    let links = builder.inside("ip", &["-j", "-s", "link", "show", "eth0"])?.json()?;
    Ok(links[0]["stats64"]["tx"]["bytes"].as_f64().context("no counter")? / 1e6)
}

const KINDS: [EngineKind; 3] = [EngineKind::Shoal, EngineKind::Docker, EngineKind::Buildah];
const STEPS: usize = 20;
const FILES: usize = 10_000;
const CASES: [&str; 4] = [
    "build: one RUN true step",
    "build: fully cached",
    "COPY of 10,000 files",
    "build: COPY of 10,000 files, one changed",
];
const SERVER_CASES: [(&str, &str); 5] = [
    ("all cached, the server alone", "ms"),
    ("10,000 files, first transfer", "ms"),
    ("10,000 files, one changed", "ms"),
    ("10,000 files, first transfer, size", "kB"),
    ("10,000 files, one changed, size", "kB"),
];
