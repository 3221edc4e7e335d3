//! The commands that work on every volume in `volume ls --cluster`, whether or not it has a record:
//! inspecting, removing, moving, and restoring another volume's backup into it.

use std::sync::Arc;
use std::time::Duration;

use state::{Change, ChangeAuthor, Snapshot};
use tokio::time::{sleep, timeout};
use types::{ErrorCode, Fault, Node, NodeId, Volume, VolumeId};
use volumes::{JobRefusal, JobRequest, ListedVolume, VolumeInput};

use super::{
    ClusterRequest, NODE_SEPARATOR, START_MAX, Selector, cannot_move, is_backed_up, refusal,
};

/// Nodes report a change of their volumes at once, and in any case every second.
const REPORT_MAX: Duration = Duration::from_secs(5);
const REPORT_POLL_PERIOD: Duration = Duration::from_millis(20);

impl ClusterRequest {
    /// The name and the node of the volume that `NAME` or `NAME@NODE` selects.
    pub fn locate_volume<'a>(&self, text: &'a str) -> Result<(&'a str, NodeId), Fault> {
        let selector = Selector::new(text);
        self.api.with_volumes(|input| locate(input, selector, || selector.find(input, |_| false)))
    }

    /// Like [`Self::locate_volume`], for a removal. No volume is preferred to another with its
    /// name, and it must not be in use.
    pub fn locate_unused_volume<'a>(&self, text: &'a str) -> Result<(&'a str, NodeId), Fault> {
        let selector = Selector::new(text);
        self.api.with_volumes(|input| {
            let (name, node) = locate(input, selector, || only_volume(input, selector))?;
            volumes::check_removal(input, name, node).map_err(|reason| {
                let host = input.view.node_name(node);
                let message = format!("remove {name}: volume is in use on {host}: {reason}");
                Fault::new(ErrorCode::Conflict, message)
            })?;
            Ok((name, node))
        })
    }

    /// Removes the record of a volume whose node has left the cluster, so that its service may
    /// start empty again.
    pub async fn forget_volume(&self, name: &str, node: NodeId) -> Result<String, Fault> {
        let volume = self.volume(&format!("{name}{NODE_SEPARATOR}{node}"))?;
        // Without the record, nothing would ever list or delete that copy.
        if let Some(standby) = volume.standby.and_then(|id| self.view.node(id)) {
            let host = standby.hostname();
            let argument = self.view.volume_argument(&volume);
            let fault = refusal(format!("{name} has lost its node, but has a copy on {host}"));
            return Err(fault.hint(format!(
                "run `shoal volume start {argument} --accept-loss`, and then remove it"
            )));
        }

        // Every release accepts this change only from the dispatcher.
        let removal = Change::RemoveVolume { key: volume.key(), version: volume.version };
        self.api.store_changes(ChangeAuthor::Dispatch, &self.caller.name, vec![removal]).await?;
        Ok(format!("forgot {name}: its node has left the cluster, and may still have the data"))
    }

    /// Gives the node a moment to report a removal, so that the next command doesn't see the
    /// volume.
    pub async fn await_volume_removal(&self, name: &str, node: NodeId) {
        self.await_report(|input| input.local(name, Some(node)).is_none()).await;
    }

    /// Moves a volume, with all volumes that share a task with it.
    pub async fn move_volume(&self, text: &str, node: &Node) -> Result<String, Fault> {
        let found = self.api.with_volumes(|input| Selector::new(text).find(input, |_| false))?;
        if found.record().is_none() && found.node() == Some(node.id) {
            return Ok(format!("{} is on {}", found.name(), node.hostname()));
        }

        let check = |input: VolumeInput<'_>, volume: &Volume| {
            volumes::check_target(input, volume, node).map_err(|it| cannot_move(volume, node, it))
        };
        self.move_record(&*self.recorded(&found, check).await?, node).await
    }

    /// Restores a backup of the volume `source` into the volume `text`, on the latter's node.
    pub async fn restore_volume_from(
        &self,
        text: &str,
        source: &str,
        request: JobRequest,
    ) -> Result<String, Fault> {
        let (found, source) = self.api.with_volumes(|input| {
            let found = Selector::new(text).find(input, |_| false)?;
            Ok::<_, Fault>((found, Selector::of_source(source).find_record(input, is_backed_up)?))
        })?;
        if !is_backed_up(&source) {
            let fault = refusal(format!("--from: volume {} has no backups", source.name));
            return Err(fault.hint("set the label shoal.backup on it, and back it up"));
        }
        if found.record().is_some_and(|volume| volume.id == source.id) {
            return self.run_volume_job(&source, &request).await;
        }

        let request = JobRequest { source: Some(source.key()), ..request };
        let check = |input: VolumeInput<'_>, volume: &Volume| match volumes::request_job(
            input, volume, &request,
        ) {
            Err(JobRefusal::Impossible(it)) => Err(refusal(format!("{}: {it}", volume.name))),
            Ok(_) | Err(JobRefusal::Busy | JobRefusal::NotReady) => Ok(()),
        };
        let volume = self.recorded(&found, check).await?;
        let message = self.run_volume_job(&volume, &request).await?;
        Ok([message]
            .into_iter()
            .chain(self.unchanged_companions(&volume))
            .collect::<Vec<_>>()
            .join("\n"))
    }

    fn unchanged_companions(&self, volume: &Volume) -> Option<String> {
        let group = volumes::group_of(&self.view, volume);
        let others = self.view.volumes().filter(|it| it.id != volume.id && group.contains(&it.id));
        let names: Vec<&str> = others.map(|other| other.name.as_str()).collect();
        (!names.is_empty())
            .then(|| format!("its task's other volumes keep their data: {}", names.join(", ")))
    }

    /// Returns the volume's record. If it has none, it gets one, unless `check` refuses the command
    /// that needs it.
    pub(super) async fn recorded(
        &self,
        found: &ListedVolume,
        check: impl FnOnce(VolumeInput<'_>, &Volume) -> Result<(), Fault>,
    ) -> Result<Arc<Volume>, Fault> {
        let (name, node) = match found {
            ListedVolume::Recorded(volume) => return Ok(Arc::clone(volume)),
            ListedVolume::Unrecorded { name, node } => (name, *node),
        };
        let id = VolumeId(self.api.new_id());
        let volume = self.api.with_volumes(|input| {
            let volume = volumes::new_record(input, name, node, id).map_err(|reason| {
                refusal(format!("volume {name} on {}: {reason}", input.view.node_name(node)))
            })?;
            check(input, &volume).map(|()| volume)
        })?;

        let key = volume.key();
        self.write(vec![Change::SetVolume(Box::new(volume.clone()))]).await?;
        let is_reported = |input: VolumeInput<'_>| input.replica(&volume, Some(node)).is_some();
        self.await_report(is_reported).await;
        let is_ready = |_: &Snapshot, _: &Volume| self.api.with_volumes(is_reported);
        self.wait_for_volume(&key, START_MAX, is_ready).await
    }

    /// Polls, because a report causes no event in the store.
    async fn await_report(&self, is_met: impl Fn(VolumeInput<'_>) -> bool) {
        let polling = async {
            while !self.api.with_volumes(&is_met) {
                sleep(REPORT_POLL_PERIOD).await;
            }
        };
        let _ = timeout(REPORT_MAX, polling).await;
    }
}

/// A node that the command names is asked directly, because its report may be a moment behind.
fn locate<'a>(
    input: VolumeInput<'_>,
    selector: Selector<'a>,
    find: impl FnOnce() -> Result<ListedVolume, Fault>,
) -> Result<(&'a str, NodeId), Fault> {
    let name = selector.name;
    let node = match selector.named_node(input.view)? {
        Some(node) => Some(node),
        None => find()?.node(),
    };
    let unplaced = || Fault::new(ErrorCode::NotFound, format!("no node has volume {name} yet"));
    Ok((name, node.ok_or_else(unplaced)?))
}

/// The volume with this name, if it is certain that the cluster has no other.
fn only_volume(input: VolumeInput<'_>, selector: Selector<'_>) -> Result<ListedVolume, Fault> {
    let mut candidates = volumes::listed(input, selector.name);
    candidates.retain(|it| it.record().is_none_or(|record| !input.is_abandoned(record)));
    let only = selector.choose(input.view, candidates)?;

    let silent = input.view.nodes().find(|node| !input.facts.reports.contains_key(&node.id));
    let Some((silent, node)) = silent.zip(only.node()).filter(|(it, node)| it.id != *node) else {
        return Ok(only);
    };
    let name = selector.name;
    let message =
        format!("{name} may be ambiguous: {} has not reported its volumes", silent.hostname());
    Err(refusal(message).hint(format!("use --node {}", input.view.unambiguous_node_name(node))))
}
