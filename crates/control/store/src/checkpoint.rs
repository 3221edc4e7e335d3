//! The digest of the state at the latest checkpoint, which managers compare.
//!
//! A checkpoint is a blank log entry, which every release can apply. Each election appends one.
//! Applying it only keeps a cheap view, and the digest is computed on request in the background.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use ring::digest::{Context, SHA256};
use tokio::sync::watch;
use wire::raft_v1 as pb;

use crate::machine::Machine;
use crate::raft_types::LogId;
use crate::{convert, tasks};

#[derive(Clone)]
pub(crate) struct Checkpoint {
    pub(crate) entry: LogId,
    scheme: u32,
    digest: Shared<BoxFuture<'static, Option<Bytes>>>,
}

impl Checkpoint {
    /// Returns `None` if the digest could not be computed.
    pub(crate) async fn digest(self) -> Option<pb::Checkpoint> {
        let entry = Some(convert::log_id(&self.entry));
        Some(pb::Checkpoint { entry, scheme: self.scheme, digest: self.digest.await? })
    }
}

/// The latest checkpoint. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Checkpoints(Arc<watch::Sender<Option<Checkpoint>>>);

impl Checkpoints {
    /// `view` must be the state right after `entry`.
    pub(crate) fn record<M: Machine>(&self, entry: LogId, view: M::View) {
        let digest = async move { tasks::background(move || digest_of::<M>(&view)).await.ok() };
        let digest = digest.boxed().shared();
        self.0.send_replace(Some(Checkpoint { entry, scheme: M::DIGEST_SCHEME, digest }));
    }

    /// Releases the view, which would otherwise keep an old state in memory.
    pub(crate) fn forget(&self) {
        self.0.send_if_modified(|latest| latest.take().is_some());
    }

    pub(crate) fn latest(&self) -> Option<Checkpoint> {
        self.0.borrow().clone()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<Checkpoint>> {
        self.0.subscribe()
    }
}

/// Hashes the stored form, which can't change without a new format level.
fn digest_of<M: Machine>(view: &M::View) -> io::Result<Bytes> {
    let mut hash = Context::new(&SHA256);
    M::encode_snapshot(view, &mut |bytes| {
        hash.update(bytes);
        Ok(())
    })?;
    Ok(Bytes::copy_from_slice(hash.finish().as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StateMachine;

    /// If this fails, managers of two releases would take each other for diverged.
    #[test]
    fn the_digest_of_a_released_state_is_that_of_its_recorded_bytes() {
        assert_eq!(StateMachine::DIGEST_SCHEME, 1, "a new scheme needs its own expected digests");
        for level in 2..=types::limits::FORMAT_LEVEL {
            let recorded = concat!(env!("CARGO_MANIFEST_DIR"), "/../../common/wire/tests/recorded");
            let bytes = std::fs::read(format!("{recorded}/level-{level}/snapshot")).unwrap();

            let view = StateMachine::restore(&mut bytes.as_slice()).unwrap().view();
            let expected = ring::digest::digest(&SHA256, &bytes);
            assert_eq!(digest_of::<StateMachine>(&view).unwrap(), expected.as_ref(), "{level}");
        }
    }
}
