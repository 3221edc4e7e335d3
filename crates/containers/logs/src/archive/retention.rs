//! Decides which retained logs a node deletes.
//!
//! Logs expire by age. Beyond that, the service that uses the most space gives up a log of the
//! version that uses the most, and short runs go first. For example, a release that crashes 1,000
//! times loses its own logs as soon as it has more than any other.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use base::{Millis, Timestamp};

use super::FormerLog;

/// A log counts as at least this large, which limits the number of directories.
const COST_MIN: u64 = 64 * 1024;
const SHORT_RUN: Millis = Millis::from_secs(600);
/// The logs may use one part in this many of their disk.
const DISK_SHARE: u64 = 20;
const BUDGET_MAX: u64 = 4 << 30;

/// The disk of the logs.
#[derive(Clone, Copy, Debug)]
pub struct LogDisk {
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// The logs must not make it fuller than this.
    pub percent_max: u8,
}

/// Returns the positions of the logs to delete.
pub(super) fn expired(all: &[FormerLog], oldest: Timestamp, disk: LogDisk) -> Vec<usize> {
    let cost = |at: &usize| all[*at].bytes.max(COST_MIN);
    let (mut expired, kept): (Vec<usize>, Vec<usize>) =
        (0..all.len()).partition(|at| all[*at].ended < oldest);

    let capacity = disk.used_bytes + disk.free_bytes;
    let others = disk.used_bytes.saturating_sub(all.iter().map(|log| log.bytes).sum());
    let room = (capacity / 100 * u64::from(disk.percent_max)).saturating_sub(others);
    let budget = (capacity / DISK_SHARE).min(BUDGET_MAX).min(room);
    let mut total: u64 = kept.iter().map(cost).sum();
    if total <= budget {
        return expired;
    }

    let mut groups = BTreeMap::<_, BTreeMap<u64, Vec<usize>>>::new();
    for at in kept {
        let versions = groups.entry(all[at].task.service).or_default();
        versions.entry(all[at].revision).or_default().push(at);
    }
    let by_size = |mut logs: Vec<usize>| {
        let is_long = |log: &FormerLog| log.ended.since(log.created) >= SHORT_RUN;
        logs.sort_by_key(|at| Reverse((is_long(&all[*at]), all[*at].ended)));
        (logs.iter().map(cost).sum::<u64>(), logs)
    };
    let mut services = Vec::from_iter(
        groups
            .into_values()
            .map(|versions| BinaryHeap::from_iter(versions.into_values().map(by_size))),
    );
    let size_of = |versions: &BinaryHeap<(u64, _)>| versions.iter().map(|it| it.0).sum::<u64>();
    let mut largest = BinaryHeap::from_iter(services.iter().map(size_of).zip(0_usize..));

    while total > budget
        && let Some((service_size, service)) = largest.pop()
        && let Some((version_size, mut logs)) = services[service].pop()
        && let Some(at) = logs.pop()
    {
        total -= cost(&at);
        largest.push((service_size - cost(&at), service));
        services[service].push((version_size - cost(&at), logs));
        expired.push(at);
    }
    expired
}

#[cfg(test)]
mod tests {
    use base::Id;
    use interfaces::runtime::FormerTask;
    use types::{ServiceId, TaskId};

    use super::*;

    const MB: u64 = 1 << 20;
    /// The logs get 100 MB.
    const DISK: LogDisk = LogDisk { used_bytes: 500 * MB, free_bytes: 1_500 * MB, percent_max: 80 };

    fn log(service: u128, revision: u64, [created, ended]: [u64; 2], bytes: u64) -> FormerLog {
        let id = Id::from_u128(service).unwrap();
        let task = FormerTask { id: TaskId(id), service: ServiceId(id), slot: 1 };
        let [created, ended] = [created, ended].map(|second| Timestamp(second * 1_000));
        FormerLog { task, revision, created, ended, bytes }
    }

    #[test]
    fn a_crash_loop_and_a_noisy_service_only_displace_their_own_short_runs() {
        let mut all = vec![log(1, 1, [0, 5], MB), log(1, 2, [5, 900], MB), log(2, 1, [0, 1], MB)];
        all.extend((1_000..4_000).map(|at| log(1, 2, [at, at + 1], 100)));
        all.extend((1_000..1_010).map(|at| log(3, 1, [at, at + 1], 20 * MB)));
        let gone = expired(&all, Timestamp(0), DISK);
        assert!(gone.iter().all(|at| *at > 2));
        assert!(gone.contains(&3) && !gone.contains(&3_002) && !gone.contains(&3_012));
        let kept = (0..all.len()).filter(|at| !gone.contains(at));
        let bytes: u64 = kept.map(|at| all[at].bytes.max(COST_MIN)).sum();
        assert!((80 * MB..=100 * MB).contains(&bytes), "{bytes}");
    }

    #[test]
    fn logs_go_with_age_and_when_their_disk_is_crowded() {
        let all = [log(1, 1, [0, 5], MB), log(1, 1, [5, 9], MB)];
        assert_eq!(expired(&all, Timestamp(6_000), DISK), [0]);
        let crowded = LogDisk { used_bytes: 1_700 * MB, free_bytes: 300 * MB, ..DISK };
        assert_eq!(expired(&all, Timestamp(0), crowded), [0, 1]);
    }
}
