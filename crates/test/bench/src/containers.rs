//! Measures how long it takes to start a container and to exec into one, compared with runc.
//!
//! Both run the same program from the same files, taking turns.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::StreamExt;
use interfaces::runtime::{ContainerBackend, ContainerConfig, ContainerState, PullItem};
use runtime::{ContainerRuntime, ExecConfig, RuntimeOptions};
use serde_json::json;
use types::ContainerSpec;

use crate::checks;
use crate::figure::{Figure, median};

pub(crate) const IMAGE: &str = "bench/busybox:latest";
pub(crate) const BUSYBOX: &str = "/bin/busybox";

/// Medians in milliseconds.
///
/// # Errors
/// Without root, `busybox` or cgroups.
pub async fn measure(trials: usize) -> Result<Vec<Figure>> {
    let dir = tempfile::tempdir()?;
    let runtime = open(dir.path()).await?;
    load(&runtime, dir.path()).await?;
    let bundle = Bundle::new(dir.path())?;
    let mut starts = (Vec::new(), Vec::new());
    let mut execs = (Vec::new(), Vec::new());
    let mut remapped = Vec::new();
    for trial in 0..trials {
        let id = format!("c{trial}");
        let started = Instant::now();
        runtime.create(&config(&id)).await?;
        runtime.start(&id).await?;
        starts.0.push(started.elapsed().as_secs_f64() * 1e3);
        let started = Instant::now();
        exec(&runtime, &id).await?;
        execs.0.push(started.elapsed().as_secs_f64() * 1e3);
        runtime.stop(&id, base::Millis::ZERO).await?;
        runtime.remove(&id).await?;
        if runtime.userns_problem().is_none() {
            remapped.push(start_in_user_namespace(&runtime, &format!("u{trial}")).await?);
        }
        if let Some(bundle) = &bundle {
            let id = format!("shoal-bench-{}-{trial}", std::process::id());
            starts.1.push(bundle.runc(&["run", "-d", "--bundle"], Some(&id))?);
            execs.1.push(bundle.runc(&["exec", &id, BUSYBOX, "true"], None)?);
            bundle.runc(&["delete", "--force", &id], None)?;
        }
    }
    let checked = checks::measure(&runtime, bundle.as_ref()).await?;
    runtime.release_cgroups().await?;
    let figure = |name: &str, (ours, peer): (Vec<f64>, Vec<f64>)| Figure {
        name: name.to_owned(),
        unit: "ms",
        ours: median(&ours),
        peer: (!peer.is_empty()).then(|| (median(&peer), "runc")),
        rounds: trials,
    };
    let with_userns = (!remapped.is_empty()).then(|| Figure {
        peer: Some((median(&starts.0), "Shoal without one")),
        ..figure("container with a user namespace created and running, p50", (remapped, Vec::new()))
    });
    let mut figures =
        vec![figure("container created and running, p50", starts), figure("exec true, p50", execs)];
    figures.extend(with_userns);
    figures.extend(checked);
    Ok(figures)
}

/// Returns the milliseconds until the container runs.
async fn start_in_user_namespace(runtime: &ContainerRuntime, id: &str) -> Result<f64> {
    let mut config = config(id);
    config.spec.set_sandbox(types::sandbox::USERNS_AUTO, "");

    let started = Instant::now();
    runtime.create(&config).await?;
    runtime.start(id).await?;
    let elapsed = started.elapsed().as_secs_f64() * 1e3;

    runtime.stop(id, base::Millis::ZERO).await?;
    runtime.remove(id).await?;
    Ok(elapsed)
}

/// A runtime with an empty disk.
pub(crate) async fn open(dir: &Path) -> Result<ContainerRuntime> {
    let options = RuntimeOptions {
        data_dir: dir.join("data"),
        run_dir: dir.join("run"),
        instance_id: format!("bench-{}", std::process::id()),
        binary: std::env::current_exe()?,
        cgroup_parent: PathBuf::from("/shoal-bench"),
        insecure_registries: Vec::new(),
        registry_mirrors: Vec::new(),
        plugins: Default::default(),
        cdi_dirs: Vec::new(),
        defaults: types::daemon::ContainerDefaults::default(),
    };
    Ok(ContainerRuntime::open(options).await?)
}

