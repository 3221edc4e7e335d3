//! Chooses the backup to restore, and explains why any newer ones were skipped.

use std::io;

use crate::{BackupList, BackupSnapshot, CLOCK_MARGIN_MS, invalid_data, summarize_names};

#[derive(Debug)]
pub struct RestoreChoice {
    /// The backup of the volume that was asked for.
    pub snapshot: BackupSnapshot,
    /// For each of the other volumes, its backup of the same moment, if it was in the group then.
    pub others: Vec<Option<BackupSnapshot>>,
    pub notes: Vec<String>,
}

/// The reasons to skip a backup, from the mildest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Flaw {
    Future,
    /// If a service was renamed, its data is in such a backup, and not in one of the empty volume.
    Unrelated,
    AfterEmptyStart,
    /// The backup of this other volume from the same freeze is missing.
    Incomplete(String),
    Foreign,
}

/// `--at` is given in whole seconds, and means the end of that second.
const EXACT_MS: u64 = 1_000;
/// A test copy of the cluster is rarely this far ahead of the real one.
const DOUBT_AFTER_MS: u64 = 86_400_000;

/// Chooses the newest sound backup of `own` up to `at_ms`, together with the backups of `others`
/// from the same moment. A backup whose exact time is given is taken despite a doubtful history.
pub fn choose_snapshot(
    own: &BackupList,
    others: &[BackupList],
    at_ms: Option<u64>,
    now_ms: u64,
) -> io::Result<RestoreChoice> {
    let flaw = |snapshot: &BackupSnapshot| {
        let is_named = at_ms.is_some_and(|at| at - snapshot.time_ms < EXACT_MS);
        let flaw = find_flaw(snapshot, others, now_ms);
        match is_named {
            true => flaw.filter(|flaw| matches!(flaw, Flaw::Incomplete(_))),
            false if snapshot.is_unrelated => Some(Flaw::Unrelated),
            false => snapshot.is_foreign.then_some(Flaw::Foreign).or(flaw),
        }
    };
    let in_time = own.all.iter().rev().filter(|item| at_ms.is_none_or(|at| item.time_ms <= at));
    let candidates: Vec<(&BackupSnapshot, Option<Flaw>)> =
        in_time.map(|item| (item, flaw(item))).collect();
    let best = candidates.iter().enumerate().min_by_key(|(_, (_, flaw))| flaw);
    let Some((position, (snapshot, flaw))) = best else { return Err(none_found(own)) };
    check_other_copy(&own.volume, snapshot, &candidates[..position])?;
    let mut notes = describe_skipped(&candidates[..position]);
    match flaw {
        Some(Flaw::Incomplete(other)) => {
            return Err(invalid_data(format!(
                "{other} has no backup from the same point in time as any backup of {0}: use \
                 `--only` to restore just {0}",
                own.volume
            )));
        }
        Some(flaw @ (Flaw::Foreign | Flaw::Unrelated)) => {
            let origin = match flaw {
                Flaw::Foreign => "from another cluster, or a copy of this one",
                _ => "of another service's volume with that name",
            };
            return Err(invalid_data(format!(
                "{} only has backups {origin}: to restore backup {snapshot} anyway, pass its time \
                 to --at",
                own.volume
            )));
        }
        Some(Flaw::Future) => notes.push("it is dated in the future: check the clocks".into()),
        Some(Flaw::AfterEmptyStart) => {
            notes.push("it was made after the volume started empty".into())
        }
        None => {}
    }
    if !own.unreadable.is_empty() {
        notes.push(format!("skipped the unreadable {}", summarize_names(&own.unreadable)));
    }
    if at_ms.is_none() {
        check_one_history(own)?;
        notes.extend(describe_origin(own, snapshot).filter(|_| own.cluster.is_some()));
        notes.extend(describe_neighbors(own).filter(|_| snapshot.size_bytes == 0));
    }
    let others = others.iter().map(|other| same_moment(snapshot, other).cloned()).collect();
    Ok(RestoreChoice { snapshot: (*snapshot).clone(), others, notes })
}

