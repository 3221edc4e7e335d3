//! Keeps a standalone container from starting on data that a writer on another node holds.
//!
//! Only the leader knows those writers. Without one, the container starts if its data is on a local
//! disk, and fails to start on a share. For example, a host that boots while its managers are down
//! starts a project's `./data`, but not its database on NFS.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use interfaces::runtime::{DataHolder, RemoteHolders, RuntimeError};
use interfaces::runtime_errors::refused;
use tokio::time::Instant;
use types::labels::SHARED_DATA;
use types::writable_data::{Conflict, StartingWriter};

use super::data_mounts::Reach;
use super::{Entry, Table};
use crate::Inner;
use crate::container::Container;

/// How long to wait for a leader, if all data is on local disks and if some is on a share. The
/// second outlasts the call's own retries, which end with a better reason.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(3);
const SHARE_TIMEOUT: Duration = Duration::from_secs(25);
const LEAVING_POLL: Duration = Duration::from_millis(200);

/// The reference is weak, because a member's state refers to the runtime.
#[derive(Debug, Default)]
pub(crate) struct OtherNodes(OnceLock<Weak<dyn RemoteHolders>>);

impl OtherNodes {
    pub(crate) fn set(&self, remote: &Arc<dyn RemoteHolders>) {
        self.0.get_or_init(|| Arc::downgrade(remote));
    }

    async fn find(&self, writers: &[StartingWriter]) -> Result<Option<DataHolder>, RuntimeError> {
        let remote = self.0.get().and_then(Weak::upgrade).filter(|_| !writers.is_empty());
        let Some(remote) = remote else { return Ok(None) };
        let share = writers.iter().find(|it| it.is_on_share).map(|it| &it.writer.data);
        let timeout = if share.is_some() { SHARE_TIMEOUT } else { LOCAL_TIMEOUT };

        let reason = match tokio::time::timeout(timeout, remote.find_holder(writers)).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(fault)) => fault.message,
            Err(_) => "they haven't responded".to_owned(),
        };
        let Some(data) = share else { return Ok(None) };
        let problem = format!(
            "the managers can't tell whether another node writes to {data} ({reason}): try again \
             later, or share the data with the label {SHARED_DATA}=true"
        );
        Err(refused("cannot start the container", problem))
    }
}

impl Table {
    fn starting_writers(&self, container: &Container) -> Vec<StartingWriter> {
        let entry = self.entries.get(&container.record.id).filter(|it| !it.is_cleared);
        let Some(Entry { mounts, labelled, .. }) = entry else { return Vec::new() };

        let name = container.name();
        let mut all = Vec::new();
        for mount in mounts.iter().filter(|mount| mount.reach != Reach::Node) {
            let is_on_share = mount.reach == Reach::Share;
            let writers = mount.writers(labelled, (&name, None));
            all.extend(writers.map(|writer| StartingWriter { writer, is_on_share }));
        }
        all
    }
}

impl Inner {
    /// Waits until `deadline` for holders that are leaving. Call this with the container's permit,
    /// so that the node reports it meanwhile.
    pub(super) async fn wait_for_other_nodes(
        &self,
        container: &Container,
        deadline: Instant,
    ) -> Result<(), RuntimeError> {
        let writers = self.holders.table.lock().starting_writers(container);
        if !writers.is_empty() {
            self.holders.changes.send_replace(());
        }
        while let Some(holder) = self.holders.remote.find(&writers).await? {
            if holder.conflict == Conflict::Undeclared || Instant::now() >= deadline {
                return Err(RuntimeError::DataHeld(Box::new(holder)));
            }
            tokio::time::sleep(LEAVING_POLL).await;
        }
        self.holders.table.lock().set_cleared(&container.record.id, true);
        Ok(())
    }
}
