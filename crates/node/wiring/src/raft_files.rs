//! Reads and replaces the Raft files of a manager that isn't running.

use std::path::PathBuf;

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use interfaces::run_blocking;
use pki::{DataKey, DataKeyError, ManagerKeys};
use state::Snapshot;
use store::{
    Damage, DamageKind, LastChange, OpenError, OwnEntries, RaftIdError, Recovered, StateMachine,
    TrustedLog,
};
use types::{ManagerStatus, Node, NodeRole};

use crate::ManagerOptions;
use crate::manager_setup::store_options;

/// A Raft directory together with its keys.
#[derive(Clone)]
pub struct RaftFiles {
    pub dir: PathBuf,
    pub keys: ManagerKeys,
}

impl RaftFiles {
    /// Verifies the files, which a running manager may be using. It blocks.
    ///
    /// # Errors
    /// Fails if they are damaged, or if they or their key cannot be read.
    pub fn verify(&self) -> Result<()> {
        Ok(store::verify_store(&self.dir, &self.keys.require_data()?)?)
    }

    /// Reads the state for a new cluster, without changing a file. See [`store::recover`].
    ///
    /// # Errors
    /// Fails if the files cannot be read, or if no cluster is left in them.
    pub fn recover(self) -> BoxFuture<'static, Result<Recovered<Snapshot>>> {
        Box::pin(async move {
            let key = self.keys.require_data()?;
            let read = move || store::recover(&self.dir, &key, StateMachine::default());
            let recovered = run_blocking(read).await??;
            match (recovered.view.cluster(), &recovered.loss) {
                (Some(_), _) => Ok(recovered),
                (None, Some(loss)) => Err(OpenError::NoState).context(loss.reason.clone()),
                (None, None) => Err(OpenError::NoState.into()),
            }
        })
    }

    /// Returns `None` if the files don't show it. See [`store::last_change`].
    pub fn last_change(self) -> BoxFuture<'static, Option<LastChange>> {
        let read = move || {
            let key = self.keys.require_data()?;
            anyhow::Ok(store::last_change(&self.dir, &key)?)
        };
        Box::pin(async {
            let last = async { run_blocking(read).await? }.await;
            last.inspect_err(|error| tracing::warn!("cannot read the Raft log: {error:#}")).ok()?
        })
    }

    /// Finds the committed entries that these files have and the other managers lack.
    pub fn own_entries(self, trusted: TrustedLog) -> BoxFuture<'static, OwnEntries> {
        let compare = move || Some(trusted.own_entries(&self.dir, &self.keys.require_data().ok()?));
        Box::pin(async {
            run_blocking(compare).await.ok().flatten().unwrap_or(OwnEntries::Unknown)
        })
    }
}

/// Returns the damage that has caused this error, if any has.
#[must_use]
pub fn damage_of(error: &anyhow::Error) -> Option<Damage> {
    let of_files = |reason: String| Damage { kind: DamageKind::Files, reason };
    error.chain().find_map(|cause| {
        if let Some(error) = cause.downcast_ref::<RaftIdError>().filter(|it| it.is_damage()) {
            return Some(of_files(base::chain(error).to_string()));
        }
        if let Some(error) = cause.downcast_ref::<DataKeyError>().filter(|it| it.is_damage()) {
            return Some(of_files(error.to_string()));
        }
        cause.downcast_ref::<OpenError>()?.damage()
    })
}

/// Makes this manager the only Raft member of the cluster that was read from its files.
///
/// # Errors
/// Fails if the new files cannot be written. The old ones are then still complete.
pub fn reform(parts: ManagerOptions, view: Snapshot, index: u64) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move { write_alone(parts.keys.require_data()?, parts, view, index).await })
}

/// Creates the store for a single manager that starts from this state.
///
/// # Errors
/// Fails if the store or its key cannot be written.
pub fn seed(parts: ManagerOptions, view: Snapshot) -> BoxFuture<'static, Result<()>> {
    let index = view.index();
    Box::pin(async move {
        let key = parts.keys.data_for_new_log(DataKey::generate()?)?;
        write_alone(key, parts, view, index).await
    })
}

async fn write_alone(
    key: DataKey,
    parts: ManagerOptions,
    view: Snapshot,
    index: u64,
) -> Result<()> {
    let status = ManagerStatus { raft_id: parts.raft_id, address: parts.advertise.to_string() };
    let own = Node::new(parts.node, NodeRole::Manager, parts.tls.identity().not_after);
    let alone = view.including(own).with_one_manager(index, parts.node, &status);
    let options = store_options(&parts, key, StateMachine::default(), Box::new(|_| {}));

    let written = run_blocking(move || store::seed_store(&options, &alone, index)).await?;
    written.context("cannot write the Raft store")
}
