//! Locks the data directory, and identifies this daemon among others on the same host.
//!
//! Cgroups, interfaces and mounts that carry the instance ID belong to this daemon.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, Result, bail};
use base::{Id, IdGenerator};
use nix::fcntl::{Flock, FlockArg};
use ring::rand::{SecureRandom, SystemRandom};

/// Long enough to be unique on a host, and short enough for interface names.
const INSTANCE_CHARS: usize = 8;
const LOCK_FILE: &str = "lock";
const ID_FILE: &str = "instance";
/// Where the data directory was when it was last opened. A copy has the original's path here.
const LOCATION_FILE: &str = "instance-location";

/// The lock on a data directory, held while this lives.
pub(crate) struct Instance {
    pub id: String,
    _lock: Flock<File>,
}

impl Instance {
    /// Locks `data_dir`, making it when it is missing.
    pub(crate) fn open(data_dir: &Path, run_dir: &Path) -> Result<Self> {
        pki::create_private_dir(data_dir)?;
        if let Err(error) = exclude_other_users(data_dir) {
            tracing::warn!(%error, "the data directory is not private; use one with mode 0700");
        }

        let path = data_dir.join(LOCK_FILE);
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
        let file = file.with_context(|| format!("cannot open {}", path.display()))?;
        let Ok(lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else {
            bail!("--data-dir {}: in use by another daemon", data_dir.display());
        };
        let id_file = data_dir.join(ID_FILE);
        let mut id = instance_id(&id_file, &run_dir.join(ID_FILE))?;
        let location = fs::canonicalize(data_dir)?;
        let recorded = fs::read(data_dir.join(LOCATION_FILE)).unwrap_or_default();
        if recorded != location.as_os_str().as_bytes() {
            if is_running_at(Path::new(OsStr::from_bytes(&recorded)), &id, data_dir) {
                // With the same ID, it would take the original's containers for its own leftovers.
                id = new_instance_id(&id_file)?;
            }
            let path = data_dir.join(LOCATION_FILE);
            // The daemon must start on a full disk too.
            if let Err(error) = pki::write_atomic(&path, location.as_os_str().as_bytes(), 0o600) {
                tracing::warn!(%error, "cannot record the location of the data directory");
            }
        }
        Ok(Self { id, _lock: lock })
    }

    /// The firewall rules and interfaces with this ID last until a reboot, and so does this copy.
    pub(crate) fn keep_copy(&self, run_dir: &Path) {
        if let Err(error) = fs::write(run_dir.join(ID_FILE), &self.id) {
            tracing::warn!(%error, "cannot keep a copy of the instance ID");
        }
    }
}

/// A directory that an administrator created is usually open to everyone. Local users could then
/// read volumes, and run a setuid program that a container has left in one.
fn exclude_other_users(data_dir: &Path) -> Result<()> {
    let dir = File::open(data_dir)?;
    let mode = dir.metadata()?.mode();
    if mode & 0o1002 == 0o1002 {
        bail!("{} is a shared directory, like /tmp", data_dir.display());
    }
    if mode & 0o007 != 0 {
        dir.set_permissions(fs::Permissions::from_mode(mode & 0o7770))?;
        tracing::warn!(
            data_dir = %data_dir.display(),
            "closed the data directory to everyone but its owner and group"
        );
    }
    Ok(())
}

/// `true` if another daemon on this host runs in `original` with this ID.
fn is_running_at(original: &Path, id: &str, own: &Path) -> bool {
    let inode = |dir: &Path| fs::metadata(dir.join(LOCK_FILE)).ok().map(|it| (it.dev(), it.ino()));
    original.is_absolute()
        && inode(original) != inode(own)
        && fs::read_to_string(original.join(ID_FILE)).is_ok_and(|other| other.trim() == id)
        && File::open(original.join(LOCK_FILE))
            .is_ok_and(|lock| Flock::lock(lock, FlockArg::LockSharedNonblock).is_err())
}

fn instance_id(path: &Path, copy: &Path) -> Result<String> {
    if let Some(id) = read_id(path) {
        return Ok(id);
    }

    let is_damaged = path.exists();
    if is_damaged {
        tracing::warn!(path = %path.display(), "replacing a damaged file");
    }
    match read_id(copy).filter(|_| is_damaged) {
        Some(id) => write_id(path, id),
        None => new_instance_id(path),
    }
}

fn read_id(path: &Path) -> Option<String> {
    let id = fs::read_to_string(path).ok()?.trim().to_owned();
    (id.len() == INSTANCE_CHARS && id.bytes().all(|b| b.is_ascii_alphanumeric())).then_some(id)
}

fn new_instance_id(path: &Path) -> Result<String> {
    let id = id_source()?.generate().to_string();
    write_id(path, id[Id::TEXT_LEN - INSTANCE_CHARS..].to_owned())
}

fn write_id(path: &Path, id: String) -> Result<String> {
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
        let first = Instance::open(&dir, &dir).unwrap();
        let error = Instance::open(&dir, &dir).err().unwrap();
        assert!(error.to_string().contains("another daemon"), "{error}");
        let id = first.id.clone();
        drop(first);
        assert_eq!(Instance::open(&dir, &dir).unwrap().id, id);
        #[expect(clippy::disallowed_methods, reason = "the test's own files")]
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_copy_only_gets_a_new_id_while_the_original_runs() {
        let dir = std::env::temp_dir().join(format!("shoal-copies-{}", std::process::id()));
        let original = Instance::open(&dir.join("original"), &dir).unwrap();
        let id = original.id.clone();
        let open_copy = |name: &str| {
            fs::create_dir_all(dir.join(name)).unwrap();
            for file in [ID_FILE, LOCATION_FILE] {
                fs::copy(dir.join("original").join(file), dir.join(name).join(file)).unwrap();
            }
            Instance::open(&dir.join(name), &dir).unwrap().id
        };
        assert_ne!(open_copy("beside"), id);
        drop(original);
        assert_eq!(open_copy("moved"), id);
        #[expect(clippy::disallowed_methods, reason = "the test's own files")]
        fs::remove_dir_all(&dir).unwrap();
    }
}
