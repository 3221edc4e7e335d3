//! Records where this node's images came from, in `shared-images.json`.
//!
//! The file outlives cluster memberships. A change is on disk before anything acts on it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use interfaces::images::SharedImages;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::failed;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use types::{ImageKey, ImageOrigin, SharedImage};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ledger {
    /// Cluster and epoch that names were announced to.
    pub scope: String,
    /// Names that were assigned on this node.
    pub own: BTreeMap<String, OwnName>,
    /// Names that were removed or pulled here, and not yet reported to the leader.
    pub withdrawn: BTreeSet<ImageKey>,
    /// Copies that are removed together with their records.
    pub received: BTreeSet<ImageKey>,
    /// Copies from before a restore or from another cluster. They are never removed automatically.
    pub received_earlier: BTreeSet<ImageKey>,
    /// IDs of the copies that a worker named.
    pub from_workers: BTreeSet<String>,
    /// IDs of a registry's images that came from a manager without a provable digest.
    pub pulled: BTreeSet<String>,
    /// Names that this worker may not change for the cluster, and has changed only locally. Each
    /// has the ID that the cluster's name had then, so a later build by the name's owner applies
    /// again.
    pub local: BTreeMap<String, Option<String>>,
    /// Images that only tasks have asked for, by ID. They may be removed when the disk fills up.
    pub fetched: BTreeMap<String, FetchedImage>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct FetchedImage {
    /// Milliseconds since the Unix epoch.
    pub at: u64,
    /// The tags that it was fetched under. Any other tag is a user's.
    pub names: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OwnName {
    pub id: String,
    pub origin: ImageOrigin,
    pub claim: Claim,
    /// The version of the cluster's record, once this node has seen it.
    #[serde(default)]
    pub version: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Claim {
    /// Assigned outside this cluster. It applies only if the name is free.
    Offered,
    /// Assigned in this cluster, and not yet known to the leader.
    Named,
    Announced,
}

impl Ledger {
    pub(crate) fn knows(&self, id: &str) -> bool {
        self.own.values().any(|own| own.id == id) || self.received.iter().any(|key| key.1 == id)
    }

    /// `true` if the image has this name here because it was fetched from another node.
    pub(crate) fn is_copy(&self, key: &ImageKey) -> bool {
        self.received.contains(key) || self.received_earlier.contains(key)
    }

    /// `true` if a pending report will remove the record.
    pub(crate) fn is_ending(&self, record: &SharedImage) -> bool {
        let replaces = |own: &OwnName| {
            let is_offered = !self.local.contains_key(&record.name);
            !record.has_image(&own.id)
                && (own.claim == Claim::Named || is_offered && own.version > record.version)
        };
        self.own.get(&record.name).is_some_and(replaces) || self.withdrawn.contains(&record.key())
    }

    /// `true` if the record's name refers to another image on this node.
    pub(crate) fn overrules(&self, record: &SharedImage) -> bool {
        self.is_ending(record)
            || self.local.get(&record.name).is_some_and(|id| id.as_ref() == Some(&record.id))
    }

    /// Another cluster, or one restored from a backup, may not know this node's names, and its
    /// lack of a record is no reason to remove a copy.
    pub(crate) fn enter(&mut self, scope: String) {
        let before = std::mem::replace(&mut self.scope, scope);
        if before == self.scope {
            return;
        }
        self.received_earlier.append(&mut self.received);
        self.local.clear();
        let is_same_cluster = before.split('/').next() == self.scope.split('/').next();
        for own in self.own.values_mut() {
            if own.claim == Claim::Announced {
                own.claim = Claim::Offered;
            }
            if !is_same_cluster {
                own.version = 0;
            }
        }
    }

    /// Offers the names again that were rejected while this node was a worker.
    pub(crate) fn offer_local_names(&mut self) {
        for name in std::mem::take(&mut self.local).into_keys() {
            if let Some(own) = self.own.get_mut(&name).filter(|own| own.claim == Claim::Announced) {
                own.claim = Claim::Offered;
            }
        }
    }

    /// Saves the facts from the table that this node still needs after the records are gone.
    pub(crate) fn learn(&mut self, table: &SharedImages) {
        for (name, own) in self.own.iter_mut().filter(|(_, own)| own.claim == Claim::Announced) {
            if let Some(record) = table.find(&(name.clone(), own.id.clone())) {
                own.version = record.version;
            }
        }
        let copies = || self.received.iter().chain(&self.received_earlier);
        let is_from_worker =
            |key: &&ImageKey| table.find(key).is_some_and(SharedImage::is_from_worker);
        self.from_workers.extend(copies().filter(is_from_worker).map(|key| key.1.clone()));
        let ids: BTreeSet<&String> = copies().map(|key| &key.1).collect();
        self.from_workers.retain(|id| ids.contains(id));
    }

    /// Forgets an image that has been deleted here, without withdrawing its names.
    pub(crate) fn forget(&mut self, id: &str) {
        for (name, _) in self.own.extract_if(.., |_, own| own.id == id) {
            self.local.remove(&name);
        }
        self.received_earlier.retain(|key| key.1 != id);
        self.pulled.remove(id);
        self.fetched.remove(id);
    }
}

pub(crate) struct LedgerFile {
    path: Arc<Mutex<PathBuf>>,
    content: watch::Sender<Arc<Ledger>>,
}

impl LedgerFile {
    pub(crate) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join("shared-images.json");
        let read = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let content = read.unwrap_or_else(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "cannot load the records of image origins; starting with none"
                );
            }
            Ledger::default()
        });
        Self { path: Arc::new(Mutex::new(path)), content: watch::Sender::new(Arc::new(content)) }
    }

    pub(crate) fn read(&self) -> Arc<Ledger> {
        Arc::clone(&self.content.borrow())
    }

    pub(crate) async fn change(
        &self,
        change: impl FnOnce(&mut Ledger),
    ) -> Result<(), RuntimeError> {
        let path = Arc::clone(&self.path).lock_owned().await;
        let mut ledger = Ledger::clone(&self.read());
        change(&mut ledger);
        if ledger == *self.read() {
            return Ok(());
        }
        let content = self.content.clone();
        let written = tokio::task::spawn_blocking(move || {
            pki::write_atomic(&path, &serde_json::to_vec(&ledger)?, 0o600)?;
            content.send_replace(Arc::new(ledger));
            anyhow::Ok(())
        });
        written
            .await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| failed("cannot record the image's origin", &*error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_format_3_file_is_read_completely() {
        let text = r#"{"scope":"c/1","own":{"n":{"id":"i","origin":"Built","claim":"Announced"}},
            "withdrawn":[["w","j"]],"received":[["r","k"]]}"#;
        let ledger: Ledger = serde_json::from_str(text).unwrap();
        assert_eq!((ledger.own["n"].claim, ledger.own["n"].version), (Claim::Announced, 0));
        assert!(ledger.knows("i") && ledger.knows("k") && ledger.withdrawn.len() == 1);
    }

    #[test]
    fn versions_are_reset_in_another_cluster() {
        let own = OwnName {
            id: "i".into(),
            origin: ImageOrigin::Built,
            claim: Claim::Announced,
            version: 7,
        };
        for (scope, version) in [("c/2", 7), ("d/1", 0)] {
            let own = BTreeMap::from([("n".to_owned(), own.clone())]);
            let mut ledger = Ledger { scope: "c/1".into(), own, ..Ledger::default() };
            ledger.enter(scope.into());
            assert_eq!((ledger.own["n"].claim, ledger.own["n"].version), (Claim::Offered, version));
        }
    }
}
