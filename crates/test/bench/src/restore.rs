//! Restores many small files from S3, with Shoal and with restic, from the same snapshot.
//!
//! A time counts only if the restored files equal the originals. Shoal's time includes the command
//! and the managers' round trips. Both times include a sync of the disk.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use integration::{Host, LONG, S3_ENDPOINT, S3_KEY, eventually, joined, serve_s3};

use crate::docker::find_program;
use crate::figure::{Figure, median};

const FILES: usize = 5_000;
/// 60 MB in all.
const FILE_BYTES: usize = 12_000;
const ROUNDS: usize = 3;

/// # Errors
/// Fails if SeaweedFS is not installed, or a restore fails or differs.
pub fn measure() -> Result<Vec<Figure>> {
    let lab = joined(1, 0)?;
    let host = lab.host(1);
    let secret = serve_s3(&lab, host)?.context("run `./test packages` to get SeaweedFS")?;
    let secret_file = lab.folder().join("key");
    fs::write(&secret_file, secret)?;
    let shoal = |line: &str| host.shoal(&line.split(' ').collect::<Vec<_>>())?.ok();
    shoal(&format!("secret create key {}", secret_file.display()))?;
    shoal(
        "volume create --label shoal.backup=s3://vault/files --label shoal.backup-secret=key data",
    )?;
    let content = |volume: &str| host.data_dir().join("volumes").join(volume).join("_data");
    fill(&content("data"))?;
    eventually("the backup", LONG, || shoal("volume backup data").map(|_| true))?;
    let password = format!("RESTIC_PASSWORD={}", shoal("volume backups --key")?.trim());
    let repository = format!("s3:{S3_ENDPOINT}/vault/files");
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for round in 0..ROUNDS {
        let name = format!("restored-{round}");
        ours.push(timed(|| shoal(&format!("volume restore data --as {name}")))?);
        compare(host, &content("data"), &content(&name))?;
        if find_program("restic").is_none() {
            continue;
        }
        let target = lab.folder().join(&name);
        let restic = [S3_KEY[0], S3_KEY[1], &password, "restic", "--no-cache", "-r", &repository];
        let restore = ["restore", "latest", "--target", &target.to_string_lossy()];
        theirs.push(timed(|| host.inside("env", &[&restic[..], &restore].concat())?.ok())?);
        compare(host, &content("data"), &target.join("data"))?;
    }
    Ok(vec![Figure {
        name: format!("restore of {FILES} small files from S3"),
        unit: "s",
        ours: median(&ours),
        peer: (!theirs.is_empty()).then(|| (median(&theirs), "restic")),
        rounds: ROUNDS,
    }])
}

fn fill(directory: &Path) -> Result<()> {
    let mut random = fs::File::open("/dev/urandom")?;
    let mut bytes = vec![0; FILE_BYTES];
    for number in 0..FILES {
        let parent = directory.join((number % 50).to_string());
        fs::create_dir_all(&parent)?;
        std::io::Read::read_exact(&mut random, &mut bytes)?;
        fs::write(parent.join(number.to_string()), &bytes)?;
    }
    Ok(())
}

fn timed(work: impl FnOnce() -> Result<String>) -> Result<f64> {
    nix::unistd::sync();
    let started = Instant::now();
    work()?;
    nix::unistd::sync();
    Ok(started.elapsed().as_secs_f64())
}

fn compare(host: &Host, original: &Path, restored: &Path) -> Result<()> {
    let paths = [original, restored].map(Path::to_string_lossy);
    host.inside("diff", &["-rq", &paths[0], &paths[1]])?.ok().map(drop)
}
