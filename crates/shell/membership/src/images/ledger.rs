//! This node's memory of where its images came from.
//!
//! Owns: the file `shared-images.json`, which outlives memberships. Does not know: the managers.
//! Invariant: a change is on disk before anybody acts on it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ports::runtime::RuntimeError;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use types::{ImageKey, ImageOrigin, SharedImage};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    /// Cluster and epoch that names were announced to.
    pub scope: String,
    /// Names that were given on this node.
    pub own: BTreeMap<String, OwnName>,
    /// Names that were removed or pulled here, until the leader knows.
    pub withdrawn: BTreeSet<ImageKey>,
    /// Copies that go with their records.
    pub received: BTreeSet<ImageKey>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct OwnName {
    pub id: String,
    pub origin: ImageOrigin,
    pub claim: Claim,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Claim {
    /// Given outside this cluster: it counts if the name is free.
    Offered,
    /// Given in this cluster, and not yet known to the leader.
    Named,
    Announced,
}

impl Ledger {
    pub(super) fn knows(&self, id: &str) -> bool {
        self.own.values().any(|own| own.id == id) || self.received.iter().any(|key| key.1 == id)
    }

    /// `true` if a report is on its way that ends the record.
    pub(super) fn overrules(&self, record: &SharedImage) -> bool {
        let own = self.own.get(&record.name);
        own.is_some_and(|own| own.claim == Claim::Named && own.id != record.id)
            || self.withdrawn.contains(&record.key())
    }

    /// Another cluster, or one restored from a backup, may not know this node's names, and its
    /// lack of a record is no reason to remove a copy.
    pub(super) fn enter(&mut self, scope: String) {
        if std::mem::replace(&mut self.scope, scope) != self.scope {
            self.received.clear();
            let announced = self.own.values_mut().filter(|own| own.claim == Claim::Announced);
            announced.for_each(|own| own.claim = Claim::Offered);
        }
    }
}

pub(super) struct LedgerFile {
    path: Arc<Mutex<PathBuf>>,
    content: watch::Sender<Arc<Ledger>>,
}

impl LedgerFile {
    pub(super) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join("shared-images.json");
        let read = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let content = read.unwrap_or_else(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "origins of images are forgotten");
            }
            Ledger::default()
        });
        Self { path: Arc::new(Mutex::new(path)), content: watch::Sender::new(Arc::new(content)) }
    }

    pub(super) fn read(&self) -> Arc<Ledger> {
        Arc::clone(&self.content.borrow())
    }

    pub(super) async fn change(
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
        written.await.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            RuntimeError::Failed {
                step: "record the image's origin",
                problem: format!("{error:#}"),
            }
        })
    }
}
