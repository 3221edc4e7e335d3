//! Decides how long a node retains the anonymous volumes that its former tasks have written to.

use std::collections::{BTreeMap, BTreeSet};

use base::Timestamp;
use types::last_copy::Expiry;
use types::limits::{TASK_VOLUME_RETENTION, TASK_VOLUMES_RETAINED_MAX};

/// Above this share of a disk in use, retained volumes give way. It is below the default threshold
/// for a disk that is nearly full, so that they never cause that problem by themselves.
const CROWDED_PERCENT: u64 = 85;
/// On a crowded disk they may still use a tenth of the free space. Deleting them would gain little.
const CROWDED_DIVISOR: u64 = 10;

/// An anonymous volume whose task is gone.
#[derive(Clone, Debug)]
pub struct FormerVolume {
    pub name: String,
    /// Equal for the volumes that one slot has had at one target.
    pub series: String,
    pub created: Timestamp,
    pub retained: Timestamp,
    pub bytes: u64,
}

/// The disk that holds the volumes.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    pub used_bytes: u64,
    pub free_bytes: u64,
}

/// Returns the volumes to delete now.
///
/// A volume stays for a week, within two bounds. A slot keeps only its oldest, its largest and its
/// newest volume for each target. And on a crowded disk, the newest volumes that fit stay.
///
/// For example, an update leaves a database's volume behind, and the new version crashes a hundred
/// times. The database's volume stays as the oldest, along with at most two of the hundred.
#[must_use]
pub fn expired(all: &[FormerVolume], disk: DiskSpace, now: Timestamp) -> BTreeMap<String, Expiry> {
    let is_recent = |volume: &&FormerVolume| now < expires_at(volume.retained);
    let mut recent: Vec<&FormerVolume> = all.iter().filter(is_recent).collect();
    recent.sort_by_key(|volume| std::cmp::Reverse(volume.created));
    let chosen = choose_per_series(&recent);

    let mut verdicts: BTreeMap<_, _> = all.iter().map(|it| (&it.name, Expiry::Age)).collect();
    let mut room = budget(all.iter().map(|volume| volume.bytes).sum(), disk);
    let mut count = 0;
    for volume in recent {
        if !chosen.contains(volume.name.as_str()) || count == TASK_VOLUMES_RETAINED_MAX {
            verdicts.insert(&volume.name, Expiry::Count);
        } else if let Some(left) = room.checked_sub(volume.bytes) {
            room = left;
            count += 1;
            verdicts.remove(&volume.name);
        } else {
            verdicts.insert(&volume.name, Expiry::DiskSpace);
        }
    }
    verdicts.into_iter().map(|(name, expiry)| (name.clone(), expiry)).collect()
}

#[must_use]
pub fn expires_at(retained: Timestamp) -> Timestamp {
    retained + TASK_VOLUME_RETENTION
}

fn choose_per_series<'a>(newest_first: &[&'a FormerVolume]) -> BTreeSet<&'a str> {
    let mut series = BTreeMap::<&str, Vec<&FormerVolume>>::new();
    for volume in newest_first {
        series.entry(&volume.series).or_default().push(volume);
    }

    let mut chosen = BTreeSet::new();
    for volumes in series.values() {
        let largest = volumes.iter().max_by_key(|volume| volume.bytes);
        let picks = [volumes.first(), volumes.last(), largest];
        chosen.extend(picks.into_iter().flatten().map(|volume| volume.name.as_str()));
    }
    chosen
}

/// Returns the bytes that retained volumes may use. They use `retained_bytes` now.
fn budget(retained_bytes: u64, disk: DiskSpace) -> u64 {
    let capacity = disk.used_bytes.saturating_add(disk.free_bytes);
    let others = disk.used_bytes.saturating_sub(retained_bytes);
    let until_crowded = (capacity / 100 * CROWDED_PERCENT).saturating_sub(others);
    until_crowded.max((capacity - others) / CROWDED_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOMY: DiskSpace = DiskSpace { used_bytes: 1 << 20, free_bytes: 1 << 40 };

    fn volume(series: &str, at: u64, bytes: u64) -> FormerVolume {
        let name = format!("{series}{at}");
        let at = Timestamp(at);
        FormerVolume { name, series: series.into(), created: at, retained: at, bytes }
    }

    fn staying(all: &[FormerVolume], disk: DiskSpace, now: Timestamp) -> Vec<&str> {
        let gone = expired(all, disk, now);
        all.iter().map(|it| it.name.as_str()).filter(|name| !gone.contains_key(*name)).collect()
    }

    #[test]
    fn a_volume_stays_for_a_week() {
        let all = [volume("a", 0, 1), volume("a", 1, 1)];
        assert_eq!(staying(&all, ROOMY, Timestamp(7 * 86_400_000 - 1)), ["a0", "a1"]);
        assert_eq!(staying(&all, ROOMY, Timestamp(7 * 86_400_000)), ["a1"]);
    }

    #[test]
    fn a_crash_loop_displaces_neither_earlier_data_nor_another_slot() {
        let mut all = vec![volume("b", 0, 1), volume("a", 1, 1), volume("a", 2, 900)];
        for at in 3..100 {
            all.push(volume("a", at, 5));
            let gone = expired(&all, ROOMY, Timestamp(at));
            all.retain(|volume| !gone.contains_key(&volume.name));
        }
        assert_eq!(staying(&all, ROOMY, Timestamp(100)), ["b0", "a1", "a2", "a99"]);
    }

    #[test]
    fn volumes_give_way_as_the_disk_fills() {
        let all = [volume("a", 1, 5), volume("b", 2, 200), volume("c", 3, 200)];
        let with_used = |used_bytes| {
            staying(&all, DiskSpace { used_bytes, free_bytes: 1_000 - used_bytes }, Timestamp(4))
        };
        assert_eq!(with_used(850), ["a1", "b2", "c3"]);
        assert_eq!(with_used(900), ["a1", "c3"]);

        let small = |free_bytes| DiskSpace { used_bytes: 10_000, free_bytes };
        assert_eq!(staying(&all[..1], small(100), Timestamp(4)), ["a1"]);
        assert!(staying(&all[..1], small(0), Timestamp(4)).is_empty());
    }

    #[test]
    fn many_slots_are_bounded_too() {
        let all = Vec::from_iter((0..2_000).map(|at| volume(&format!("{at}-"), at, 1)));
        assert_eq!(staying(&all, ROOMY, Timestamp(2_000)).len(), TASK_VOLUMES_RETAINED_MAX);
    }
}
