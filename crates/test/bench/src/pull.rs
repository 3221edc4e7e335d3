//! Measures pulling and unpacking a large image from a private registry, compared with skopeo and
//! umoci.
//!
//! Both sides start with an empty disk and end with unpacked files.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use integration::{Layer, Registry, create_layout};
use interfaces::runtime::{ContainerBackend, PullItem};

use crate::containers::open;
use crate::figure::{Figure, MEBI, median};

const LAYERS: usize = 8;
const BYTES: u64 = 300_000_000;
/// Typical image contents: binaries, libraries, text and pictures.
const SOURCES: [&str; 3] = ["/usr/lib", "/usr/share", "/usr/bin"];
/// One file must not be most of a layer.
const FILE_BYTES_MAX: u64 = 8_000_000;

/// Medians of the time, and the most memory of a process that only pulls.
///
/// # Errors
/// Without root or the test servers, skopeo and umoci.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let dir = tempfile::tempdir()?;
    let layout = dir.path().join("layout");
    let files = choose_files()?.into_iter();
    let layers: Vec<_> = files.map(|files| Layer { below: Path::new("/"), files }).collect();
    create_layout(&layout, &layers)?;
    let registry = Registry::on_this_machine(&dir.path().join("registry"))?;
    registry.add_image(&layout, "bench/large", "1")?;
    let reference = format!("127.0.0.1:{}/bench/large:1", registry.port());
    let remote = format!("docker://{reference}");
    let mut ours = Vec::new();
    let mut peers = Vec::new();
    let mut memory = Vec::new();
    for round in 0..rounds {
        let (seconds, bytes) = pull_in_subprocess(&reference, &dir.path().join("ours"))?;
        ours.push(seconds);
        memory.push(bytes);
        let copy = dir.path().join("copy");
        let files = dir.path().join("files");
        let started = Instant::now();
        let to = format!("oci:{}:1", copy.display());
        run("skopeo", &["copy", "--quiet", "--src-tls-verify=false", &remote, &to])?;
        let image = format!("{}:1", copy.display());
        run("umoci", &["unpack", "--image", &image, &files.display().to_string()])?;
        peers.push(started.elapsed().as_secs_f64());
        if round + 1 < rounds {
            #[expect(clippy::disallowed_methods, reason = "the test's own files")]
            std::fs::remove_dir_all(&copy)?;
            #[expect(clippy::disallowed_methods, reason = "the test's own files")]
            std::fs::remove_dir_all(&files)?;
        }
    }
    let name = "image of 300 MB in 8 layers pulled and unpacked, p50".to_owned();
    let peer = Some((median(&peers), "skopeo+umoci"));
    Ok(vec![
        Figure { name, unit: "s", ours: median(&ours), peer, rounds },
        Figure {
            name: "most memory of a process that pulls it".to_owned(),
            unit: "MiB",
            ours: median(&memory) / MEBI,
            peer: None,
            rounds,
        },
    ])
}

/// Pulls in a separate process, so that its memory is that of the pull alone. Returns seconds and
/// bytes.
fn pull_in_subprocess(reference: &str, data: &Path) -> Result<(f64, f64)> {
    let itself = std::env::current_exe().context("cannot find this executable")?;
    let output = Command::new(itself).arg("--pull").arg(reference).arg(data).output()?;
    #[expect(clippy::disallowed_methods, reason = "the test's own files")]
    std::fs::remove_dir_all(data).context("nothing was pulled")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let reported =
        text.trim().split_once(' ').and_then(|(s, b)| Some((s.parse().ok()?, b.parse().ok()?)));
    reported.with_context(|| format!("{text}{}", String::from_utf8_lossy(&output.stderr)))
}

/// Pulls an image and prints the time and the peak memory; runs in a process of its own.
///
/// # Errors
/// Fails if the image cannot be pulled.
pub async fn pull(reference: &str, data: &Path) -> Result<()> {
    let runtime = open(data).await?;
    let started = Instant::now();
    let mut items = runtime.pull_image(reference, None);
    while let Some(item) = items.next().await {
        if let PullItem::Done(_) = item? {
            println!("{} {}", started.elapsed().as_secs_f64(), peak_memory()?);
            return Ok(());
        }
    }
    bail!("{reference} was not pulled")
}

fn peak_memory() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kibi: u64 = line.context("no VmHWM")?.trim().trim_end_matches(" kB").parse()?;
    Ok(kibi * 1024)
}

/// The paths of each layer, relative to the root.
fn choose_files() -> Result<Vec<Vec<String>>> {
    let mut layers = vec![Vec::new(); LAYERS];
    let mut bytes = 0;
    let mut dirs: Vec<PathBuf> = SOURCES.map(PathBuf::from).into();
    while let Some(dir) = dirs.pop() {
        let mut entries = std::fs::read_dir(&dir)?.collect::<Result<Vec<_>, _>>()?;
        entries.sort_by_key(std::fs::DirEntry::file_name);
        for entry in entries {
            let meta = entry.metadata()?;
            let path = entry.path();
            if meta.is_dir() {
                dirs.push(path);
                continue;
            }
            let Some(name) = path.to_str().filter(|name| !name.contains(['\n', '\\'])) else {
                continue;
            };
            if meta.is_file() && meta.len() <= FILE_BYTES_MAX {
                let layer = bytes * LAYERS as u64 / BYTES;
                layers[layer as usize].push(name.trim_start_matches('/').to_owned());
                bytes += meta.len();
                if bytes >= BYTES {
                    return Ok(layers);
                }
            }
        }
    }
    bail!("there are only {bytes} bytes of files below {}", SOURCES.join(", "))
}

fn run(program: &str, args: &[&str]) -> Result<()> {
    let output = Command::new(program).args(args).output();
    let output = output.with_context(|| format!("the package {program} is needed"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} {args:?}: {error}");
    Ok(())
}
