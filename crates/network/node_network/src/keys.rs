//! Stores this node's WireGuard keys for encrypted networks.
//!
//! Each key is a file `network-key-GENERATION` with mode 0600, in a directory with mode 0700. It is
//! generated once, survives restarts, and is removed when it is no longer needed. A private key
//! never leaves the node, in a message or in a log.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{ErrorKind, Read as _};
use std::path::PathBuf;

use anyhow::{Context, Result};
use datapath::TunnelKey;
use tunnel::PrivateKey;
use types::NetworkKey;
use zeroize::Zeroizing;

/// This node's keys, by generation.
pub(crate) type Keys = BTreeMap<u32, TunnelKey>;

/// Which keys a node should have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DesiredKeys {
    /// The managers have not been heard yet, so it keeps the keys that it has.
    #[default]
    Unknown,
    /// The node is in no cluster.
    None,
    /// This generation's key, and the previous one until it is dropped.
    Generation(u32),
}

/// The directory of the keys.
#[derive(Clone, Debug)]
pub(crate) struct NetworkKeys(PathBuf);

impl NetworkKeys {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self(dir)
    }

    /// Returns the path of a generation's private key.
    pub(crate) fn file(&self, generation: u32) -> PathBuf {
        self.0.join(format!("{PREFIX}{generation}"))
    }

    /// Creates and removes keys until the desired ones exist, and returns them.
    pub(crate) fn sync(&self, wanted: DesiredKeys, droppable: &BTreeSet<u32>) -> Result<Keys> {
        let generations = self.generations()?;
        let (keep, make) = match wanted {
            DesiredKeys::Unknown => (generations.clone(), None),
            DesiredKeys::None => (BTreeSet::new(), None),
            DesiredKeys::Generation(now) => {
                let stays =
                    |item: &u32| *item == now || item + 1 == now && !droppable.contains(item);
                (generations.iter().copied().filter(stays).collect(), Some(now))
            }
        };
        for generation in generations.difference(&keep) {
            let path = self.file(*generation);
            fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        let mut keys = Keys::new();
        for generation in keep {
            match self.load(generation) {
                Ok(key) => drop(keys.insert(generation, key)),
                // The newest key is generated again, and peers learn of it like any other key.
                Err(error) => {
                    tracing::error!(
                        generation,
                        error = format!("{error:#}"),
                        "a network encryption key is unusable"
                    );
                }
            }
        }
        if let Some(generation) = make
            && !keys.contains_key(&generation)
        {
            keys.insert(generation, self.generate(generation)?);
        }
        Ok(keys)
    }

    /// Lists the generations that have a file.
    fn generations(&self) -> Result<BTreeSet<u32>> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
            entries => entries.with_context(|| self.0.display().to_string())?,
        };
        let mut generations = BTreeSet::new();
        for entry in entries {
            let name = entry.with_context(|| self.0.display().to_string())?.file_name();
            let generation = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
            generations.extend(generation.and_then(|text| text.parse::<u32>().ok()));
        }
        Ok(generations)
    }

    fn load(&self, generation: u32) -> Result<TunnelKey> {
        let path = self.file(generation);
        let mut text = Zeroizing::new(String::with_capacity(TEXT_BYTES_MAX));
        let file = fs::File::open(&path).with_context(|| path.display().to_string())?;
        file.take(TEXT_BYTES_MAX as u64)
            .read_to_string(&mut text)
            .with_context(|| path.display().to_string())?;
        let key = PrivateKey::from_text(&text).with_context(|| path.display().to_string())?;
        Ok(public_of(&key, path))
    }

    fn generate(&self, generation: u32) -> Result<TunnelKey> {
        pki::create_private_dir(&self.0)?;
        let key = PrivateKey::generate()?;
        let path = self.file(generation);
        let mut text = key.to_text();
        text.push('\n');
        pki::write_atomic(&path, text.as_bytes(), 0o600)?;
        tracing::info!(generation, "generated a network encryption key");
        Ok(public_of(&key, path))
    }
}

fn public_of(key: &PrivateKey, private: PathBuf) -> TunnelKey {
    TunnelKey { public: NetworkKey(*key.public().as_bytes()), private }
}

const PREFIX: &str = "network-key-";
/// More than the length of a key file.
const TEXT_BYTES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn none() -> BTreeSet<u32> {
        BTreeSet::new()
    }

    #[test]
    fn a_key_is_generated_once_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let keys = NetworkKeys::new(dir.path().join("keys"));
        assert_eq!(keys.sync(DesiredKeys::Unknown, &none()).unwrap(), Keys::new());
        let created = keys.sync(DesiredKeys::Generation(1), &none()).unwrap();
        assert_eq!(created.keys().copied().collect::<Vec<_>>(), [1]);
        assert_eq!(keys.sync(DesiredKeys::Unknown, &none()).unwrap(), created);
        assert_eq!(keys.sync(DesiredKeys::Generation(1), &BTreeSet::from([1])).unwrap(), created);
        let meta = fs::metadata(&created[&1].private).unwrap();
        assert_eq!(meta.permissions().mode() & 0o7777, 0o600);
        let dir = fs::metadata(created[&1].private.parent().unwrap()).unwrap();
        assert_eq!(dir.permissions().mode() & 0o777, 0o700);
        let text = fs::read_to_string(&created[&1].private).unwrap();
        assert_eq!(
            PrivateKey::from_text(&text).unwrap().public().as_bytes(),
            &created[&1].public.0
        );
    }

    #[test]
    fn two_generations_are_kept_until_the_older_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let keys = NetworkKeys::new(dir.path().to_owned());
        let first = keys.sync(DesiredKeys::Generation(1), &none()).unwrap();
        let both = keys.sync(DesiredKeys::Generation(2), &none()).unwrap();
        assert_eq!((both.len(), &both[&1]), (2, &first[&1]));
        assert_ne!(both[&2].public, first[&1].public);
        let second = keys.sync(DesiredKeys::Generation(2), &BTreeSet::from([1])).unwrap();
        assert_eq!(second, Keys::from([(2, both[&2].clone())]));
        assert!(!keys.file(1).exists());
        // After a longer outage, the second-to-last key would share the newest key's port.
        let later = keys.sync(DesiredKeys::Generation(4), &none()).unwrap();
        assert_eq!(later.keys().copied().collect::<Vec<_>>(), [4]);
        assert_eq!(keys.sync(DesiredKeys::None, &none()).unwrap(), Keys::new());
        assert_eq!(keys.generations().unwrap(), none());
    }

    #[test]
    fn a_damaged_key_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let keys = NetworkKeys::new(dir.path().to_owned());
        let created = keys.sync(DesiredKeys::Generation(1), &none()).unwrap();
        fs::write(&created[&1].private, "torn").unwrap();
        let again = keys.sync(DesiredKeys::Generation(1), &none()).unwrap();
        assert_ne!(again[&1].public, created[&1].public);
        assert_eq!(keys.sync(DesiredKeys::Unknown, &none()).unwrap(), again);
        fs::write(dir.path().join("network-key-x"), "other").unwrap();
        assert_eq!(keys.sync(DesiredKeys::Unknown, &none()).unwrap(), again);
    }
}