/// Leaves the choice to the user if another copy of the cluster has much newer data. That copy may
/// have been the real cluster, restored earlier from the same file.
fn check_other_copy(
    volume: &str,
    chosen: &BackupSnapshot,
    skipped: &[(&BackupSnapshot, Option<Flaw>)],
) -> io::Result<()> {
    let is_rival =
        |it: &&BackupSnapshot| it.is_foreign && it.time_ms - chosen.time_ms > DOUBT_AFTER_MS;
    let Some(newer) = skipped.iter().map(|(it, _)| *it).find(is_rival) else { return Ok(()) };
    Err(invalid_data(format!(
        "{volume} has backup {chosen}, and the much newer backup {newer} from another cluster, \
         or a copy of this one: pass the time of one to --at"
    )))
}

/// Leaves the choice to the user if other clusters have taken turns, so that the newest backup may
/// be either one's.
fn check_one_history(list: &BackupList) -> io::Result<()> {
    let usable = list.all.iter().filter(|it| !it.is_foreign && !it.is_after_empty_start);
    let mut clusters = Vec::from_iter(usable.filter_map(|it| it.cluster.as_ref()));
    clusters.dedup();
    if clusters.iter().enumerate().all(|(at, cluster)| !clusters[..at].contains(cluster)) {
        return Ok(());
    }
    Err(invalid_data(format!(
        "several clusters have backed up {0} to this target: pass the time of a backup to --at, \
         from `shoal volume backups {0} --format '{{{{.Time}}}} {{{{.Cluster}}}}'`",
        list.volume
    )))
}

/// Another cluster may have been a test, and not the predecessor of this one.
fn describe_origin(list: &BackupList, chosen: &BackupSnapshot) -> Option<String> {
    let cluster = chosen.cluster.as_ref().filter(|it| list.cluster.as_ref() != Some(it))?;
    let earlier = list.all.iter().rev().filter(|it| it.time_ms < chosen.time_ms && !it.is_foreign);
    let mut others = earlier.filter_map(|it| Some((it, it.cluster.as_ref()?)));
    let other = others.find(|(_, other)| *other != cluster).map(|(last, other)| {
        format!("; the last backup of cluster {other} is {last} (use --at TIME to restore it)")
    });
    Some(format!("it was made by another cluster, {cluster}{}", other.unwrap_or_default()))
}

/// A stack that was deployed under another name has volumes with other names.
fn describe_neighbors(own: &BackupList) -> Option<String> {
    (!own.neighbors.is_empty()).then(|| {
        format!(
            "the target has backups of {}: to restore one, give the stack and volume that name",
            summarize_names(&own.neighbors)
        )
    })
}

fn same_moment<'a>(snapshot: &BackupSnapshot, other: &'a BackupList) -> Option<&'a BackupSnapshot> {
    let found = other.all.iter().find(|item| item.time_ms == snapshot.time_ms);
    found.filter(|_| snapshot.group.contains(&other.volume))
}

fn find_flaw(snapshot: &BackupSnapshot, others: &[BackupList], now_ms: u64) -> Option<Flaw> {
    let mut is_after_empty_start = snapshot.is_after_empty_start;
    for other in others.iter().filter(|other| snapshot.group.contains(&other.volume)) {
        match same_moment(snapshot, other) {
            Some(found) => is_after_empty_start |= found.is_after_empty_start,
            None => return Some(Flaw::Incomplete(other.volume.clone())),
        }
    }
    let is_future = snapshot.time_ms > now_ms.saturating_add(CLOCK_MARGIN_MS);
    is_after_empty_start.then_some(Flaw::AfterEmptyStart).or(is_future.then_some(Flaw::Future))
}

fn describe_skipped(skipped: &[(&BackupSnapshot, Option<Flaw>)]) -> Vec<String> {
    let describe = |same: &[(&BackupSnapshot, Option<Flaw>)]| {
        let (newest, flaw) = &same[0];
        let reason = match flaw.as_ref()? {
            Flaw::Future => "dated in the future".to_owned(),
            Flaw::AfterEmptyStart => {
                "made after the volume started empty (use --at TIME to restore it)".to_owned()
            }
            Flaw::Foreign => {
                "made by another cluster, or a copy of this one (use --at TIME to restore it)"
                    .to_owned()
            }
            Flaw::Unrelated => "of another service's volume with this name".to_owned(),
            Flaw::Incomplete(other) => {
                format!("with no backup of {other} from the same point in time")
            }
        };
        Some(match same.len() - 1 {
            0 => format!("skipped backup {newest}, {reason}"),
            more => format!("skipped backup {newest} and {more} before it, {reason}"),
        })
    };
    skipped.chunk_by(|a, b| a.1 == b.1).filter_map(describe).take(3).collect()
}