pub(crate) fn config(id: &str) -> ContainerConfig {
    ContainerConfig {
        id: id.to_owned(),
        name: id.to_owned(),
        spec: ContainerSpec {
            image: IMAGE.to_owned(),
            command: vec![BUSYBOX.into(), "sleep".into(), "1000".into()],
            ..ContainerSpec::default()
        },
        log_files: 5,
        ..ContainerConfig::default()
    }
}

async fn exec(runtime: &ContainerRuntime, container: &str) -> Result<()> {
    let args = vec![BUSYBOX.to_owned(), "true".to_owned()];
    let id = runtime.create_exec(container, ExecConfig { args, ..ExecConfig::default() })?;
    let streams = runtime.start_exec(&id, Some(runtime::AttachOptions::default())).await?;
    let (mut reader, _writer) = streams.context("no streams")?;
    while reader
        .next()
        .await
        .is_some_and(|reported| !matches!(reported, runtime::StreamEvent::Exited(_)))
    {}
    let state = runtime.inspect_exec(&id)?.state;
    ensure!(matches!(&state, ContainerState::Exited(exit) if exit.code == 0), "{state:?}");
    Ok(())
}

/// An image with busybox alone, as `docker save` writes one.
pub(crate) fn create_archive(dir: &Path) -> Result<PathBuf> {
    let root = dir.join("image");
    std::fs::create_dir_all(root.join("fs/bin"))?;
    std::fs::copy(BUSYBOX, root.join("fs/bin/busybox")).context("busybox-static is needed")?;
    let tar = |args: &[&str], directory: &Path| -> Result<()> {
        let status = Command::new("tar").args(args).current_dir(directory).status()?;
        ensure!(status.success(), "tar {args:?}");
        Ok(())
    };
    tar(&["-cf", "../layer.tar", "."], &root.join("fs"))?;
    let digest = Command::new("sha256sum").arg(root.join("layer.tar")).output()?;
    let digest = String::from_utf8_lossy(&digest.stdout).split(' ').next().map(str::to_owned);
    let layer = format!("sha256:{}", digest.unwrap_or_default());
    let machine = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let config = json!({
        "architecture": machine, "os": "linux", "config": {},
        "rootfs": { "type": "layers", "diff_ids": [layer] },
    });
    std::fs::write(root.join("config.json"), config.to_string())?;
    let manifest =
        json!([{ "Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"] }]);
    std::fs::write(root.join("manifest.json"), manifest.to_string())?;
    tar(&["-cf", "image.tar", "layer.tar", "config.json", "manifest.json"], &root)?;
    Ok(root.join("image.tar"))
}

async fn load(runtime: &ContainerRuntime, dir: &Path) -> Result<()> {
    let archive = Bytes::from(std::fs::read(create_archive(dir)?)?);
    let once = futures::stream::iter([Ok(archive)]);
    let mut items = runtime.load_image(Box::pin(once));
    while let Some(item) = items.next().await {
        if let PullItem::Done(_) = item? {
            return Ok(());
        }
    }
    anyhow::bail!("the image was not loaded")
}

/// The OCI bundle that runc runs.
pub(crate) struct Bundle(PathBuf);

impl Bundle {
    /// `None`: runc is not installed.
    fn new(dir: &Path) -> Result<Option<Self>> {
        let bundle = dir.join("bundle");
        std::fs::create_dir_all(&bundle)?;
        let created = Command::new("runc").arg("spec").current_dir(&bundle).status();
        if !created.is_ok_and(|status| status.success()) {
            return Ok(None);
        }
        std::os::unix::fs::symlink(dir.join("image/fs"), bundle.join("rootfs"))?;
        let path = bundle.join("config.json");
        let mut config: serde_json::Value = serde_json::from_slice(&std::fs::read(&path)?)?;
        config["process"]["terminal"] = json!(false);
        config["process"]["args"] = json!([BUSYBOX, "sleep", "1000"]);
        config["root"]["path"] = json!(dir.join("image/fs"));
        std::fs::write(&path, config.to_string())?;
        Ok(Some(Self(bundle)))
    }

    /// Milliseconds of one command.
    pub(crate) fn runc(&self, args: &[&str], id: Option<&str>) -> Result<f64> {
        let mut command = Command::new("runc");
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        if let Some(id) = id {
            command.arg(&self.0).arg(id);
        }
        let started = Instant::now();
        let status = command.status()?;
        let taken = started.elapsed().as_secs_f64() * 1e3;
        ensure!(status.success(), "runc {args:?} exited with {status}");
        Ok(taken)
    }
}
