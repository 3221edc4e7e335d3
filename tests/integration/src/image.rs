//! Builds OCI image layouts from files on this machine.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

/// One layer: files, as paths relative to a directory.
#[derive(Debug, Clone)]
pub struct Layer<'a> {
    pub below: &'a Path,
    pub files: Vec<String>,
}

/// Writes an image with these layers, lowest first, into a new directory; its tag there is `1`.
///
/// # Errors
/// Fails if `tar`, `gzip` or `sha256sum` fail.
pub fn create_layout(layout: &Path, layers: &[Layer<'_>]) -> Result<()> {
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs)?;
    let mut descriptors = Vec::new();
    let mut diff_ids = Vec::new();
    for layer in layers {
        let list = layout.join("list");
        let tar = layout.join("layer.tar");
        fs::write(&list, layer.files.join("\n"))?;
        let mut command = Command::new("tar");
        command.arg("-C").arg(layer.below).args(["--no-recursion", "-cf"]).arg(&tar);
        run(command.arg("-T").arg(&list))?;
        fs::remove_file(list)?;
        diff_ids.push(format!("sha256:{}", digest(&tar)?));
        run(Command::new("gzip").arg("--force").arg(&tar))?;
        let kind = "application/vnd.oci.image.layer.v1.tar+gzip";
        descriptors.push(add_blob(&blobs, &layout.join("layer.tar.gz"), kind)?);
    }
    let machine = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let config = json!({
        "architecture": machine, "os": "linux", "config": {},
        "rootfs": { "type": "layers", "diff_ids": diff_ids },
    });
    let config = add_json(&blobs, &config, "application/vnd.oci.image.config.v1+json")?;
    let kind = "application/vnd.oci.image.manifest.v1+json";
    let manifest =
        json!({ "schemaVersion": 2, "mediaType": kind, "config": config, "layers": descriptors });
    let mut manifest = add_json(&blobs, &manifest, kind)?;
    manifest["annotations"] = json!({ "org.opencontainers.image.ref.name": "1" });
    let index = json!({ "schemaVersion": 2, "manifests": [manifest] });
    fs::write(layout.join("index.json"), index.to_string())?;
    fs::write(layout.join("oci-layout"), json!({ "imageLayoutVersion": "1.0.0" }).to_string())?;
    Ok(())
}

fn add_json(blobs: &Path, value: &Value, kind: &str) -> Result<Value> {
    let path = blobs.join("new");
    fs::write(&path, value.to_string())?;
    add_blob(blobs, &path, kind)
}

/// Moves a file into the layout and returns its descriptor.
fn add_blob(blobs: &Path, path: &Path, kind: &str) -> Result<Value> {
    let digest = digest(path)?;
    let size = path.metadata()?.len();
    fs::rename(path, blobs.join(&digest))?;
    Ok(json!({ "mediaType": kind, "digest": format!("sha256:{digest}"), "size": size }))
}

fn digest(path: &Path) -> Result<String> {
    let output = Command::new("sha256sum").arg(path).output()?;
    ensure!(output.status.success(), "sha256sum {}", path.display());
    let text = String::from_utf8_lossy(&output.stdout);
    text.split(' ').next().map(str::to_owned).context("no digest")
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {error}");
    Ok(())
}
