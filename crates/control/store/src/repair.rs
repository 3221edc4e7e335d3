//! Decides whether a damaged manager may give up its files and rejoin.
//!
//! It may only if a quorum without it verifies its files and agrees on one digest, and if no other
//! manager is being repaired. This needs no running store.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use base::Id;
use futures::future::BoxFuture;
use pki::{DataKey, NodeTls};
use tonic::Code;
use wire::raft_v1 as pb;

use crate::disk::{Disk, RealDisk};
use crate::history::History;
use crate::options::RaftTiming;
use crate::raft_types::Peer;
use crate::recovery::LogEnd;
use crate::report::{self, Report, is_quorum};
use crate::salvage::Salvaged;
use crate::transport::{Dialer, GrpcDialer};
use crate::{applied_index, tasks};

/// What the other managers say about a repair.
#[derive(Debug)]
pub enum Verdict {
    Trusted(TrustedLog),
    /// Another manager is being repaired, or the answers came from different moments. Ask again.
    Wait,
    /// The others may have a leader, but no quorum of them has confirmed its state. Some may be
    /// down or damaged, or run a release that can't be asked.
    Unconfirmed,
    NoLeader {
        /// The intact manager with the newest log, if any has responded.
        newest: Option<IntactManager>,
    },
}

#[derive(Debug)]
pub struct IntactManager {
    pub address: String,
    pub last: LogEnd,
    /// The last entry that any intact manager has applied.
    pub committed: Option<LogEnd>,
}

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

/// Asks the managers at these addresses, and any others that they know.
#[must_use]
pub fn assess_repair(
    tls: &Arc<NodeTls>,
    timing: RaftTiming,
    managers: Vec<String>,
) -> BoxFuture<'static, Verdict> {
    let node = tls.identity().node;
    let dialer = GrpcDialer { tls: Arc::clone(tls), timing };
    Box::pin(async move { assess(&dialer, node, &managers).await })
}

pub(crate) async fn assess(dialer: &dyn Dialer, node: Id, managers: &[String]) -> Verdict {
    let leader = match find_leader(dialer, node, managers).await {
        Ok(leader) => leader,
        Err(verdict) => return verdict,
    };

    // A new checkpoint shows that the quorum agrees now, and not only that it once did.
    let renew = pb::CheckRequest { renew: true, ..Default::default() };
    let Ok(renewed) = report::request(dialer, &leader, renew).await else { return Verdict::Wait };
    let Some(checkpoint) = renewed.checkpoint else { return Verdict::Unconfirmed };

    let others = renewed.membership.nodes().filter(|(_, peer)| peer.node != node.as_u128());
    let others: Vec<Peer> = others.map(|(_, peer)| peer.clone()).collect();
    let checkpoint_min = checkpoint.entry.map_or(0, |id| id.index);
    let verify = pb::CheckRequest { checkpoint_min, verify: true, ..Default::default() };
    let responses = report::request_all(dialer, &others, verify).await;
    let reports: Vec<Report> = responses.into_iter().flatten().collect();

    let confirms = |it: &&Report| it.is_sound && it.checkpoint.as_ref() == Some(&checkpoint);
    let confirmed: BTreeSet<u64> = reports.iter().filter(confirms).map(|it| it.raft_id).collect();
    // The new copy comes from the leader, so it must be one of them.
    if !is_quorum(&renewed.membership, &confirmed) || !confirmed.contains(&renewed.raft_id) {
        let mut entries = reports.iter().filter_map(|it| it.checkpoint.as_ref()?.entry);
        let has_moved_on = entries.any(|id| id.index > checkpoint_min);
        return if has_moved_on { Verdict::Wait } else { Verdict::Unconfirmed };
    }

    let claim = pb::CheckRequest { claim_repair: true, ..Default::default() };
    match report::request(dialer, &leader, claim).await {
        Ok(report) if report.may_repair => Verdict::Trusted(TrustedLog(report.history)),
        _ => {
            tasks::reached("repair waits for its turn");
            Verdict::Wait
        }
    }
}

async fn find_leader(dialer: &dyn Dialer, node: Id, managers: &[String]) -> Result<Peer, Verdict> {
    let any_manager = |address: &String| Peer { node: 0, address: address.clone() };
    let given: Vec<Peer> = managers.iter().map(any_manager).collect();
    let mut responses = report::request_all(dialer, &given, pb::CheckRequest::default()).await;

    let members = responses.iter().flatten().flat_map(|it| it.membership.nodes());
    let named: BTreeSet<&String> = members.map(|(_, peer)| &peer.address).collect();
    let further: Vec<Peer> =
        named.into_iter().filter(|it| !managers.contains(it)).map(any_manager).collect();
    responses.extend(report::request_all(dialer, &further, pb::CheckRequest::default()).await);

    let is_own = |it: &Report| {
        it.membership.get_node(&it.raft_id).is_some_and(|peer| peer.node == node.as_u128())
    };
    let others = || responses.iter().flatten().filter(|it| !is_own(it));
    if let Some(leader) = others().filter(|it| it.is_leader).max_by_key(|it| it.last_entry) {
        return Ok(any_manager(&leader.address));
    }

    // An older release can't be asked, and a manager with a leader only responds to members.
    let may_have_leader = |it: &Result<Report, tonic::Status>| {
        let code = it.as_ref().err().map(tonic::Status::code);
        matches!(code, Some(Code::Unimplemented | Code::PermissionDenied))
    };
    if responses.iter().any(may_have_leader) || responses.iter().flatten().any(|it| it.is_leader) {
        return Err(Verdict::Unconfirmed);
    }
    let intact = || others().filter(|it| it.is_sound);
    let committed = intact().filter_map(|it| it.history.last()).max().map(LogEnd::of);
    let newest = intact().max_by_key(|it| it.last_entry).and_then(|it| {
        let last = LogEnd::of(it.last_entry?);
        Some(IntactManager { address: it.address.clone(), last, committed })
    });
    Err(Verdict::NoLeader { newest })
}