fn none_found(own: &BackupList) -> io::Error {
    invalid_data(match own.all.first() {
        Some(first) => format!("--at: the oldest backup is {first}"),
        None if own.unreadable.is_empty() => {
            let neighbors = describe_neighbors(own).map(|text| format!("; {text}"));
            format!("{} has no backup{}", own.volume, neighbors.unwrap_or_default())
        }
        None => {
            format!(
                "{} has no readable backup: cannot read {}",
                own.volume,
                summarize_names(&own.unreadable)
            )
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const NOW: u64 = 10 * HOUR;

    fn backups(volume: &str, all: &[(u64, bool, &[&str])]) -> BackupList {
        let all = all
            .iter()
            .map(|(hour, empty, group)| BackupSnapshot::example(hour * HOUR, *empty, group));
        BackupList { volume: volume.into(), all: all.collect(), ..BackupList::default() }
    }

    #[test]
    fn doubtful_backups_are_skipped_unless_they_are_named() {
        let own =
            backups("data", &[(1, false, &[]), (2, false, &[]), (3, true, &[]), (99, false, &[])]);
        let hour = |at| choose_snapshot(&own, &[], at, NOW).unwrap().snapshot.time_ms / HOUR;
        assert_eq!(
            [None, Some(4 * HOUR), Some(3 * HOUR + 999), Some(99 * HOUR)].map(hour),
            [2, 2, 3, 99]
        );
        let notes = choose_snapshot(&own, &[], None, NOW).unwrap().notes;
        assert!(notes[0].contains("future") && notes[1].contains("started empty"), "{notes:?}");
        assert!(
            choose_snapshot(&own, &[], Some(1), NOW)
                .unwrap_err()
                .to_string()
                .contains("the oldest")
        );
    }

    #[test]
    fn a_missing_or_empty_backup_points_to_the_other_volumes_in_the_target() {
        let mut own = BackupList { neighbors: vec!["shop_data".into()], ..backups("data", &[]) };
        let error = choose_snapshot(&own, &[], None, NOW).unwrap_err().to_string();
        assert!(error.contains("backups of shop_data"), "{error}");

        for (size_bytes, is_named) in [(0, true), (1, false)] {
            own.all = vec![BackupSnapshot { size_bytes, ..BackupSnapshot::example(1, false, &[]) }];
            let notes = choose_snapshot(&own, &[], None, NOW).unwrap().notes.concat();
            assert_eq!(notes.contains("backups of shop_data"), is_named, "{notes}");
        }
    }

    #[test]
    fn a_restore_names_the_other_clusters_that_have_used_the_target() {
        let mut own = backups("data", &[(1, false, &[]), (2, false, &[])]);
        own.cluster = Some("new".to_owned());
        for (clusters, named) in [
            (["old", "new"], [false, false]),
            (["staging", "staging"], [false, true]),
            (["old", "staging"], [true, true]),
        ] {
            own.all.iter_mut().zip(clusters).for_each(|(it, id)| it.cluster = Some(id.into()));
            let notes = choose_snapshot(&own, &[], None, NOW).unwrap().notes.concat();
            assert_eq!(["old", "staging"].map(|id| notes.contains(id)), named, "{notes}");
        }
    }

    #[test]
    fn a_doubtful_backup_is_better_than_none() {
        let choice =
            choose_snapshot(&backups("data", &[(1, true, &[]), (2, true, &[])]), &[], None, NOW);
        let choice = choice.unwrap();
        assert_eq!(choice.snapshot.time_ms, 2 * HOUR);
        assert_eq!(choice.notes, ["it was made after the volume started empty"]);
    }

    #[test]
    fn a_group_goes_back_to_the_last_moment_that_all_members_have() {
        let own = backups("data", &[(1, false, &[]), (2, false, &["log"]), (3, false, &["log"])]);
        let log = [backups("log", &[(1, false, &[]), (2, false, &["data"])])];
        let choice = choose_snapshot(&own, &log, None, NOW).unwrap();
        assert_eq!(choice.snapshot.time_ms, 2 * HOUR);
        assert_eq!(choice.others[0].as_ref().unwrap().time_ms, 2 * HOUR);
        assert_eq!(choose_snapshot(&own, &log, Some(HOUR), NOW).unwrap().others, [None]);
        let lone = backups("data", &[(3, false, &["log"])]);
        assert!(
            choose_snapshot(&lone, &log, None, NOW).unwrap_err().to_string().contains("--only")
        );
    }
}
