//! Tells a cluster's backups from those of other copies of it, which share its repositories.
//!
//! Each restore of a cluster begins an incarnation, and the previous one may still be running. A
//! cluster therefore restores the backups of its ancestors, but only ever removes its own.

use crate::BackupSnapshot;

#[derive(Clone, Debug, Default)]
pub struct Lineage {
    /// The ID that all copies of the cluster have.
    pub cluster: Option<String>,
    /// The oldest first, ending with the present one. The original cluster has none.
    pub incarnations: Vec<u64>,
    /// The time of the last backup in the volume's record. It is this cluster's even if a node of
    /// an earlier release made it, which notes no incarnation.
    pub latest_ms: Option<u64>,
}

impl Lineage {
    pub(crate) fn own(&self) -> Option<u64> {
        self.incarnations.last().copied()
    }

    /// The number of restores before the backup was made; `None` if no ancestor made it.
    fn depth(&self, snapshot: &BackupSnapshot) -> Option<usize> {
        let Some(incarnation) = snapshot.incarnation else { return Some(0) };
        self.incarnations.iter().position(|known| *known == incarnation).map(|at| at + 1)
    }

    /// Marks the backups of other copies, given all of a volume with the oldest first. An ancestor
    /// counts as another copy from the first regular backup of its successor on, and so does an
    /// unrelated cluster: its backups are only inherited from before this one had any.
    pub(crate) fn mark_foreign(&self, all: &mut [BackupSnapshot]) {
        let mut reached = 0;
        let mut has_own = false;
        for snapshot in all {
            let depth = self.depth(snapshot);
            let is_recorded = self.latest_ms == Some(snapshot.time_ms);
            let is_ours = self.cluster.as_ref().zip(snapshot.cluster.as_ref()).map(|(a, b)| a == b);
            snapshot.is_foreign = depth.is_none_or(|depth| depth < reached && !is_recorded)
                || has_own && is_ours == Some(false);
            if !snapshot.is_after_empty_start {
                has_own |= is_ours.unwrap_or(is_recorded);
                reached = reached.max(depth.unwrap_or(0));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use types::volume_policy::BackupRetention;

    use super::*;
    use crate::{BackupList, choose_snapshot};

    /// Returns the position of the chosen backup. They are a second apart.
    fn choose(incarnations: &[u64], makers: &[Option<u64>], at: Option<u64>) -> Option<u64> {
        let snapshot = |(second, maker): (u64, &Option<u64>)| BackupSnapshot {
            incarnation: *maker,
            ..BackupSnapshot::example(second * 1_000, false, &[])
        };
        let mut all: Vec<_> = (0..).zip(makers).map(snapshot).collect();
        Lineage { incarnations: incarnations.to_vec(), ..Lineage::default() }
            .mark_foreign(&mut all);
        let list = BackupList { all, ..BackupList::default() };
        Some(choose_snapshot(&list, &[], at, 0).ok()?.snapshot.time_ms / 1_000)
    }

    #[test]
    fn each_copy_restores_its_own_backups_or_else_those_of_its_ancestors() {
        let makers = [None, Some(7), None, Some(8)];
        for (lineage, chosen) in [(&[][..], 2), (&[7], 1), (&[8], 3), (&[9], 2), (&[7, 9], 1)] {
            assert_eq!(choose(lineage, &makers, None), Some(chosen), "{lineage:?}");
        }
    }

    #[test]
    fn clusters_that_share_a_target_restore_and_remove_only_their_own_backups() {
        let snapshot = |(second, cluster): (u64, &str)| BackupSnapshot {
            cluster: Some(cluster.to_owned()),
            ..BackupSnapshot::example(second * 1_000, false, &[])
        };
        let mut all = Vec::from_iter((0..).zip(["a", "b", "a", "b"]).map(snapshot));
        for (own, foreign) in
            [("a", [false, true, false, true]), ("b", [false, false, true, false])]
        {
            Lineage { cluster: Some(own.to_owned()), ..Lineage::default() }.mark_foreign(&mut all);
            assert_eq!(Vec::from_iter(all.iter().map(|it| it.is_foreign)), foreign, "{own}");
        }

        let mut list = BackupList { all: all.clone(), ..BackupList::default() };
        Lineage { cluster: Some("c".to_owned()), ..Lineage::default() }.mark_foreign(&mut list.all);
        assert!(choose_snapshot(&list, &[], None, 9_000).is_err(), "a third one has to be told");

        let keep = BackupRetention { days: 1, ..BackupRetention::default() };
        let expired = crate::retention::select_expired(all.clone(), keep, &all[3]);
        assert!(expired.iter().all(|it| it.cluster == all[3].cluster), "{expired:?}");
    }

    #[test]
    fn the_user_chooses_if_another_copy_is_days_ahead() {
        let later = 3 * 86_400_000;
        let other =
            BackupSnapshot { is_foreign: true, ..BackupSnapshot::example(later, false, &[]) };
        let all = vec![BackupSnapshot::example(0, false, &[]), other];
        let list = BackupList { all, ..BackupList::default() };
        for at in [None, Some(0), Some(later)] {
            let choice = choose_snapshot(&list, &[], at, later);
            assert_eq!(choice.ok().map(|choice| choice.snapshot.time_ms), at);
        }
    }

    #[test]
    fn the_backup_of_another_copy_is_only_restored_by_its_exact_time() {
        let chosen = [None, Some(5_000), Some(999)].map(|at| choose(&[], &[Some(7)], at));
        assert_eq!(chosen, [None, None, Some(0)]);
    }
}
