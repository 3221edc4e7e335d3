//! Asks the other managers on behalf of one that may need a repair. This needs no running store.
//!
//! A damaged manager may only give up its files and rejoin if a quorum without it verifies its
//! files and agrees on one digest, and if no other manager is being repaired.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use base::Id;
use futures::future::BoxFuture;
use pki::{DataKey, NodeTls};
use recovery::{Advice, Condition, KeptReason, LogSummary, Reply};
use tonic::Code;
use wire::raft_v1 as pb;

use crate::disk::{Disk, RealDisk};
use crate::health::DamageKind;
use crate::history::History;
use crate::options::RaftTiming;
use crate::pacing::Pacing;
use crate::raft_types::Peer;
use crate::report::{self, Report, is_quorum};
use crate::salvage::Salvaged;
use crate::transport::{Dialer, GrpcDialer};
use crate::{applied_index, tasks};

/// The applied entries of a quorum that has verified its files.
#[derive(Debug)]
pub struct TrustedLog(History);

/// The committed entries that only a damaged manager had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnEntries {
    None,
    /// Its files don't say which entries were committed, or the quorum's history doesn't reach back
    /// to them.
    Unknown,
    /// `from` is missing if the files don't show where the two logs part.
    Some {
        from: Option<u64>,
        to: u64,
    },
}

impl OwnEntries {
    /// Says why the log of a manager that rejoins after this damage is set aside.
    #[must_use]
    pub fn reason_to_keep(self, damage: DamageKind) -> KeptReason {
        match (self, damage) {
            // Its own entries may have the same IDs as the cluster's, if it has repeated a term.
            (_, DamageKind::Superseded) => KeptReason::Superseded,
            (Self::Some { from, to }, _) => KeptReason::OwnEntries { from, to },
            (_, DamageKind::Diverged) => KeptReason::Diverged,
            (Self::Unknown, _) => KeptReason::Damaged,
            (Self::None, _) => KeptReason::Replaced,
        }
    }
}

impl TrustedLog {
    /// Compares the files of a stopped store with the quorum's log. It blocks.
    #[must_use]
    pub fn own_entries(&self, dir: &Path, key: &DataKey) -> OwnEntries {
        self.own_entries_on(&(Arc::new(RealDisk::at(dir)) as Arc<dyn Disk>), key)
    }

    pub(crate) fn own_entries_on(&self, disk: &Arc<dyn Disk>, key: &DataKey) -> OwnEntries {
        let salvaged = Salvaged::read(disk, key).ok();
        let snapshot = salvaged.as_ref().and_then(|it| it.snapshot.as_ref()?.meta.last_log_id);
        let Some(applied) = applied_index::read(&**disk) else { return OwnEntries::Unknown };
        let applied = snapshot.map_or(applied, |snapshot| snapshot.max(applied));

        // A leader that repeats its term reuses IDs, so later entries can seem to match again.
        let from = salvaged.as_ref().and_then(|it| it.history().first_difference(&self.0));
        let from = from.filter(|from| *from <= applied.index);
        let is_beyond = self.0.last().is_none_or(|last| applied.index > last.index);
        if from.is_some() || is_beyond || self.0.contradicts(&applied) {
            OwnEntries::Some { from, to: applied.index }
        } else if self.0.contains(&applied) {
            // Later entries may have been committed without this manager learning of it.
            let last = salvaged.and_then(|it| Some((it.history().last()?, it.highest)));
            let is_covered = last.is_none_or(|(last, highest)| {
                (last.index <= applied.index || self.0.contains(&last))
                    && self.0.last().is_some_and(|theirs| highest <= theirs.index)
            });
            if is_covered { OwnEntries::None } else { OwnEntries::Unknown }
        } else {
            OwnEntries::Unknown
        }
    }
}

/// Asks the manager at this address for the state of its store.
pub fn ask_for_log(tls: &Arc<NodeTls>, address: &str) -> BoxFuture<'static, Reply<LogSummary>> {
    // The answer is worth waiting for, unlike a heartbeat's.
    let dialer =
        GrpcDialer { tls: Arc::clone(tls), pacing: Arc::new(Pacing::new(RaftTiming::WAN)) };
    let address = address.to_owned();
    Box::pin(async move { ask(&dialer, &address).await })
}

pub(crate) async fn ask(dialer: &dyn Dialer, address: &str) -> Reply<LogSummary> {
    match report::request(dialer, &any_manager(address), pb::CheckRequest::default()).await {
        Ok(report) => Reply::Given(report.summary()),
        Err(status) if status.code() == Code::Unimplemented => Reply::Unsupported,
        Err(_) => Reply::Failed,
    }
}

/// Gets the permission to rejoin through this leader.
///
/// # Errors
/// Returns what the repair is waiting for.
pub fn confirm_repair(
    tls: &Arc<NodeTls>,
    timing: RaftTiming,
    leader: String,
) -> BoxFuture<'static, Result<TrustedLog, Advice>> {
    let node = tls.identity().node;
    let dialer = GrpcDialer { tls: Arc::clone(tls), pacing: Arc::new(Pacing::new(timing)) };
    Box::pin(async move { confirm(&dialer, node, &leader).await })
}

pub(crate) async fn confirm(
    dialer: &dyn Dialer,
    node: Id,
    leader: &str,
) -> Result<TrustedLog, Advice> {
    let leader = any_manager(leader);

    // A new checkpoint shows that the quorum agrees now, and not only that it once did.
    let renew = pb::CheckRequest { renew: true, ..Default::default() };
    let renewed = report::request(dialer, &leader, renew).await.map_err(|_| Advice::AwaitRepair)?;
    let checkpoint = renewed.checkpoint.ok_or(Advice::Unconfirmed)?;

    let others = renewed.membership.nodes().filter(|(_, peer)| peer.node != node.as_u128());
    let others: Vec<Peer> = others.map(|(_, peer)| peer.clone()).collect();
    let checkpoint_min = checkpoint.entry.map_or(0, |id| id.index);
    let verify = pb::CheckRequest { checkpoint_min, verify: true, ..Default::default() };
    let responses = report::request_all(dialer, &others, verify).await;
    let reports: Vec<Report> = responses.into_iter().flatten().collect();

    let confirms = |it: &&Report| {
        it.condition == Condition::Sound && it.checkpoint.as_ref() == Some(&checkpoint)
    };
    let confirmed: BTreeSet<u64> = reports.iter().filter(confirms).map(|it| it.raft_id).collect();
    // The new copy comes from the leader, so it must be one of them.
    if !is_quorum(&renewed.membership, &confirmed) || !confirmed.contains(&renewed.raft_id) {
        let mut entries = reports.iter().filter_map(|it| it.checkpoint.as_ref()?.entry);
        let has_moved_on = entries.any(|id| id.index > checkpoint_min);
        return Err(if has_moved_on { Advice::AwaitRepair } else { Advice::Unconfirmed });
    }

    let claim = pb::CheckRequest { claim_repair: true, ..Default::default() };
    match report::request(dialer, &leader, claim).await {
        Ok(report) if report.may_repair => Ok(TrustedLog(report.history)),
        _ => {
            tasks::reached("repair waits for its turn");
            Err(Advice::AwaitRepair)
        }
    }
}

fn any_manager(address: &str) -> Peer {
    Peer { node: 0, address: address.to_owned() }
}
