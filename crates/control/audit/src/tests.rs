//! Tests the files of two managers, without the network between them.

use std::fs;
use std::path::Path;

use super::*;

const DAY: u64 = 86_400_000;

fn trail(dir: &Path, seed: u128) -> AuditTrail {
    AuditTrail::new(dir.join("audit"), IdGenerator::new(seed))
}

fn add_changes(trail: &AuditTrail, changes: impl IntoIterator<Item = (u64, u64)>) {
    for (index, time) in changes {
        let id = format!("{index}.0");
        trail.add(AuditRecord { id, time: Timestamp(time), ..AuditRecord::default() });
    }
    trail.flush().unwrap();
}

fn last(trail: &AuditTrail, count: usize) -> Found {
    trail.find(Timestamp::ZERO..=Timestamp(u64::MAX), count, |_| true).unwrap()
}

fn ids(found: &Found) -> String {
    Vec::from_iter(found.records.iter().map(|it| it.id.as_str())).join(" ")
}

#[test]
fn mirrored_files_fill_a_gap_and_add_no_duplicates() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [old, new] = [0, 1].map(|at| trail(dirs[at].path(), at as u128));
    add_changes(&old, [(8, 5), (9, DAY), (10, DAY)]);
    add_changes(&new, [(10, DAY), (11, 3 * DAY)]);

    for name in old.list().unwrap().keys() {
        let bytes = old.read(name, 0).unwrap();
        for (offset, part) in [(0, &bytes[..7]), (0, &bytes[..]), (7, &bytes[7..])] {
            new.mirror(name, offset, part).unwrap();
            assert!(last(&new, 9).damaged.is_empty());
        }
    }
    let [all, some] = [4, 2].map(|count| last(&new, count));
    assert_eq!((ids(&all).as_str(), all.has_more), ("8.0 9.0 10.0 11.0", false));
    assert_eq!((ids(&some).as_str(), some.has_more), ("10.0 11.0", true));
}

#[test]
fn a_restart_repeats_only_the_last_entry_and_a_restored_cluster_is_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let log = || (1..=100).map(|index| (index, index));
    add_changes(&trail(dir.path(), 1), log());
    let restarted = trail(dir.path(), 2);
    add_changes(&restarted, log());
    let lengths = Vec::from_iter(restarted.list().unwrap().into_values());
    assert!(lengths[1] < lengths[0] / 50, "{lengths:?}");

    add_changes(&restarted, [(7, 200)]);
    assert_eq!(ids(&last(&restarted, 2)), "100.0 7.0");
}

#[test]
fn records_wait_for_a_disk_that_fails_and_survive_the_loss_of_the_open_file() {
    let dir = tempfile::tempdir().unwrap();
    let parent = dir.path().join("missing");
    let trail = trail(&parent, 1);
    trail.add(AuditRecord { id: "1.0".into(), time: Timestamp(1), ..AuditRecord::default() });
    trail.flush().unwrap_err();
    fs::create_dir(&parent).unwrap();
    add_changes(&trail, [(2, 2)]);
    assert_eq!(ids(&last(&trail, 9)), "1.0 2.0");

    let name = trail.list().unwrap().pop_first().unwrap().0;
    fs::write(name.path_in(&parent.join("audit")), "damage\n").unwrap();
    add_changes(&trail, [(3, 3)]);
    let found = last(&trail, 9);
    assert_eq!((ids(&found).as_str(), found.damaged), ("3.0", [name].into()));
}

#[test]
fn a_flood_of_refusals_pushes_out_no_change() {
    let file = |class, start| (FileName { start, class, random: 0 }, 4 << 20);
    let refusals = (0..1_000).map(|number| file(AuditClass::Refusal, 99 * DAY + number));
    let changes = [9, 10].map(|day| file(AuditClass::Change, day * DAY));
    let all = refusals.chain(changes.clone()).collect();

    let kept = kept_files(&all, Timestamp(100 * DAY), Millis(90 * DAY));
    assert_eq!(changes.map(|(name, _)| kept.contains_key(&name)), [false, true]);
    assert_eq!(kept.len(), 1 + 8);
    assert_eq!(kept.last_key_value(), all.last_key_value());
}

#[test]
fn a_name_from_another_manager_stays_in_the_directory() {
    for text in ["change-1-../x.jsonl", "../change-1-0000000000000001.jsonl", "position"] {
        FileName::try_from(text.to_owned()).unwrap_err();
    }
}
