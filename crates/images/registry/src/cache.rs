//! Keeps manifests and configurations by digest, so that each is fetched only once.
//!
//! Docker Hub counts every download of a manifest against a quota. The cache looks in memory, and
//! then among the documents that the node has stored with its images.
//!
//! Invariant: a document is only returned for the digest of its bytes.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use interfaces::KeyedLocks;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use crate::digest::digest_of;

/// The documents that a node has stored with its images, which outlast a restart.
pub trait StoredDocuments: Send + Sync + 'static {
    /// Returns the document with this digest, and any that are stored with it. Blocks.
    fn documents_for(&self, digest: &str) -> Vec<String>;
}

/// The documents that a node has seen. Clones share the same cache.
#[derive(Clone, Default)]
pub struct DocumentCache {
    /// Digests and documents, least recently used first.
    recent: Arc<Mutex<VecDeque<(String, Bytes)>>>,
    stored: Option<Arc<dyn StoredDocuments>>,
    fetches: Arc<KeyedLocks>,
}

impl DocumentCache {
    #[must_use]
    pub fn backed_by(stored: Arc<dyn StoredDocuments>) -> Self {
        Self { stored: Some(stored), ..Self::default() }
    }

    pub(crate) async fn get(&self, digest: &str) -> Option<Bytes> {
        if let Some(found) = self.get_recent(digest) {
            return Some(found);
        }
        let stored = self.stored.clone()?;
        let wanted = digest.to_owned();
        let documents = tokio::task::spawn_blocking(move || stored.documents_for(&wanted));
        for document in documents.await.ok()? {
            self.insert(document.into());
        }
        self.get_recent(digest)
    }

    /// Adds a document, and returns its digest.
    pub(crate) fn insert(&self, document: Bytes) -> String {
        let digest = digest_of(&document);
        let mut recent = self.recent.lock();
        recent.retain(|(known, _)| *known != digest);
        recent.push_back((digest.clone(), document));
        let mut bytes: usize = recent.iter().map(|(_, document)| document.len()).sum();
        while (bytes > BYTES_MAX || recent.len() > DOCUMENTS_MAX)
            && let Some((_, oldest)) = recent.pop_front()
        {
            bytes -= oldest.len();
        }
        digest
    }

    /// Makes concurrent requests for one document wait for the first, and then find it here.
    pub(crate) async fn lock_fetch(&self, location: &str) -> OwnedMutexGuard<()> {
        self.fetches.lock(location).await
    }

    fn get_recent(&self, digest: &str) -> Option<Bytes> {
        let mut recent = self.recent.lock();
        let at = recent.iter().position(|(known, _)| known == digest)?;
        let entry = recent.remove(at)?;
        recent.push_back(entry.clone());
        Some(entry.1)
    }
}

impl fmt::Debug for DocumentCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DocumentCache").finish_non_exhaustive()
    }
}

/// An image has about three documents of a few kilobytes each, so several hundred images fit.
const DOCUMENTS_MAX: usize = 2_048;
const BYTES_MAX: usize = 8 * 1024 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_cache_drops_the_least_recently_used_document() {
        let cache = DocumentCache::default();
        let insert = |byte| cache.insert(vec![byte; BYTES_MAX / 2].into());
        let [first, second] = [1, 2].map(insert);
        cache.get(&first).await.unwrap();
        insert(3);
        assert!(cache.get(&first).await.is_some() && cache.get(&second).await.is_none());
    }
}
