//! Locks the data directory, and identifies this daemon among others on the same host.
//!
//! Cgroups, interfaces and mounts that carry the instance ID belong to this daemon.

use std::fs::{self, File, OpenOptions};
use std::path::Path;

use anyhow::{Context, Result, bail};
use base::{Id, IdGenerator};
use nix::fcntl::{Flock, FlockArg};
use ring::rand::{SecureRandom, SystemRandom};

/// Long enough to be unique on a host, and short enough for interface names.
const INSTANCE_CHARS: usize = 8;

/// The lock on a data directory, held while this lives.
pub(crate) struct Instance {
    pub id: String,
    _lock: Flock<File>,
}

impl Instance {
    /// Locks `data_dir`, making it when it is missing.
    pub(crate) fn open(data_dir: &Path) -> Result<Self> {
        pki::create_private_dir(data_dir)?;
        let path = data_dir.join("lock");
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
        let file = file.with_context(|| format!("cannot open {}", path.display()))?;
        let Ok(lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else {
            bail!("--data-dir {}: in use by another daemon", data_dir.display());
        };
        Ok(Self { id: instance_id(&data_dir.join("instance"))?, _lock: lock })
    }
}

fn instance_id(path: &Path) -> Result<String> {
    if let Ok(text) = fs::read_to_string(path) {
        let id = text.trim();
        if id.len() == INSTANCE_CHARS && id.bytes().all(|b| b.is_ascii_alphanumeric()) {
            return Ok(id.to_owned());
        }
        bail!(
            "{}: the file is damaged: expected {INSTANCE_CHARS} letters and digits",
            path.display()
        );
    }
    let id = id_source()?.generate().to_string();
    let id = id[Id::TEXT_LEN - INSTANCE_CHARS..].to_owned();
    pki::write_atomic(path, id.as_bytes(), 0o600).context("cannot write the instance ID")?;
    Ok(id)
}

/// A source of identities, seeded from the operating system.
pub(crate) fn id_source() -> Result<IdGenerator> {
    let mut seed = [0; 16];
    if SystemRandom::new().fill(&mut seed).is_err() {
        bail!("cannot get random bytes from the operating system");
    }
    Ok(IdGenerator::new(u128::from_be_bytes(seed)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_allows_one_daemon_and_keeps_its_id() {
        let dir = std::env::temp_dir().join(format!("shoal-instance-{}", std::process::id()));
        let first = Instance::open(&dir).unwrap();
        let error = Instance::open(&dir).err().unwrap();
        assert!(error.to_string().contains("another daemon"), "{error}");
        let id = first.id.clone();
        drop(first);
        assert_eq!(Instance::open(&dir).unwrap().id, id);
        #[expect(clippy::disallowed_methods, reason = "the test's own files")]
        fs::remove_dir_all(&dir).unwrap();
    }
}
