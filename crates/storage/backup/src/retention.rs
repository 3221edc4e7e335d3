//! Applies a retention policy such as `7d 4w 12m`, in UTC.
//!
//! The last backup always stays, and so do all backups of the 24 hours before it. Otherwise a
//! backup of data that was just damaged could push out the good backup of the same day.

use std::collections::BTreeSet;

use base::Timestamp;
use types::volume_policy::BackupRetention;

use crate::BackupSnapshot;

/// Returns the indexes of the backups to keep, given their times in milliseconds with the oldest
/// first. Only hours, days and other periods that have a backup count towards the policy.
#[must_use]
pub fn select_retained(times: &[u64], keep: BackupRetention) -> BTreeSet<usize> {
    let recent = times.last().map_or(0, |last| last.saturating_sub(DAY));
    let mut kept: BTreeSet<usize> = (0..times.len()).filter(|at| times[*at] >= recent).collect();
    let periods = |time: u64| {
        let date = Timestamp(time).civil();
        let [year, month] =
            [date.year(), date.month().into()].map(|it| u64::from(it.unsigned_abs()));
        // Weeks begin on Monday; 1970 began on a Thursday.
        [time / HOUR, time / DAY, (time / DAY + 3) / 7, year * 12 + month, year]
    };
    let counts = [keep.hours, keep.days, keep.weeks, keep.months, keep.years];
    for (unit, count) in counts.into_iter().enumerate() {
        let mut lasts: Vec<usize> = (0..times.len()).rev().collect();
        lasts.dedup_by_key(|at| periods(times[*at])[unit]);
        kept.extend(lasts.into_iter().take(count as usize));
    }
    kept
}

/// The backups to remove, given all of a volume with the oldest first, and the one just made.
pub(crate) fn select_expired(
    mut all: Vec<BackupSnapshot>,
    keep: BackupRetention,
    newest: &BackupSnapshot,
) -> Vec<BackupSnapshot> {
    // The backups of another incarnation or cluster may be all that a running cluster has.
    all.retain(|item| item.is_own && item.incarnation == newest.incarnation);
    all.retain(|item| match (&item.cluster, &item.record) {
        (cluster, _) if *cluster == newest.cluster => true,
        (Some(_), _) => false,
        // Earlier releases didn't note the cluster, so only the same volume's backups are ours.
        (None, Some(_)) => item.record == newest.record,
        (None, None) => item.created_ms.is_none_or(|it| Some(it) == newest.created_ms),
    });
    // Later times come from a clock that was wrong. Those backups stay, and push out no others.
    all.retain(|item| item.time_ms <= newest.time_ms);
    let kept_of = |positions: Vec<usize>| {
        let times: Vec<u64> = positions.iter().map(|at| all[*at].time_ms).collect();
        select_retained(&times, keep).into_iter().map(move |at| positions[at])
    };
    let (doubtful, sound): (Vec<usize>, Vec<usize>) =
        (0..all.len()).partition(|at| all[*at].is_after_empty_start);
    // Backups after an empty start push out no others either.
    let mut kept: BTreeSet<usize> = kept_of(sound).collect();
    kept.extend(kept_of((0..all.len()).collect()).filter(|at| all[*at].is_after_empty_start));
    // The last backup before an empty start may be the only copy of the lost data. The backup
    // after it stays too, because it is the evidence of the empty start.
    let firsts = doubtful.into_iter().filter(|at| *at > 0 && !all[at - 1].is_after_empty_start);
    kept.extend(firsts.flat_map(|at| [at - 1, at]));
    (0..).zip(all).filter(|(at, _)| !kept.contains(at)).map(|(_, item)| item).collect()
}

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incarnation_only_expires_its_own_backups() {
        let keep = BackupRetention { days: 2, ..BackupRetention::default() };
        let snapshot = |at: u64| BackupSnapshot {
            incarnation: (at % 2 == 1).then_some(7),
            ..BackupSnapshot::example(at * DAY, false, &[])
        };
        for (newest, expired) in [(4, 0), (5, 1)] {
            let all = (0..6).map(snapshot).collect();
            assert_eq!(select_expired(all, keep, &snapshot(newest)), [snapshot(expired)]);
        }
    }

    #[test]
    fn a_backup_without_a_cluster_only_expires_for_the_same_volume() {
        let keep = BackupRetention { days: 1, ..BackupRetention::default() };
        let snapshot = |day: u64, record: Option<&str>, created_ms| BackupSnapshot {
            record: record.map(str::to_owned),
            created_ms,
            ..BackupSnapshot::example(day * DAY, false, &[])
        };
        let newest =
            BackupSnapshot { cluster: Some("c".into()), ..snapshot(9, Some("a"), Some(1)) };
        for (record, created_ms, expires) in [
            (Some("a"), Some(2), true),
            (Some("b"), Some(1), false),
            (None, Some(1), true),
            (None, Some(2), false),
        ] {
            let all = vec![snapshot(1, record, created_ms), newest.clone()];
            assert_eq!(
                select_expired(all, keep, &newest).len(),
                usize::from(expires),
                "{record:?}"
            );
        }
    }

    #[test]
    fn the_last_backup_of_each_period_and_all_of_the_last_day_are_kept() {
        // Twice a day, up to Wednesday, 11 March 1970.
        let times: Vec<u64> = (0..140).map(|at| at * 12 * HOUR).collect();
        let keep = BackupRetention { days: 3, weeks: 3, months: 12, ..BackupRetention::default() };
        let shown = |at: usize| Timestamp(times[at]).to_string()[5..13].to_owned();
        let kept: Vec<String> = select_retained(&times, keep).into_iter().map(shown).collect();
        let expected = "01-31T12 02-28T12 03-01T12 03-08T12 03-09T12 03-10T12 03-11T00 03-11T12";
        assert_eq!(kept.join(" "), expected);
    }

    #[test]
    fn the_last_backup_before_an_empty_start_never_expires() {
        let keep = BackupRetention { days: 1, ..BackupRetention::default() };
        let expired_days = |days: &[(u64, bool)], newest: usize| {
            let all: Vec<BackupSnapshot> = days
                .iter()
                .map(|(day, empty)| BackupSnapshot::example(day * DAY, *empty, &[]))
                .collect();
            let expired = select_expired(all.clone(), keep, &all[newest]);
            expired.iter().map(|item| item.time_ms / DAY).collect::<Vec<_>>()
        };
        let days = [(1, false), (3, false), (5, true), (7, true), (9, false), (11, false)];
        assert_eq!(expired_days(&days, 3), [1]);
        assert_eq!(expired_days(&days, 5), [1, 7, 9]);
    }
}
