//! Tests the names of writable data, and the rules for sharing it.

use serde_json::json;

use super::*;
use crate::ContainerSpec;

fn names(mount: &serde_json::Value) -> Vec<String> {
    let spec: ContainerSpec = serde_json::from_value(json!({ "Mounts": [mount] })).unwrap();
    spec.writable_data("db", 2).map(|data| data.name.to_string()).collect()
}

#[test]
fn only_named_volumes_shares_and_host_directories_are_writable_data() {
    let with_options = |options| {
        let driver = json!({ "Options": options });
        json!({ "Source": "v", "VolumeOptions": { "DriverConfig": driver } })
    };
    let cases = [
        (json!({ "Source": "v" }), vec!["volume v"]),
        (json!({ "Source": "v", "ReadOnly": true }), vec![]),
        (json!({ "Target": "/anonymous" }), vec![]),
        (json!({ "Type": "tmpfs" }), vec![]),
        (json!({ "Source": "v", "VolumeOptions": { "Subpath": "a/./b/" } }), vec!["volume v/a/b"]),
        (json!({ "Source": "{{.Service.Name}}-{{.Task.Slot}}" }), vec!["volume db-2"]),
        (json!({ "Source": "v-{{.Task.ID}}" }), vec![]),
        (json!({ "Type": "bind", "Source": "/srv//pg/" }), vec!["directory /srv/pg"]),
        (json!({ "Type": "bind", "Source": "/var/run/docker.sock" }), vec![]),
        (with_options(json!({ "type": "tmpfs", "device": "tmpfs" })), vec![]),
        (
            with_options(json!({ "type": "none", "o": "rw,bind", "device": "/srv/pg" })),
            vec!["volume v", "directory /srv/pg"],
        ),
        (
            with_options(json!({ "type": "nfs", "o": "rw,addr=nas", "device": ":/pg/" })),
            vec!["volume v", "share nas:/pg"],
        ),
        (
            with_options(json!({ "type": "nfs4", "o": "addr=10.0.0.9", "device": "nas:/pg" })),
            vec!["volume v", "share nas:/pg"],
        ),
    ];
    for (mount, expected) in cases {
        assert_eq!(names(&mount), expected, "{mount}");
    }
}

/// Reads `NAME WORD...`. The part of the name before `_` is its stack, and `+NAME` is a peer.
fn claim(text: &str) -> Claim {
    let mut words = text.split(' ');
    let name = words.next().unwrap().to_owned();
    let group = name.split_once('_').map(|(stack, _)| WriterGroup::Stack(stack.to_owned()));
    let writer = Writer { name: name.clone(), group, shares_all: false };
    let mut claim = Claim { owner: name, writer, own_tasks: OwnTasks::One, ..Claim::default() };
    let mut sharing = Sharing { origin: SharingOrigin::Files, ..Sharing::default() };
    for word in words {
        match word {
            "external" => sharing.audience = Audience::Outsiders,
            "command" => {
                sharing.origin = SharingOrigin::Command;
                sharing.audience = Audience::Outsiders;
            }
            "old" => sharing.origin = SharingOrigin::Unstated,
            "label" => claim.writer.shares_all = true,
            "leaving" => claim.is_leaving = true,
            "recreated" => claim.owner += "2",
            "replicas" => claim.own_tasks = OwnTasks::Replicas,
            "overlapping" => claim.own_tasks = OwnTasks::Overlapping,
            "slot2" => claim.slot = 2,
            peer => drop(sharing.peers.insert(peer.strip_prefix('+').unwrap().to_owned())),
        }
    }
    Claim { sharing: [("data".to_owned(), sharing)].into(), ..claim }
}

#[test]
fn a_container_starts_beside_a_holder_only_if_that_is_declared_and_the_holder_stays() {
    let leaving = Some(Conflict::Leaving);
    let undeclared = Some(Conflict::Undeclared);
    let cases = [
        ("a_pg", "a_db", undeclared),
        ("b_db", "a_db", undeclared),
        ("b_db", "a_db old", undeclared),
        ("a_pg external", "a_db external", undeclared),
        ("a_pg", "a_db command", undeclared),
        ("a_cron +a_app", "a_app", None),
        ("a_app", "a_cron +a_app", None),
        ("b_db external", "a_db", None),
        ("a_db", "b_db external", None),
        ("tool command", "a_db", None),
        ("a_db", "tool command", None),
        ("a_pg label", "a_db", None),
        ("a_pg old", "a_db old", None),
        ("b_db old", "a_db old", None),
        // Holders that are leaving.
        ("tool command", "a_db leaving", leaving),
        ("a_pg label", "a_db leaving", leaving),
        ("a_pg command +a_db", "a_db leaving", leaving),
        ("a_pg", "a_db +a_pg leaving", leaving),
        ("a_db old recreated", "a_db old leaving", leaving),
        ("a_app +a_cron", "a_cron leaving", None),
        // A service's own tasks.
        ("a_db", "a_db", leaving),
        ("a_db", "a_db replicas", leaving),
        ("a_db", "a_db overlapping", None),
        ("a_db overlapping", "a_db", None),
        ("a_db overlapping", "a_db leaving", leaving),
        ("a_db slot2", "a_db replicas leaving", leaving),
        ("a_web replicas", "a_web replicas", None),
        ("a_web replicas slot2", "a_web replicas leaving", None),
        ("a_web replicas", "a_web replicas leaving", leaving),
    ];
    for (new, holder, expected) in cases {
        let conflict = claim(new).conflict_with("data", &claim(holder), "data");
        assert_eq!(conflict, expected, "{new} beside {holder}");
    }
}

#[test]
fn a_peer_waits_for_the_task_of_a_removed_service() {
    let conflict = claim("a_cron +a_web").conflict_with("data", &Claim::abandoned(), "data");
    assert_eq!(conflict, Some(Conflict::Leaving));
}

#[test]
fn a_status_below_level_8_has_nothing_about_writers() {
    let held = crate::TaskStatus {
        stated_cause: Some(crate::TaskCause::DataHeld),
        file_binds: Some(vec![0].into()),
        ..Default::default()
    };
    assert_eq!(held.clone().storable_at(8), held);
    let old = held.storable_at(7);
    assert_eq!((old.stated_cause, old.file_binds), (Some(crate::TaskCause::Other), None));
}
